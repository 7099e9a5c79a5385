//! Renders rollouts as text. These are pure functions of what a node reports.

use std::time::Duration;

use flotilla_api::{
    state::{Readiness, RolloutState, StepState},
    v1::{Rollout, RolloutStep},
};

use crate::{
    humanize::{clock_time, plural},
    style::Style,
};

pub(crate) const KEPT_AFTER_FAILURE: &str = "failed but kept";

/// The outcome of a finished rollout, as shown to the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RolloutOutcome {
    Completed,
    RolledBack,
    /// The rollout failed and was not rolled back, because the spec sets `auto_rollback = false`.
    Paused,
    Failed,
    /// The rollout failed, but its version serves, because the previous one has no usable target.
    KeptAfterFailure,
    /// The rollout was replaced by a later change of the app.
    Superseded,
}

pub(crate) fn rollout_outcome(rollout: &Rollout) -> RolloutOutcome {
    match rollout.state() {
        Some(RolloutState::Completed) if rollout.kept_after_failure => RolloutOutcome::KeptAfterFailure,
        Some(RolloutState::Completed) => RolloutOutcome::Completed,
        Some(RolloutState::RolledBack) => RolloutOutcome::RolledBack,
        Some(RolloutState::Paused) => RolloutOutcome::Paused,
        Some(RolloutState::Superseded) => RolloutOutcome::Superseded,
        Some(
            RolloutState::Failed
            | RolloutState::Progressing
            | RolloutState::RollingBack
            | RolloutState::InProgress,
        )
        | None => RolloutOutcome::Failed,
    }
}

/// Sorts the nodes of a rollout, and what it waits for.
pub(crate) fn for_display(rollout: &Rollout) -> Rollout {
    let mut shown = rollout.clone();
    shown.steps.sort_by(|one, other| one.node.cmp(&other.node));
    shown.waiting.sort();
    shown
}

/// Returns the state of a rollout for text output, which has more states than the API.
pub(crate) fn state_text(rollout: &Rollout) -> &str {
    match rollout {
        Rollout { kept_after_failure: true, .. } => KEPT_AFTER_FAILURE,
        Rollout { queued_behind: 1.., .. } => "queued",
        Rollout { awaits_promotion: true, .. } => "awaiting promotion",
        Rollout { state, .. } => state,
    }
}

/// Renders the first line of a rollout's progress display: its app, versions, state and strategy.
pub(crate) fn render_summary(rollout: &Rollout, style: Style) -> String {
    let strategy =
        if rollout.strategy.is_empty() { String::new() } else { format!("   {}", rollout.strategy) };
    format!(
        "{}  {}   {}{}",
        style.bold(&rollout.app),
        versions(rollout),
        state_text(rollout),
        style.dim(&strategy)
    )
}

/// Renders the progress of a rollout: one line per node, followed by what the rollout is waiting for.
pub(crate) fn render_progress(rollout: &Rollout, style: Style) -> String {
    let rollout = &for_display(rollout);
    let mut lines = Vec::new();
    let width = rollout.steps.iter().map(|step| step.node.chars().count()).max().unwrap_or(0);
    for step in &rollout.steps {
        let node = format!("{:width$}", step.node);
        let (mark, status) = (status_symbol(step, style), status_text(rollout, step, style));
        let phase = match step.percent {
            0 | 100 => step.step.clone(),
            percent => format!("{} {percent} %", step.step),
        };
        let line = format!("  {mark} {node}  {phase:<10}  {status}{}", digest_text(step, style));
        lines.push(line.trim_end().to_owned());
        lines.extend(step.warnings.iter().map(|warning| format!("    {} {warning}", style.yellow("!"))));
    }
    if has_distinct_reason(rollout) {
        lines.push(format!("  {} {}", style.red("reason"), rollout.reason));
    }
    lines.extend(rollout.waiting.iter().map(|reason| format!("  {} {reason}", style.dim("waiting"))));
    lines.join("\n")
}

