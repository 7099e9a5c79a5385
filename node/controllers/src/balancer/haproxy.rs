//! Keeps an HAProxy up to date over its runtime API.
//!
//! Each sync reads HAProxy's state, changes what differs, and reads it again. A reload that restores the configuration
//! file's state, an operator's command and a lost response are all handled alike, as a difference to correct.
//!
//! In each backend, the fleet manages the servers whose names begin with the prefix. `PREFIX1`, `PREFIX2`, … are slots
//! from a `server-template` in the configuration file: they are given a node's address, and return to maintenance when
//! no longer needed. When no slot is free, a server `PREFIX-NODE` is added, and deleted after its last session.

use std::{collections::BTreeMap, time::Duration};

use flotilla_raft_store::Haproxy;
use tokio::time::Instant;
use tracing::debug;

use super::{desired::Service, status::SyncOutcome};

mod errors;
mod plan;
mod runtime;
mod table;

use errors::CommandError;
use plan::{WeightSource, plan};

/// How long to remember that an HAProxy backend rejects weight changes; a reload may change its balancing algorithm.
const STATIC_BACKEND_TTL: Duration = Duration::from_secs(60);

/// HAProxy backends that rejected a weight change because their balancing algorithm is static (`balance source`,
/// `static-rr`), each with the time of the rejection. A rejection is the only way to detect such a backend. The
/// algorithm's name is not enough, because `hash-type consistent` makes an otherwise static algorithm accept weight
/// changes.
#[derive(Debug, Default)]
pub(crate) struct StaticBackends(BTreeMap<String, Instant>);

impl StaticBackends {
    fn weights(&self, backend: &str) -> WeightSource {
        match self.0.contains_key(backend) {
            true => WeightSource::ConfigFile,
            false => WeightSource::Fleet,
        }
    }
}

/// Updates HAProxy's backend servers once through its runtime API to match the desired endpoints in `services`, and
/// returns its observed state.
pub(crate) async fn reconcile(
    settings: &Haproxy,
    static_backends: &mut StaticBackends,
    services: &[Service],
) -> Result<SyncOutcome, String> {
    static_backends.0.retain(|_, since| since.elapsed() < STATIC_BACKEND_TTL);
    let before = read_servers(settings).await?;
    let first = plan(settings, services, &before, |backend| static_backends.weights(backend));
    if first.commands.is_empty() && first.deletions.is_empty() {
        return Ok(SyncOutcome { changes: 0, problems: Vec::new(), servers: first.servers });
    }
    let mut failures = send_commands(settings, &first.commands).await?;
    let static_weight_errors: Vec<CommandError> =
        failures.extract_if(.., |failure| failure.is_static_weight_error()).collect();
    static_backends
        .0
        .extend(static_weight_errors.iter().map(|failure| (failure.backend().to_owned(), Instant::now())));
    // HAProxy refuses to delete a server that still has sessions. The server stays in maintenance, and the next sync
    // retries.
    for deletion in &first.deletions {
        let response = runtime::exchange(&settings.address, deletion).await?;
        debug!(command = deletion, answer = response.trim(), "requested server deletion");
    }
    let after = read_servers(settings).await?;
    let second = plan(settings, services, &after, |backend| static_backends.weights(backend));
    let mut problems = errors::problems(&failures);
    let unexplained =
        second.commands.into_iter().filter(|command| errors::is_unexplained(&failures, command));
    problems.extend(unexplained.map(|command| format!("command had no effect: {command}")));
    let changes = (first.commands.len() - static_weight_errors.len() + first.deletions.len()) as u64;
    Ok(SyncOutcome { changes, problems, servers: second.servers })
}

async fn read_servers(settings: &Haproxy) -> Result<table::Backends, String> {
    let response = runtime::exchange(&settings.address, "show servers state").await?;
    table::parse(&response).map_err(|reason| format!("{}: show servers state: {reason}", settings.address))
}

async fn send_commands(settings: &Haproxy, commands: &[String]) -> Result<Vec<CommandError>, String> {
    let mut failures = Vec::new();
    for line in runtime::lines(commands) {
        let responses = runtime::exchange(&settings.address, &line.join(";")).await?;
        failures.extend(errors::parse(line, &responses));
    }
    Ok(failures)
}
