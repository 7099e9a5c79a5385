//! Starts `deploy/production` in network namespaces and runs the runbook on it, under traffic of every protocol.
//!
//! | variable | effect |
//! |---|---|
//! | `STEPS=kill,restore` | runs only these steps |
//! | `MINUTES=30` | the long form, a soak test: steps in random order, on random nodes, each beside another operation |
//! | `SEED=7` | the random seed of the long form; printed at its start |
//! | `FLOTILLA_RELEASED=PATH` | the fleet starts on this binary of the previous release, is upgraded, returns to it, and is upgraded again |

mod balancer;
mod clients;
mod dashboard;
mod deployment;
mod machine;
mod oracle;
mod pki;
mod schema;
mod shell;
mod site;
mod steps;
mod targets;
mod traffic;

use std::{env, fmt, hash::BuildHasher as _, time::Duration};

use flotilla_chaos_tests::simulation::random::Random;
use futures_util::future::OptionFuture;
use tokio::time::Instant;

use self::{
    deployment::Deployment,
    site::Site,
    steps::{Step, overlaps::Overlap},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long scenario"]
async fn the_reference_deployment_survives_the_runbook() {
    let Some(site) = Site::create().await else { return };
    let steps = selected_steps();
    let duration = env_number("MINUTES").map(|minutes| Duration::from_secs(60 * minutes));
    let random = duration.map(|_| {
        let seed = env_number("SEED").unwrap_or_else(|| std::hash::RandomState::new().hash_one(0));
        eprintln!("SEED={seed}");
        Random::new(seed)
    });

    let mut report = Report::default();
    let mut deployment = Box::pin(Deployment::start(site, random.clone())).await;
    report.run(&mut deployment, &steps::DEPLOY, None).await;
    if deployment.site.previous.is_some() {
        report.run(&mut deployment, &steps::DOWNGRADE, None).await;
    }
    let plan: Box<dyn Iterator<Item = &Step>> = match duration.zip(random.clone()) {
        None => Box::new(steps.into_iter()),
        Some((duration, random)) => {
            let deadline = Instant::now() + duration;
            let rounds = std::iter::repeat_with(move || shuffled(steps.clone(), &random));
            Box::new(rounds.flatten().take_while(move |_| Instant::now() < deadline))
        }
    };
    for step in plan {
        report.run(&mut deployment, step, random.as_ref().map(|random| Overlap::choose(step, random))).await;
    }
    assert!(
        report.problems.is_empty(),
        "{} problems:\n{}",
        report.problems.len(),
        report.problems.join("\n")
    );
}

pub(crate) fn env_number(variable: &str) -> Option<u64> {
    let text = env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number")))
}

fn selected_steps() -> Vec<&'static Step> {
    let Ok(names) = env::var("STEPS") else { return steps::RUNBOOK.iter().collect() };
    let find = |name| {
        steps::RUNBOOK.iter().find(|step| step.name == name).unwrap_or_else(|| {
            let known: Vec<_> = steps::RUNBOOK.iter().map(|step| step.name).collect();
            panic!("unknown step `{name}`; the steps are {}", known.join(", "))
        })
    };
    names.split(',').map(find).collect()
}

fn shuffled<T>(mut items: Vec<T>, random: &Random) -> Vec<T> {
    items.sort_by_cached_key(|_| random.next());
    items
}

/// A table with the result of each step in the test of the example production deployment. It is printed on drop, and
/// therefore also after a panic.
#[derive(Default)]
struct Report {
    rows: Vec<String>,
    /// The failed requests and unexpected log lines found so far. They fail the test only at its end, so that one run
    /// shows all of them.
    problems: Vec<String>,
}

impl Report {
    async fn run(&mut self, deployment: &mut Deployment, step: &Step, overlap: Option<Overlap>) {
        let beside = overlap.map(|overlap| format!(", beside {:?}", overlap.operation));
        eprintln!("== {}{}", step.name, beside.unwrap_or_default());
        let started = Instant::now();
        tokio::join!((step.run)(deployment), OptionFuture::from(overlap.map(Overlap::run)));
        let verdict = oracle::after_step(deployment, step.expected_errors).await;
        let traffic::Totals { sent, failed, on_killed_nodes } = verdict.requests;
        let seconds = started.elapsed().as_secs();
        let row = format!("{:<22}{seconds:>8}{sent:>8}{failed:>8}{on_killed_nodes:>17}", step.name);
        eprintln!("{row}");
        self.rows.push(row);
        for problem in verdict.problems {
            eprintln!("PROBLEM {problem}");
            self.problems.push(format!("{}: {problem}", step.name));
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<22}{:>8}{:>8}{:>8}{:>17}", "step", "seconds", "sent", "failed", "on killed nodes")?;
        self.rows.iter().try_for_each(|row| writeln!(f, "{row}"))
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        eprintln!("\n{self}");
    }
}
