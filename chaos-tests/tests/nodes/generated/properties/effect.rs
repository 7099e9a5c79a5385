//! Effect: on each protocol, a setting changes something that can be observed, or `validate` reports it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_chaos_tests::client::get;
use futures_util::{StreamExt as _, stream};

use super::{Finding, Property, workout};
use crate::generated::{
    case::Values,
    catalog::{Features, SETTINGS, Setting},
    lab::{self, Lab, Plan},
};

/// The protocols, with the features that give an app each.
const PROTOCOLS: [(&str, &[&str]); 5] = [
    ("http", &[]),
    ("tls", &["https"]),
    ("tcp", &["tcp"]),
    ("passthrough", &["passthrough"]),
    ("udp", &["udp"]),
];
/// How long a workout waits for an effect. Most show within the first time; the others are then given the second.
const PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_millis(2500)];
const TRIALS_DEPLOYED: usize = 110;
const WORKOUTS_AT_ONCE: usize = 32;

#[derive(Clone)]
pub(in crate::generated) struct Trial {
    /// Such as `limits.rate.per on tcp`.
    pub name: String,
    without: Plan,
    with: Plan,
}

/// Returns the trials that `validate` does not settle by an error or a warning.
pub(in crate::generated) fn trials() -> Vec<Trial> {
    let named = SETTINGS.settings.iter().flat_map(|setting| &setting.protocols);
    let unknown: Vec<_> = named.filter(|name| PROTOCOLS.iter().all(|(known, _)| known != name)).collect();
    assert!(unknown.is_empty(), "settings.toml has the unknown protocols {unknown:?}");
    let all = SETTINGS.settings.iter().flat_map(|setting| PROTOCOLS.map(|protocol| (setting, protocol)));
    all.filter_map(|(setting, protocol)| trial(setting, protocol)).collect()
}

fn trial(setting: &Setting, (protocol, features): (&str, &[&str])) -> Option<Trial> {
    let is_tried = if setting.protocols.is_empty() {
        ["http", "tcp", "udp"].contains(&protocol)
    } else {
        setting.protocols.iter().any(|name| name == protocol)
    };
    let features =
        Features::named(features.iter().copied().chain(setting.features.iter().map(String::as_str)));
    let draft = features.draft().filter(|_| is_tried)?;
    // No idle connection may expire by chance.
    let draft =
        if features.is_http() { draft.with(&"upstream.idle_timeout = '1m'".parse().unwrap()) } else { draft };
    // A warning about the app itself would hide every setting on its protocol.
    assert!(
        !setting.features.is_empty() || lab::validate(&draft, Values::default()) == Ok(Vec::new()),
        "{protocol}"
    );
    let draft = draft.with(&setting.with);
    let without = Plan { draft, ..Plan::new(features, Values::default()) };
    let with = Plan { draft: without.draft.clone().with(&setting.set), ..without.clone() };
    let warnings = lab::validate(&with.draft, with.values).ok()?;
    // Without the setting, another one may be invalid for lack of it.
    let is_valid = lab::validate(&without.draft, with.values).is_ok();
    (warnings.is_empty() && is_valid).then(|| Trial {
        name: format!("{} on {protocol}", setting.name()),
        without,
        with,
    })
}

pub(in crate::generated) async fn check(lab: &mut Lab, mut trials: Vec<Trial>) -> Vec<Finding> {
    let ignored = |trial: &Trial| {
        Property::Effect.violated(format!("{} is ignored", trial.name), trial.with.draft.text())
    };
    let mut findings = Vec::new();
    trials.sort_by_cached_key(|trial| trial.without.draft.text());
    for pause in PAUSES {
        let mut without_effect = Vec::new();
        for batch in trials.chunks(TRIALS_DEPLOYED) {
            for (trial, has_effect) in batch.iter().zip(Box::pin(run(lab, batch, pause)).await) {
                match has_effect {
                    Ok(true) => {}
                    Ok(false) => without_effect.push(trial.clone()),
                    Err(reason) => findings.push(
                        Property::Prediction.violated(format!("{} fails its rollout", trial.name), reason),
                    ),
                }
            }
        }
        trials = without_effect;
    }
    findings.into_iter().chain(trials.iter().map(ignored)).collect()
}

/// Returns for each trial whether the setting has an effect, or why its app does not serve. The app without the setting
/// runs twice, to tell effects from noise.
async fn run(lab: &mut Lab, trials: &[Trial], pause: Duration) -> Vec<Result<bool, String>> {
    let mut references: Vec<&Plan> = trials.iter().map(|trial| &trial.without).collect();
    references.dedup_by_key(|plan| &plan.draft);
    let plans = references.iter().flat_map(|plan| [*plan; 2]).chain(trials.iter().map(|trial| &trial.with));
    let (apps, result) = lab.try_deploy(&plans.cloned().collect::<Vec<_>>()).await;
    let output = result.err().unwrap_or_default();
    assert!(output.is_empty() || output.contains("phase=failed"), "{output}");
    let workouts = stream::iter(apps.iter().enumerate())
        .map(async |(position, app)| (position, workout::run(app, pause).await));
    let mut seen: BTreeMap<_, _> = workouts.buffer_unordered(WORKOUTS_AT_ONCE).collect().await;
    let (_, metrics) = get(apps[0].fleet.node(0).admin_address(), "/metrics").await.unwrap();
    let by_target: Vec<_> =
        metrics.lines().filter(|line| line.contains("target=") && line.contains("_total")).collect();
    let banned: Vec<_> =
        metrics.lines().filter(|line| line.contains("\"banned\"") && !line.ends_with(" 0")).collect();
    for (app, aspects) in apps.iter().zip(seen.values_mut()) {
        let label = format!("app=\"{}\"", app.name);
        aspects.insert(
            "metrics by target".to_owned(),
            by_target.iter().any(|line| line.contains(&label)).to_string(),
        );
        // A client cannot tell why its datagrams are dropped.
        aspects.insert("bans".to_owned(), banned.iter().any(|line| line.contains(&label)).to_string());
    }
    let has_effect = |(trial, position): (&Trial, usize)| {
        let failure = format!("app={} version=1 phase=failed", apps[position].name);
        if let Some(line) = output.lines().find(|line| line.contains(&failure)) {
            return Err(line.to_owned());
        }
        let reference = 2 * references.iter().position(|plan| plan.draft == trial.without.draft).unwrap();
        let [first, second, with] = [reference, reference + 1, position].map(|position| &seen[&position]);
        let all: BTreeSet<_> = first.keys().chain(with.keys()).collect();
        let is_changed =
            |name: &&String| first.get(*name) == second.get(*name) && first.get(*name) != with.get(*name);
        let effects: Vec<_> = all.into_iter().filter(is_changed).collect();
        eprintln!("{} changes {:.150}", trial.name, format!("{effects:?}"));
        Ok(!effects.is_empty())
    };
    trials.iter().zip(2 * references.len()..).map(has_effect).collect()
}
