//! Keeps an HAProxy up to date over its runtime API.
//!
//! Each sync reads HAProxy's state, changes what differs, and reads it again. A reload that restores the configuration
//! file's state, an operator's command and a lost response are all handled alike, as a difference to correct.
//!
//! HAProxy decides which names of a port it uses: the fleet manages those services for which it has a backend. In each,
//! it manages the servers whose names begin with the prefix. `PREFIX1`, `PREFIX2`, … are slots from a `server-template`
//! in the configuration file: they are given a node's address, and return to maintenance when no longer needed. When no
//! slot is free, a server `PREFIX-NODE` is added. It is deleted after its last session once its node has left the fleet.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_raft_store::{Haproxy, NodeId};
use tokio::time::Instant;
use tracing::debug;

use super::{desired::Service, status::SyncOutcome, sync::Authority};

mod backends;
mod errors;
mod plan;
mod runtime;
mod table;

use errors::CommandError;
use plan::plan;

/// How long to remember that an HAProxy backend rejects weight changes; a reload may change its balancing algorithm.
const STATIC_BACKEND_TTL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub settings: &'a Haproxy,
    pub authority: Authority,
    /// The admin addresses of the fleet's nodes, by name.
    pub members: &'a BTreeMap<&'a str, &'a str>,
}

/// What earlier syncs have found, by backend.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Backends that rejected a weight change because their algorithm is static (`balance source`, `static-rr`), and
    /// when. The algorithm's name would not tell, because `hash-type consistent` makes it accept weight changes.
    static_backends: BTreeMap<String, Instant>,
    /// The servers that were taken out because their node stopped reporting. If such a server is up again, its node is
    /// only cut off from the leader and has enabled it.
    taken_out: BTreeSet<(String, NodeId)>,
    /// The backends that belonged to one app. They are emptied when their service ends, because the port may be given
    /// to another app.
    of_apps: BTreeMap<String, Service>,
}

/// Updates HAProxy's backend servers once through its runtime API to match the desired endpoints in `services`, and
/// returns its observed state.
pub(super) async fn reconcile(
    target: Target<'_>,
    memory: &mut Memory,
    services: &[Service],
) -> Result<SyncOutcome, String> {
    let settings = target.settings;
    memory.static_backends.retain(|_, since| since.elapsed() < STATIC_BACKEND_TTL);
    let before = read_servers(settings).await?;
    let current = backends::select(&settings.backend, services, &before);
    let ended = memory.of_apps.iter().filter(|(backend, _)| !current.contains_key(*backend));
    let wanted = ended.map(|(backend, service)| (backend.clone(), service)).chain(current.clone()).collect();
    let first = plan(target, memory, &wanted, &before);
    let (outcome, last) = match first.commands.is_empty() && first.deletions.is_empty() {
        true => (SyncOutcome::default(), first),
        false => execute(target, memory, first, &current).await?,
    };
    memory.taken_out = last.taken_out;
    let of_apps = current.into_iter().filter(|(_, service)| service.app.is_some());
    let emptied = |service: &Service| Service { endpoints: Vec::new(), ..service.clone() };
    memory.of_apps = of_apps.map(|(backend, service)| (backend, emptied(service))).collect();
    Ok(SyncOutcome { servers: last.servers, ..outcome })
}

/// Sends the commands of a plan. Returns their outcome without servers, and the plan for what is left.
async fn execute(
    target: Target<'_>,
    memory: &mut Memory,
    first: plan::Plan,
    wanted: &BTreeMap<String, &Service>,
) -> Result<(SyncOutcome, plan::Plan), String> {
    let settings = target.settings;
    let mut failures = send_commands(settings, &first.commands).await?;
    let static_weight_errors: Vec<CommandError> =
        failures.extract_if(.., |failure| failure.is_static_weight_error()).collect();
    let static_backends =
        static_weight_errors.iter().map(|failure| (failure.backend().to_owned(), Instant::now()));
    memory.static_backends.extend(static_backends);
    // HAProxy refuses to delete a server that still has sessions. The server stays in maintenance, and the next sync
    // retries.
    for deletion in &first.deletions {
        let response = runtime::exchange(&settings.address, deletion).await?;
        debug!(command = deletion, answer = response.trim(), "requested server deletion");
    }
    let second = plan(target, memory, wanted, &read_servers(settings).await?);
    let mut problems = errors::problems(&failures);
    let unexplained = second
        .commands
        .iter()
        .filter(|command| first.commands.contains(command) && errors::is_unexplained(&failures, command));
    problems.extend(unexplained.map(|command| format!("command had no effect: {command}")));
    let deleted = first.deletions.iter().filter(|deletion| !second.deletions.contains(deletion)).count();
    let changes = (first.commands.len() - static_weight_errors.len() + deleted) as u64;
    Ok((SyncOutcome { changes, problems, servers: Vec::new() }, second))
}

async fn read_servers(settings: &Haproxy) -> Result<table::Backends, String> {
    let response = runtime::exchange(&settings.address, "show servers state;show backend").await?;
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
