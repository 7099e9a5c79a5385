//! Validates an app's rollout settings: rejects those with which a rollout could never finish, and those that would
//! have no effect.

use super::findings::Findings;
use crate::{
    MaxParallel, Rollout, RolloutStrategy,
    diagnostic::{CONTRADICTION, OUT_OF_RANGE},
    table::Table as _,
    units::format_duration,
};

/// Maximum number of traffic-shifting steps in a rollout. Each step adds an observation period.
const MAX_STEPS: usize = 100;

pub(super) fn validate(rollout: &Rollout, target_count: usize, findings: &mut Findings) {
    let (min_healthy, progress_deadline) = (&rollout.bake(), &rollout.progress_deadline);
    max_parallel(rollout.max_parallel, findings);
    rollout.check_ranges("rollout", findings);
    rollout.abort_on.check_ranges("rollout.abort_on", findings);
    if progress_deadline <= min_healthy {
        let message = format!(
            "`progress_deadline` ({}) must be longer than `min_healthy` ({}), or every rollout fails while it waits",
            format_duration(*progress_deadline),
            format_duration(*min_healthy),
        );
        let is_default = *progress_deadline == Rollout::default().progress_deadline;
        let path = if is_default { "rollout.min_healthy" } else { "rollout.progress_deadline" };
        findings.add(path, CONTRADICTION, message);
    }
    let needed = usize::try_from(rollout.min_healthy_targets.unwrap_or(0)).unwrap_or(usize::MAX);
    if needed > target_count && target_count > 0 {
        let message = format!(
            "`min_healthy_targets` is {needed} but the app has {target_count} target{}: no rollout would finish",
            if target_count == 1 { "" } else { "s" }
        );
        findings.add("rollout.min_healthy_targets", CONTRADICTION, message);
    }
    steps(&rollout.steps, findings);
    strategy(rollout, findings);
}

fn max_parallel(value: MaxParallel, findings: &mut Findings) {
    let path = "rollout.max_parallel";
    match value {
        MaxParallel::Auto | MaxParallel::Percent(1..=100) => {}
        MaxParallel::Nodes(nodes) => findings.check_range(path, nodes, 1..=10_000),
        MaxParallel::Percent(percent) => {
            findings.add(path, OUT_OF_RANGE, format!("`{path}` must be from 1% to 100%, not {percent}%"));
        }
    }
}

fn steps(steps: &[u8], findings: &mut Findings) {
    let is_increasing = steps.iter().zip(steps.iter().skip(1)).all(|(step, next)| step < next);
    let in_range = steps.iter().all(|step| (1..=100).contains(step));
    if steps.len() > MAX_STEPS || !in_range {
        findings
            .add("rollout.steps", OUT_OF_RANGE, "`steps` must be traffic percentages from 1 to 100")
            .help("for example `steps = [5, 25, 50, 100]`");
    } else if !is_increasing || steps.last() != Some(&100) {
        findings
            .add("rollout.steps", CONTRADICTION, "`steps` must increase, and the last one must be 100")
            .help("for example `steps = [5, 25, 50, 100]`");
    }
}

/// Rejects settings that the selected rollout strategy ignores, so that users do not rely on them.
fn strategy(rollout: &Rollout, findings: &mut Findings) {
    let name = match rollout.strategy {
        RolloutStrategy::Rolling => "rolling",
        RolloutStrategy::Canary => "canary",
        RolloutStrategy::BlueGreen => "blue_green",
        RolloutStrategy::AllAtOnce => "all_at_once",
    };
    let together = match rollout.strategy {
        RolloutStrategy::Rolling | RolloutStrategy::Canary => false,
        RolloutStrategy::BlueGreen | RolloutStrategy::AllAtOnce => true,
    };
    if together && rollout.canary > 0 {
        let message = format!("`strategy = \"{name}\"` shifts all nodes together and has no canary nodes");
        findings.add("rollout.canary", CONTRADICTION, message);
    }
    if rollout.strategy == RolloutStrategy::AllAtOnce && rollout.steps != [100] {
        let message = "`strategy = \"all_at_once\"` has one step; `blue_green` can have several";
        findings.add("rollout.steps", CONTRADICTION, message);
    }
    let waits = rollout.canaries() > 0
        || rollout.strategy == RolloutStrategy::BlueGreen
        || (rollout.strategy != RolloutStrategy::AllAtOnce && rollout.steps.len() > 1);
    if !rollout.auto_promote && !waits {
        findings
            .add("rollout.auto_promote", CONTRADICTION, "there is nothing to promote: no canary and no steps")
            .help("choose `strategy = \"canary\"` or `\"blue_green\"`");
    }
}