/// Renders the result of a finished rollout: the outcome, its reason, and suggested commands. The argument `flotilla`
/// is the prefix of each command.
pub(crate) fn render_result(rollout: &Rollout, elapsed: Duration, flotilla: &str, style: Style) -> String {
    let rollout = &for_display(rollout);
    let (app, version) = (&rollout.app, rollout.to_version);
    let took = clock_time(elapsed);
    let mut lines = Vec::new();
    match rollout_outcome(rollout) {
        RolloutOutcome::Completed => {
            let nodes =
                plural(rollout.steps.iter().filter(|step| step.step() == StepState::Done).count(), "node");
            let next = if rollout.from_version == 0 {
                format!("Details: {flotilla} app describe {app}")
            } else {
                format!("Undo: {flotilla} app rollback {app}")
            };
            lines.push(format!(
                "{} {app} is at version {version} on {nodes} ({took}). {next}",
                style.green("✓")
            ));
        }
        RolloutOutcome::RolledBack => {
            let rollback_target = match rollout.from_version {
                0 => String::new(),
                from => format!(" to {from}"),
            };
            lines.push(format!(
                "{} {app} {version} rolled back{rollback_target} after {took}",
                style.red("✗")
            ));
        }
        RolloutOutcome::Paused => {
            let done = rollout.steps.iter().filter(|step| step.step() == StepState::Done).count();
            let (red, all) = (style.red("✗"), rollout.steps.len());
            lines.push(format!(
                "{red} {app} {version} failed after {took} and is paused: done on {done} of {all} nodes"
            ));
        }
        RolloutOutcome::Failed => {
            let serving = match rollout.from_version {
                0 => "there is no previous version".to_owned(),
                from => format!("version {from} is still serving"),
            };
            lines.push(format!("{} {app} {version} failed after {took}; {serving}", style.red("✗")));
        }
        RolloutOutcome::KeptAfterFailure => {
            let (red, from) = (style.red("✗"), rollout.from_version);
            lines.push(format!(
                "{red} {app} {version} failed after {took}, but stays: version {from} has no usable target"
            ));
        }
        RolloutOutcome::Superseded => {
            let yellow = style.yellow("!");
            lines.push(format!(
                "{yellow} {app} {version} was superseded by a later change before it was rolled out"
            ));
            lines.push(format!("  see  {flotilla} rollout status {app}"));
        }
    }
    if rollout_outcome(rollout) != RolloutOutcome::Completed && has_distinct_reason(rollout) {
        lines.push(format!("  {}", rollout.reason));
    }
    lines.extend(
        failures_by_reason(rollout)
            .into_iter()
            .map(|(reason, nodes)| format!("  {}: {reason}", nodes.join(" "))),
    );
    for step in rollout.steps.iter().filter(|step| step.step() != StepState::Failed) {
        let warning = |warning| format!("{} {}: {warning}", style.yellow("!"), step.node);
        lines.extend(step.warnings.iter().map(warning));
    }
    if rollout_outcome(rollout) == RolloutOutcome::Completed {
        lines.extend(down_nodes(rollout).map(|node| {
            format!("{} {node} is down; it will serve version {version} when it is back", style.yellow("!"))
        }));
    } else if rollout_outcome(rollout) != RolloutOutcome::Superseded {
        let undo = match rollout_outcome(rollout) {
            RolloutOutcome::Paused => {
                format!("\n  then {flotilla} rollout resume {app}, or {flotilla} app rollback {app}")
            }
            _ => String::new(),
        };
        lines.push(format!("  see  {flotilla} events {app}      {flotilla} app describe {app}{undo}"));
    }
    lines.join("\n")
}

/// Which changes of a rollout are logged without a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// The state of the rollout, canary steps, and whatever is wrong on a node.
    Brief,
    Full,
}

/// Whether a node's step is more than routine.
fn is_notable(step: &RolloutStep) -> bool {
    let is_held_up = step.step() == StepState::Preparing && step.is_blocked;
    step.step() == StepState::Failed || !step.live || is_held_up || !matches!(step.percent, 0 | 100)
}

