//! The gRPC services of bundles: `Bundles` receives one on the leader, and `PeerBundles` copies it to the other members.

use std::{collections::BTreeSet, io, pin::Pin, time::Duration};

use flotilla_api::v1::{
    self, bundles_client::BundlesClient, bundles_server::Bundles, peer_bundles_server::PeerBundles,
};
use flotilla_raft_store::{Change, Fleet, NodeId};
use flotilla_spec::BundleId;
use futures_util::{Stream, TryStreamExt as _, future::join_all};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status};

use super::{caller_context::CallerContext, forward::on_leader, peers, spawn_blocking};
use crate::{
    api::context::NodeContext,
    bundles,
    error::status,
    host::blocking::in_place,
    raft::{elections, membership::VOTERS_MAX},
    security::teams,
};

const PART_BYTES_MAX: usize = 2 << 20;
/// How long a change waits for nodes to fetch bundles from each other. An apply delays others meanwhile.
const COPY_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_CHECKS: usize = 32;
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

#[tonic::async_trait]
impl Bundles for Service {
    async fn put_bundle(
        &self,
        request: Request<v1::PutBundleRequest>,
    ) -> Result<Response<v1::PutBundleReply>, Status> {
        let (caller, request) = on_leader!(self, request, BundlesClient::new, put_bundle);
        let (v1::PutBundleRequest { offset, data, .. }, id) = (&request, parse(&request.bundle)?);
        if data.len() > PART_BYTES_MAX {
            return Err(Status::invalid_argument(format!("a part has at most {PART_BYTES_MAX} bytes")));
        }
        if *offset == 0 {
            caller.authorize("upload a bundle", |scope, fleet| {
                scope.team().map_or(Ok(()), |team| teams::check_bundle_size(fleet, team, id))
            })?;
        }
        let bundles = &self.shared.bundles;
        caller.changed.record(!data.is_empty());
        let damaged = |error: io::Error| {
            not_stored(
                &format!("the upload is damaged: {error}"),
                "apply again once nothing writes to the directory",
            )
        };
        let fleet = caller.fleet();
        let scope = teams::Scope::of(&fleet, caller.principal.as_ref())?;
        let sent = in_place(|| {
            scope
                .uploader_of(&fleet, id)
                .map_or(Ok(id.size), |user| bundles.uploads.push(user, id, *offset, data))
        })
        .map_err(damaged)?;
        let stored = bundles.append(&caller.control.replica, id, request.offset, request.data).await;
        // A majority may have it although this disk is full.
        let stored = match stored {
            Err(_) if bundles.replicate(&caller, id).await == Ok(id.size) => Ok(id.size),
            stored => stored,
        };
        let stored = stored.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => damaged(error),
            _ => not_stored(
                &format!("failed to store the bundle on the leader {}: {error}", caller.member.name),
                "free space in its data directory, or run `flotilla cluster transfer-leader`",
            ),
        })?;
        let stored = stored.min(sent);
        let replicated = match stored == id.size {
            true => bundles.replicate(&caller, id).await.map_err(|nodes| no_space(&nodes))?,
            false => 0,
        };
        Ok(Response::new(v1::PutBundleReply { stored, replicated, complete: replicated == id.size }))
    }
}

#[tonic::async_trait]
impl PeerBundles for peers::Service {
    async fn replicate(
        &self,
        request: Request<v1::BundleRequest>,
    ) -> Result<Response<v1::ReplicateReply>, Status> {
        self.check_envelope(request.get_ref().envelope.as_ref())?;
        Ok(Response::new(self.shared.bundles.request(parse(&request.get_ref().bundle)?).await))
    }

    type ReadStream = Pin<Box<dyn Stream<Item = Result<v1::BundlePart, Status>> + Send>>;

    async fn read(&self, request: Request<v1::BundleRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let v1::BundleRequest { envelope, bundle, offset } = request.into_inner();
        self.check_envelope(envelope.as_ref())?;
        let parts = self.shared.bundles.read(parse(&bundle)?, offset);
        Ok(Response::new(Box::pin(parts.map_ok(|data| v1::BundlePart { data }))))
    }
}

/// Fails unless the caller may name the bundles of `change`, and a majority has each that it is the first to name.
pub(super) async fn require_stored(
    shared: &NodeContext,
    caller: &CallerContext,
    change: &Change,
) -> Result<(), Status> {
    let Some(apps) = change.applied_apps() else { return Ok(()) };
    let named = BTreeSet::from_iter(apps.iter().flat_map(|app| app.spec.bundles()));
    if named.is_empty() {
        return Ok(());
    }
    let check = |scope: &teams::Scope, fleet: &Fleet| {
        let uploads = &shared.bundles.uploads;
        named.iter().try_for_each(|id| scope.check_bundle(fleet, *id, |user| uploads.is_whole(user, *id)))
    };
    let fleet = in_place(|| caller.authorize("use a bundle", check))?.fleet;
    let deadline = Instant::now() + COPY_TIMEOUT;
    for id in spawn_blocking(move || Ok(&named - &bundles::referenced(&fleet))).await? {
        while shared.bundles.replicate(caller, id).await != Ok(id.size) {
            if Instant::now() < deadline {
                sleep(COPY_POLL_INTERVAL).await;
                continue;
            }
            let message = format!("the bundle {id} is not on a majority of the nodes");
            return Err(not_stored(
                &message,
                "name its directory in `upload`, and apply the spec with the CLI; if a node has it, try again when the others have fetched it",
            ));
        }
    }
    Ok(())
}

/// Fails unless the nodes that stay have the bundles of one that is to be removed.
pub(super) async fn require_copied(
    shared: &NodeContext,
    caller: &CallerContext,
    leaving: NodeId,
) -> Result<(), Status> {
    let (fleet, deadline) = (caller.fleet(), Instant::now() + COPY_TIMEOUT);
    let staying = fleet.current_members().filter(|(node, member)| {
        *node != leaving
            && !fleet.absences.contains_key(node)
            && !member.drain.is_some_and(|drain| drain.leaves)
    });
    let mut others = Vec::from_iter(staying.map(|(node, _)| node));
    others.sort_by_key(|node| !elections::is_voter(caller, *node));
    others.truncate(VOTERS_MAX);
    if fleet.absences.contains_key(&leaving) || fleet.current_members().count() < 2 {
        return Ok(());
    }
    let name = fleet.node_name(leaving);
    let named = spawn_blocking(move || Ok(Vec::from_iter(bundles::referenced(&fleet)))).await?;
    for ids in named.chunks(CONCURRENT_CHECKS) {
        let check = |id: &BundleId| shared.bundles.depends_on(caller, *id, leaving, &others);
        while join_all(ids.iter().map(check)).await.contains(&true) {
            if Instant::now() >= deadline {
                return Err(not_stored(
                    &format!("node {name} has bundles that the other nodes have not fetched yet"),
                    "try again later, and see their logs if this lasts; with --force, a rollback may lack its files",
                ));
            }
            sleep(COPY_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

fn parse(name: &str) -> Result<BundleId, Status> {
    name.parse().map_err(Status::invalid_argument)
}

fn no_space(nodes: &str) -> Status {
    not_stored(
        &format!("failed to store the bundle on {nodes}"),
        "free space in the data directory, and try again",
    )
}

fn not_stored(message: &str, help: &str) -> Status {
    status(Code::FailedPrecondition, message, "E0531", help)
}
