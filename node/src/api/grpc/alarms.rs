//! Handles operator requests for a node whose Raft store has diverged from the cluster: listing the changes that the
//! cluster lacks, and making the node rejoin.

use std::collections::BTreeMap;

use flotilla_api::v1;
use flotilla_raft_store::{Fleet, Store};
use tonic::{Code, Status};

use super::spawn_blocking;
use crate::{
    api::{context::NodeContext, convert},
    cluster::handle::MembershipRequest,
    error::{ApiError, status},
    raft::{consistency::poll, replica::Replica},
};

const DOMAINS_PER_LINE: usize = 100;
/// With the specs, they must fit into one reply.
const DOMAIN_BYTES_MAX: usize = 2 << 20;

/// Lists the changes that exist in a Raft store archived by this node but are missing from the current cluster state.
/// An empty `store_name` selects the newest archived store.
pub(super) async fn lost_changes(
    shared: &NodeContext,
    replica: &Replica,
    store_name: &str,
) -> Result<v1::ListLostChangesReply, Status> {
    let (data_dir, node) = (&shared.config.data_dir, &shared.config.name);
    let stores = Store::list_set_aside(data_dir).map_err(|err| read_error(node, &err))?;
    let Some(store) = stores.iter().rfind(|store| store_name.is_empty() || *store == store_name).cloned()
    else {
        let message = match stores.is_empty() {
            true => format!("node {node} has not set any store aside"),
            false => format!("node {node} has no store `{store_name}`; it has {}", stores.join(", ")),
        };
        return Err(status(
            Code::NotFound,
            &message,
            "E0526",
            "run `flotilla cluster alarm list` to see the node and store names",
        ));
    };
    let lost = Store::read_set_aside(&data_dir.join(&store)).await.map_err(|err| read_error(node, &err))?;
    let current = replica.fleet();
    spawn_blocking(move || {
        let changes = lost.lost_changes(&current);
        Ok(v1::ListLostChangesReply {
            store,
            specs: changes.specs.iter().map(|spec| spec.to_json()).collect(),
            deleted_apps: changes.deleted.iter().map(ToString::to_string).collect(),
            events: changes
                .events
                .iter()
                .map(|event| convert::event_to_pb(&lost, event))
                .chain(domain_differences(&lost, &current))
                .collect(),
        })
    })
    .await
}

/// Returns the commands that would give the cluster the domains of `lost`. The text of an event has only the first few.
fn domain_differences(lost: &Fleet, current: &Fleet) -> Vec<v1::Event> {
    let (ended, mut by_command, mut bytes) = (lost.wall_time(lost.time), BTreeMap::<_, Vec<&str>>::new(), 0);
    for (host, saved) in lost.domains.changed_since(&current.domains) {
        let command = match (saved, current.domains.get(host)) {
            (Some(saved), None) => (&saved.app, "add"),
            (Some(saved), Some(now)) if saved.app != now.app => (&saved.app, "add --move"),
            (None, Some(now)) if now.added_at <= ended => (&now.app, "remove"),
            (Some(_) | None, _) => continue,
        };
        bytes += host.len() + 1;
        if bytes <= DOMAIN_BYTES_MAX {
            by_command.entry(command).or_default().push(host);
        }
    }
    let lines = by_command.iter().flat_map(|((app, verb), hosts)| {
        hosts.chunks(DOMAINS_PER_LINE).map(move |hosts| {
            format!("domains differ in the old store: flotilla domain {verb} --app {app} {}", hosts.join(" "))
        })
    });
    let rest = (bytes > DOMAIN_BYTES_MAX)
        .then(|| "more domains differ; they are listed once these do not".to_owned());
    lines.chain(rest).map(|message| v1::Event { time_ms: ended.0, message, ..v1::Event::default() }).collect()
}

fn read_error(node: &str, error: &dyn std::error::Error) -> Status {
    let message = format!("failed to read the store that node {node} set aside: {error}");
    status(
        Code::DataLoss,
        &message,
        "E0526",
        "a store that was set aside because it was damaged cannot be read",
    )
}

/// Makes this node archive its local Raft log and snapshots, and join again the cluster whose leader it finds by
/// polling other nodes. A dry run only reports which cluster that is.
pub(super) async fn rejoin(
    shared: &NodeContext,
    request: v1::RejoinRequest,
) -> Result<v1::RejoinReply, Status> {
    let replica = shared.replica()?;
    let transport = poll::GrpcTransport { replica: &replica, seeds: &shared.config.join };
    let view =
        poll::collect_view(&replica, &transport, poll::Phase::Running, poll::Leadership::Confirmed).await;
    let destination = view.manual_destination().ok_or(ApiError::NothingToRejoin)?;
    let reply = v1::RejoinReply {
        node: shared.config.name.clone(),
        cluster_id: destination.cluster.id.0.clone(),
        cluster_name: destination.cluster.name.clone(),
        is_other_cluster: destination.cluster.id != replica.identity.cluster,
        has_diverged: destination.has_diverged,
    };
    if !request.dry_run {
        let sent = shared.membership.requests.send(MembershipRequest::Rejoin { destination }).await;
        sent.map_err(|_| ApiError::Stopping("it no longer accepts requests".to_owned()))?;
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Domain, Timestamp};

    use super::*;
    use crate::testing::app;

    #[test]
    fn every_domain_that_differs_is_listed_unless_it_is_newer_than_the_old_store() {
        let (mut lost, mut current) = (Fleet::default(), Fleet::default());
        let domain = |name, at| Domain::new(app(name), Timestamp(at));
        for host in ["a.test", "b.test", "moved.test", "same.test"] {
            lost.domains.insert(host, domain("web", 0));
        }
        for (host, name, at) in [
            ("moved.test", "old", 0),
            ("same.test", "web", 0),
            ("gone.test", "web", 0),
            ("new.test", "web", 1),
        ] {
            current.domains.insert(host, domain(name, at));
        }
        let events = domain_differences(&lost, &current);
        assert_eq!(
            Vec::from_iter(
                events.iter().map(|event| event.message.split_once("flotilla domain ").unwrap().1)
            ),
            ["add --app web a.test b.test", "add --move --app web moved.test", "remove --app web gone.test"]
        );
    }
}