/// Returns one logfmt line (`key=value` pairs) for each change in a rollout's progress since the earlier snapshot
/// `before`.
pub(crate) fn change_log_lines(
    before: Option<&Rollout>,
    current: &Rollout,
    time: &str,
    detail: Detail,
) -> Vec<String> {
    let (before, current) = (before.map(for_display), &for_display(current));
    let before = before.as_ref();
    let line =
        |rest: String| format!("time={time} app={} version={} {rest}", current.app, current.to_version);
    let mut lines = Vec::new();
    for step in &current.steps {
        let previous =
            before.and_then(|before| before.steps.iter().find(|previous| previous.node == step.node));
        // Once a step has failed, changes of its readiness are not worth a line.
        let readiness =
            |step: &RolloutStep| (step.step() != StepState::Failed).then(|| step.readiness.clone());
        let same = previous.is_some_and(|previous| {
            (
                &previous.step,
                previous.percent,
                readiness(previous),
                previous.live,
                without_digits(&previous.detail),
            ) == (&step.step, step.percent, readiness(step), step.live, without_digits(&step.detail))
        });
        if !same && (detail == Detail::Full || is_notable(step)) {
            let mut rest =
                format!("node={} phase={} readiness={}", step.node, step.step, logfmt_value(&step.readiness));
            if step.percent != 0 && step.percent != 100 {
                rest += &format!(" percent={}", step.percent);
            }
            if !step.live {
                rest += " live=false";
            }
            if !step.detail.is_empty() {
                rest += &format!(" detail={}", logfmt_value(&step.detail));
            }
            lines.push(line(rest));
        }
        let previous_warnings = previous.map(|previous| previous.warnings.as_slice()).unwrap_or_default();
        for warning in step.warnings.iter().filter(|warning| !previous_warnings.contains(warning)) {
            lines.push(line(format!("node={} warning={}", step.node, logfmt_value(warning))));
        }
    }
    let previous_waiting: Vec<String> = before
        .map(|before| before.waiting.iter().map(|reason| without_digits(reason)).collect())
        .unwrap_or_default();
    let waiting = current.waiting.iter().filter(|_| detail == Detail::Full);
    for reason in waiting.filter(|reason| !previous_waiting.contains(&without_digits(reason))) {
        lines.push(line(format!("waiting={}", logfmt_value(reason))));
    }
    if detail == Detail::Brief
        && current.awaits_promotion
        && before.is_none_or(|before| !before.awaits_promotion)
    {
        let Rollout { app, to_version, .. } = current;
        let reason = format!("version {to_version} waits to be promoted: `flotilla rollout promote {app}`");
        lines.push(line(format!("waiting={}", logfmt_value(&reason))));
    }
    if detail == Detail::Brief
        && current.queued_behind != 0
        && before.is_none_or(|before| before.queued_behind != current.queued_behind)
    {
        let reason =
            format!("version {} is being rolled out first; --now does not wait", current.queued_behind);
        lines.push(line(format!("waiting={}", logfmt_value(&reason))));
    }
    if before.is_none_or(|before| before.state != current.state) {
        let mut rest = format!("phase={}", logfmt_value(&current.state));
        if !current.reason.is_empty() {
            rest += &format!(" reason={}", logfmt_value(&current.reason));
        }
        lines.push(line(rest));
    }
    lines
}

/// Groups the nodes on which a rollout failed by the reason for their failure.
fn failures_by_reason(rollout: &Rollout) -> Vec<(&str, Vec<&str>)> {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    let failed =
        rollout.steps.iter().filter(|step| step.step() == StepState::Failed && !step.detail.is_empty());
    for step in failed {
        match groups.iter_mut().find(|(reason, _)| *reason == step.detail) {
            Some((_, nodes)) => nodes.push(&step.node),
            None => groups.push((&step.detail, vec![&step.node])),
        }
    }
    groups
}

/// Whether the rollout's overall status reason is worth printing: it is not empty, and does not repeat a failure reason
/// of one of its nodes.
fn has_distinct_reason(rollout: &Rollout) -> bool {
    !rollout.reason.is_empty()
        && !failures_by_reason(rollout).iter().any(|(reason, _)| rollout.reason.contains(reason))
}

/// Returns the nodes that are down and have not finished their part of the rollout. A rollout completes without them.
fn down_nodes(rollout: &Rollout) -> impl Iterator<Item = &str> {
    rollout
        .steps
        .iter()
        .filter(|step| !step.live && step.step() != StepState::Done)
        .map(|step| step.node.as_str())
}

