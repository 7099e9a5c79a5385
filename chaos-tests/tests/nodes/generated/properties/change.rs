//! Harmless change: a rollout or an upgrade succeeds under steady traffic, and no request notices.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{interval, sleep};
use tokio_util::sync::CancellationToken;

use super::{Finding, Property, prediction};
use crate::generated::{
    case::{Case, Change, Exchange, Method, Reply, Resource},
    catalog::{Draft, Setup},
    lab::{App, Lab, Plan},
    script::Users,
    session::set,
};

const REQUEST_INTERVAL: Duration = Duration::from_millis(15);
/// How long traffic flows before the change, so that the gate of a rollout takes it for steady.
const BASELINE: Duration = Duration::from_secs(12);

pub(in crate::generated) async fn check(lab: &mut Lab, case: &Case) -> Result<Vec<Finding>, Finding> {
    let mut plan =
        Plan::new(case.features.without(|feature| feature.setup == Some(Setup::OtherApp)), case.values);
    plan.draft = plan.draft.with(&"rollout = { min_healthy = '4s', drain = '1m' }".parse().unwrap());
    let apps = lab
        .deploy(std::slice::from_ref(&plan))
        .await
        .map_err(|output| prediction::failed_rollout(&output))?;
    let app = &apps[0];
    let mut users = Users::new(app).await?;
    prediction::check_serving(&mut users.ann).await?;
    let mut listener = users.ann.fork().await;
    let mut request = listener.request(&Exchange::get(Resource {
        name: 96,
        reply: Reply::Private,
        size: 100,
        ..Resource::default()
    }));
    set(request.headers_mut(), "x-target-holds", "body");
    let stream = listener.start(request).await;
    if let Err(error) = &stream.response {
        return Err(Property::Prediction.violated("a streamed response does not begin", format!("{error:#}")));
    }

    let (done, script) = (CancellationToken::new(), steady_script(case));
    let change = async {
        let _done = done.drop_guard_ref();
        sleep(if matches!(case.change, Change::Upgrades(_)) { BASELINE / 10 } else { BASELINE }).await;
        make_change(app, case.change, plan.draft.clone()).await
    };
    let (result, mut findings) = tokio::join!(change, traffic(&mut users, &script, &done));
    if let Err(output) = result {
        findings.push(
            Property::HarmlessChange
                .violated(format!("the change fails: {}", prediction::reason(&output)), output),
        );
    }
    app.targets.release();
    if let Some(error) = listener.finish(stream).await.error {
        findings.push(
            Property::HarmlessChange.violated(format!("a response is cut off by {:?}", case.change), error),
        );
    }
    Ok(findings)
}

/// As on real sites, most requests are for one URL that works.
fn steady_script(case: &Case) -> Vec<Exchange> {
    let mut script: Vec<_> =
        case.script.iter().filter(|exchange| !exchange.is_cut).take(4).cloned().collect();
    // One request in forty may fail, which is half of what the gate of a rollout allows.
    let mut errors = 0;
    script.retain(|exchange| {
        errors += usize::from(exchange.resource.reply == Reply::Error);
        exchange.resource.reply != Reply::Error || errors == 1
    });
    script.resize_with(4, Exchange::default);
    for exchange in &mut script {
        exchange.resource.size = exchange.resource.size.min(20_000);
    }
    let popular = script.iter().find(|exchange| exchange.resource.reply != Reply::Error);
    let popular = Exchange { method: Method::Get, ..popular.cloned().unwrap_or_default() };
    script
        .into_iter()
        .flat_map(|exchange| std::iter::repeat_n(popular.clone(), 9).chain([exchange]))
        .collect()
}

/// Repeats the script, and compares each response with that of the first round.
async fn traffic(users: &mut Users<'_>, script: &[Exchange], done: &CancellationToken) -> Vec<Finding> {
    let (mut expected, mut findings, mut symptoms) = (Vec::new(), Vec::new(), BTreeSet::new());
    let mut ticks = interval(REQUEST_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for (position, exchange) in script.iter().enumerate().cycle().take_while(|_| !done.is_cancelled()) {
        ticks.tick().await;
        let seen = users.of(exchange.user).0.run(exchange).await;
        let outcome = (seen.status().to_owned(), seen.get("body").map(str::to_owned));
        if expected.len() < script.len() {
            expected.push(outcome);
        } else if outcome != expected[position] {
            let symptom = format!("status {} after {} for {}", outcome.0, expected[position].0, seen.method);
            let detail = format!(
                "{exchange}: {:?} instead of {:?} ({:?})",
                outcome.1, expected[position].1, seen.error
            );
            if symptoms.insert(symptom.clone()) {
                findings.push(Property::HarmlessChange.violated(symptom, detail));
            }
        }
    }
    findings
}

async fn make_change(app: &App, change: Change, draft: Draft) -> Result<(), String> {
    let edit = match change {
        Change::Header if app.features.is_http() => "response_headers.set.x-version = '2'",
        Change::Header | Change::Description => "description = 'changed'",
        Change::Upgrades(count) => {
            let directory = app.fleet.node(0).data_dir();
            for _ in 0..count {
                let output =
                    app.fleet.cli(["node", "upgrade", "--data-dir", directory.to_str().unwrap()]).await;
                if output.code != Some(0) {
                    return Err(output.to_string());
                }
            }
            // The earlier processes exit while the traffic continues.
            sleep(BASELINE / 4).await;
            return Ok(());
        }
    };
    app.update(&draft.with(&edit.parse().unwrap())).await
}
