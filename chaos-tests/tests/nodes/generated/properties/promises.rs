//! Effect, in combination: a feature keeps its promise, whichever other features the app has.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{sleep, timeout};

use super::{Finding, Property};
use crate::generated::{
    case::{Case, User},
    catalog::Promise,
    lab::App,
    observation::Observation,
    target::Server,
};

/// How long a request that repeats several times a second may take to arrive three times.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn check(app: &App, case: &Case, seen: &[Option<Observation>]) -> Vec<Finding> {
    let seen: Vec<_> = case.script.iter().zip(seen.iter().flatten()).collect();
    let mut findings = Vec::new();
    for promise in app.features.iter().filter_map(|feature| feature.promise.as_ref()) {
        match promise {
            Promise::Header(name) => {
                let lacking = seen.iter().filter(|(_, seen)| {
                    seen.status() != "none" && seen.get(&format!("header {name}")).is_none()
                });
                findings.extend(lacking.map(|(exchange, seen)| {
                    let sender = if seen.get("header server").or(seen.get("target pool")).is_some() {
                        "target"
                    } else {
                        "proxy"
                    };
                    Property::Effect.violated(
                        format!("no {name} in a {} of the {sender}", seen.status()),
                        exchange.to_string(),
                    )
                }));
            }
            Promise::Repeats(path) => {
                let count = || app.targets.received(|received| received.head.uri.path() == path).len();
                let repeated = async {
                    while count() < 3 {
                        sleep(Duration::from_millis(20)).await;
                    }
                };
                if timeout(REPEAT_TIMEOUT, repeated).await.is_err() {
                    findings.push(
                        Property::Effect
                            .violated(format!("{path} is not repeated"), format!("{} requests", count())),
                    );
                }
            }
            Promise::Sticky => {
                for user in [User::Ann, User::Bob] {
                    // The user has the cookie of a pool after its first complete response.
                    let own = seen.iter().filter(|(exchange, _)| {
                        exchange.user == user && exchange.resource.section != "/alias"
                    });
                    let own = own
                        .skip_while(|(_, seen)| seen.get("cookie srv").is_none())
                        .filter(|(_, seen)| seen.received.len() == 1);
                    let servers: BTreeSet<_> = own.map(|(_, seen)| seen.received[0].link.server).collect();
                    if servers.contains(&Server::Main) && servers.contains(&Server::Replica) {
                        findings.push(
                            Property::Effect
                                .violated("a sticky session uses two targets", format!("{user:?}")),
                        );
                    }
                }
            }
        }
    }
    findings
}