pub(crate) fn versions(rollout: &Rollout) -> String {
    match rollout.from_version {
        0 => format!("version {}", rollout.to_version),
        from => format!("{from} → {}", rollout.to_version),
    }
}

fn has_no_report(step: &RolloutStep) -> bool {
    !step.live && step.readiness() == Readiness::Unknown
}

fn status_symbol(step: &RolloutStep, style: Style) -> String {
    match step.step() {
        Some(StepState::Done) if has_no_report(step) => style.yellow("?"),
        Some(StepState::Done) => style.green("✓"),
        Some(StepState::Failed) => style.red("✗"),
        Some(StepState::Preparing) => style.dim("·"),
        Some(StepState::Ready | StepState::Shifting | StepState::Monitoring) | None => style.yellow("●"),
    }
}

fn status_text(rollout: &Rollout, step: &RolloutStep, style: Style) -> String {
    if !step.live && step.step() != StepState::Done && !rollout.unreported {
        return style.yellow("down, not waited for");
    }
    let is_known = step.readiness() != Readiness::Unknown;
    match (if is_known { step.readiness.as_str() } else { "" }, step.detail.as_str()) {
        _ if has_no_report(step) => style.yellow("unknown: no current report"),
        ("", detail) => detail.to_owned(),
        (readiness, "") => readiness.to_owned(),
        (readiness, detail) => format!("{readiness}: {detail}"),
    }
}

/// Renders the digest of the app spec that a node has prepared or is serving in a rollout, and flags it if it differs
/// from the expected digest.
fn digest_text(step: &RolloutStep, style: Style) -> String {
    let short = step.digest.get(..12).unwrap_or(&step.digest);
    match (step.readiness(), step.digest_matches) {
        (Some(Readiness::Ready | Readiness::Serving), true) => {
            format!("  {}", style.dim(&format!("digest {short}")))
        }
        (Some(Readiness::Ready | Readiness::Serving), false) if !short.is_empty() => {
            format!("  {}", style.red(&format!("digest {short} does not match")))
        }
        _ => String::new(),
    }
}

/// Whether the rollout's new config generation has reached at least the ready stage on every live node. This is the
/// condition for `--wait=ready`.
pub(crate) fn is_ready(rollout: &Rollout) -> bool {
    let mut live = rollout.steps.iter().filter(|step| step.live).peekable();
    let reached = |step: &RolloutStep| !matches!(step.step(), Some(StepState::Preparing | StepState::Failed));
    rollout.state() == RolloutState::Progressing && live.peek().is_some() && live.all(reached)
}

/// Lists the nodes that have not finished the rollout yet, each with its status.
pub(crate) fn pending_nodes(rollout: &Rollout) -> String {
    let pending = rollout.steps.iter().filter(|step| step.step() != StepState::Done);
    let describe = |step: &RolloutStep| {
        let status = status_text(rollout, step, Style::PLAIN);
        if status.is_empty() {
            format!("{} ({})", step.node, step.step)
        } else {
            format!("{} ({status})", step.node)
        }
    };
    pending.map(describe).collect::<Vec<_>>().join(", ")
}

/// Removes all digits from a rollout's progress text, so that a countdown in it is not printed as a change every
/// second.
fn without_digits(text: &str) -> String {
    text.chars().filter(|char| !char.is_ascii_digit()).collect()
}

