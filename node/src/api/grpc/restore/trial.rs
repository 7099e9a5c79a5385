//! Removes from a backup what would make a trial cluster act on the outside world. Performs no I/O.

use std::sync::Arc;

use flotilla_raft_store::Fleet;
use flotilla_spec::{AppSpec, LogOutput};

/// Without the ACME settings, the cluster orders and renews no certificates, and so runs no DNS command. Access logs for
/// a syslog server go to stdout, and no `ask` endpoint is called.
pub(super) fn without_outside_effects(mut backup: Fleet) -> Fleet {
    backup.issuer = None;
    // A node stops when it finds a cluster that names its own as a predecessor.
    backup.cluster.id.0 += "/trial";
    let apps = backup.apps.into_iter().map(|(name, mut app)| {
        let record = Arc::make_mut(&mut app);
        keep_local(&mut record.spec);
        record.history.iter_mut().for_each(|entry| keep_local(&mut entry.spec));
        (name, app)
    });
    backup.apps = apps.collect();
    let generations = backup.generations.into_iter().map(|(key, mut generation)| {
        keep_local(&mut Arc::make_mut(&mut generation).spec);
        (key, generation)
    });
    backup.generations = generations.collect();
    backup
}

fn keep_local(spec: &mut Arc<AppSpec>) {
    if spec.domains.is_some() {
        Arc::make_mut(spec).domains.iter_mut().for_each(|domains| domains.ask = None);
    }
    let is_remote = |output: &LogOutput| matches!(output, LogOutput::SyslogUdp(_) | LogOutput::SyslogTcp(_));
    if spec.log.as_ref().is_some_and(|log| is_remote(&log.output)) {
        Arc::make_mut(spec).log.iter_mut().for_each(|log| log.output = LogOutput::Stdout);
    }
}