/// Formats a logfmt value: simple words stay bare, and everything else is quoted.
fn logfmt_value(text: &str) -> String {
    let bare =
        !text.is_empty() && text.chars().all(|char| char.is_ascii_alphanumeric() || "-_.:/".contains(char));
    if bare {
        text.to_owned()
    } else {
        format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(node: &str, step: &str, readiness: &str, detail: &str) -> RolloutStep {
        RolloutStep {
            node: node.to_owned(),
            step: step.to_owned(),
            readiness: readiness.to_owned(),
            detail: detail.to_owned(),
            live: true,
            ..RolloutStep::default()
        }
    }

    fn rollout(state: &str, steps: Vec<RolloutStep>) -> Rollout {
        Rollout {
            app: "web".to_owned(),
            from_version: 12,
            to_version: 13,
            state: state.to_owned(),
            steps,
            ..Rollout::default()
        }
    }

    #[test]
    fn nodes_show_their_digest_and_pending_nodes_are_listed() {
        let digest = "0123456789abcdef".to_owned();
        let matching =
            RolloutStep { digest: digest.clone(), digest_matches: true, ..step("n1", "done", "serving", "") };
        let other = RolloutStep { digest, ..step("n2", "shifting", "serving", "") };
        let slow = step("n3", "preparing", "preparing", "probe `smoke`: HTTP 503, expected 200");
        let mut current = rollout("progressing", vec![matching, other, slow]);
        assert_eq!(
            render_progress(&current, Style::PLAIN),
            "  ✓ n1  done        serving  digest 0123456789ab
  ● n2  shifting    serving  digest 0123456789ab does not match
  · n3  preparing   preparing: probe `smoke`: HTTP 503, expected 200"
        );
        assert_eq!(
            pending_nodes(&current),
            "n2 (serving), n3 (preparing: probe `smoke`: HTTP 503, expected 200)"
        );
        assert!(!is_ready(&current));
        current.steps[2].live = false;
        assert!(is_ready(&current), "a node that is down is not waited for");
        current.state = "rolling back".to_owned();
        assert!(!is_ready(&current));
    }

    const ELAPSED: Duration = Duration::from_secs(38);

    #[test]
    fn a_rollout_in_progress_shows_each_node_and_its_wait_reasons() {
        let mut down = step("node-3", "preparing", "unknown", "");
        down.live = false;
        let mut current = rollout(
            "progressing",
            vec![
                step("n1", "done", "serving", ""),
                step("n2", "preparing", "preparing", "no target is up yet"),
                down,
            ],
        );
        current.waiting = vec!["node n2: version 7 waits for 1 target".to_owned()];
        assert_eq!(render_summary(&current, Style::PLAIN), "web  12 → 13   progressing");
        let held = Rollout { awaits_promotion: true, ..current.clone() };
        assert_eq!(render_summary(&held, Style::PLAIN), "web  12 → 13   awaiting promotion");
        let without_quorum = Rollout { unreported: true, ..current.clone() };
        assert!(!render_progress(&without_quorum, Style::PLAIN).contains("down"));
        assert_eq!(
            render_progress(&current, Style::PLAIN),
            "  ✓ n1      done        serving
  · n2      preparing   preparing: no target is up yet
  · node-3  preparing   down, not waited for
  waiting node n2: version 7 waits for 1 target"
        );
    }

    #[test]
    fn the_result_shows_the_serving_version_and_the_next_step() {
        let check = |rollout: &Rollout, expected: &str| {
            assert_eq!(render_result(rollout, ELAPSED, "flotilla", Style::PLAIN), expected);
        };
        let done = || vec![step("n1", "done", "serving", ""), step("n2", "done", "serving", "")];

        let completed = rollout("completed", done());
        check(&completed, "✓ web is at version 13 on 2 nodes (0:38). Undo: flotilla app rollback web");

        let first = Rollout { from_version: 0, to_version: 1, ..rollout("completed", done()) };
        check(&first, "✓ web is at version 1 on 2 nodes (0:38). Details: flotilla app describe web");

        let mut with_down_node = rollout("completed", done());
        with_down_node.steps[1] = RolloutStep { live: false, ..step("n2", "preparing", "unknown", "") };
        with_down_node.steps[0].warnings.push("target b:1 does not answer".to_owned());
        check(
            &with_down_node,
            "✓ web is at version 13 on 1 node (0:38). Undo: flotilla app rollback web
! n1: target b:1 does not answer
! n2 is down; it will serve version 13 when it is back",
        );

        let mut back =
            rollout("rolled back", vec![step("n1", "failed", "rejected", "port 8080: address in use")]);
        back.reason = "1 node did not become ready".to_owned();
        check(
            &back,
            "✗ web 13 rolled back to 12 after 0:38
  1 node did not become ready
  n1: port 8080: address in use
  see  flotilla events web      flotilla app describe web",
        );

        let taken = |node| step(node, "failed", "rejected", "port 8080 is taken");
        let failed = Rollout {
            from_version: 0,
            to_version: 1,
            reason: "node n1: port 8080 is taken; node n2: port 8080 is taken".to_owned(),
            ..rollout("failed", vec![taken("n1"), taken("n2")])
        };
        check(
            &failed,
            "✗ web 1 failed after 0:38; there is no previous version
  n1 n2: port 8080 is taken
  see  flotilla events web      flotilla app describe web",
        );

        let mut paused =
            rollout("paused", vec![step("n1", "done", "serving", ""), step("n2", "failed", "", "no")]);
        paused.reason = "n2: no".to_owned();
        check(
            &paused,
            "✗ web 13 failed after 0:38 and is paused: done on 1 of 2 nodes
  n2: no
  see  flotilla events web      flotilla app describe web
  then flotilla rollout resume web, or flotilla app rollback web",
        );

        let reason = "n1: 9 of 9 requests failed".to_owned();
        check(
            &Rollout { kept_after_failure: true, reason, ..rollout("completed", done()) },
            "✗ web 13 failed after 0:38, but stays: version 12 has no usable target
  n1: 9 of 9 requests failed
  see  flotilla events web      flotilla app describe web",
        );

        check(
            &rollout("superseded", Vec::new()),
            "! web 13 was superseded by a later change before it was rolled out
  see  flotilla rollout status web",
        );
    }

    #[test]
    fn the_log_has_one_line_for_each_change() {
        let before = Rollout {
            waiting: vec!["n1: 3 s of 10 s".to_owned()],
            ..rollout("progressing", vec![step("n1", "monitoring", "serving", "for 3 s")])
        };
        assert_eq!(
            change_log_lines(None, &before, "T", Detail::Full),
            [
                "time=T app=web version=13 node=n1 phase=monitoring readiness=serving detail=\"for 3 s\"",
                "time=T app=web version=13 waiting=\"n1: 3 s of 10 s\"",
                "time=T app=web version=13 phase=progressing",
            ]
        );

        let brief = |before: Option<&Rollout>, current: &Rollout| {
            change_log_lines(before, current, "T", Detail::Brief)
        };
        assert_eq!(brief(None, &before), ["time=T app=web version=13 phase=progressing"]);

        let mut held = before.clone();
        held.steps = vec![step("n1", "preparing", "preparing", "checking a:1")];
        assert!(brief(Some(&before), &held).is_empty());
        held.steps[0].is_blocked = true;
        held.awaits_promotion = true;
        assert_eq!(
            brief(Some(&before), &held),
            [
                "time=T app=web version=13 node=n1 phase=preparing readiness=preparing detail=\"checking a:1\"",
                "time=T app=web version=13 waiting=\"version 13 waits to be promoted: `flotilla rollout promote web`\"",
            ]
        );

        let queued = Rollout { queued_behind: 12, ..before.clone() };
        assert_eq!(state_text(&queued), "queued");
        assert_eq!(
            brief(Some(&before), &queued),
            [
                "time=T app=web version=13 waiting=\"version 12 is being rolled out first; --now does not wait\""
            ]
        );
        assert!(brief(Some(&queued), &queued).is_empty());

        let mut countdown = before.clone();
        countdown.waiting = vec!["n1: 4 s of 10 s".to_owned()];
        countdown.steps[0].detail = "for 4 s".to_owned();
        assert!(
            change_log_lines(Some(&before), &countdown, "T", Detail::Full).is_empty(),
            "a countdown is not a change"
        );

        let mut failed = rollout("rolling back", vec![step("n1", "failed", "rejected", "said \"no\"")]);
        failed.reason = "n1 rejected it".to_owned();
        assert_eq!(brief(Some(&before), &failed).len(), 2);
        assert_eq!(
            change_log_lines(Some(&before), &failed, "T", Detail::Full),
            [
                r#"time=T app=web version=13 node=n1 phase=failed readiness=rejected detail="said \"no\"""#,
                r#"time=T app=web version=13 phase="rolling back" reason="n1 rejected it""#,
            ]
        );
    }
}
