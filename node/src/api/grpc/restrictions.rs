//! The gRPC services for client bans, app pauses and maintenance mode. The node that receives a call handles it without
//! contacting the Raft leader.

use std::sync::Arc;

use flotilla_api::v1::{self, RestrictionDetails, restrictions_peer_server, restrictions_server};
use flotilla_raft_store::{Fleet, Rejection};
use ipnet::IpNet;
use tonic::{Code, Request, Response, Status};
use tracing::info;

use super::{
    caller_context::CallerContext,
    fleet::{app_name, find_app},
    peers,
};
use crate::{
    api::context::NodeContext,
    error::{ApiError, rejected, status},
    restrictions::{self, protected::parse_network, upkeep::KnownApps},
};

mod activity;
mod bans;
mod suspension;

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

type RpcResult<T> = Result<Response<T>, Status>;

/// The context of one user's gRPC call about client bans, app pauses or maintenance: the caller, the node and the
/// cluster state.
struct Call {
    shared: NodeContext,
    caller: CallerContext,
    /// The newest cluster state known to this node. After a restart without a quorum, it may be newer than the state in
    /// the node's Raft state machine.
    fleet: Arc<Fleet>,
}

impl Service {
    fn call<T>(&self, request: Request<T>) -> Result<(Call, T), Status> {
        let caller = CallerContext::new(self.shared.control_plane()?, &request);
        let fleet =
            self.shared.fleet().filter(|fleet| !fleet.members.is_empty()).ok_or(ApiError::Starting)?;
        Ok((Call { shared: self.shared.clone(), caller, fleet }, request.into_inner()))
    }
}

impl Call {
    /// Checks that an app exists and that the caller may change it. `action` describes the change in the audit log.
    fn authorize_app(&self, name: &str, action: &str) -> Result<Arc<str>, Status> {
        let app = app_name(name)?;
        self.caller.authorize(action, |scope, _| scope.check_app(&self.fleet, &app, None))?;
        find_app(&self.fleet, &app)?;
        Ok(name.into())
    }

    /// Checks that the app is not being deleted.
    fn check_restrictable(&self, app: Option<&str>) -> Result<(), Status> {
        match app.map(app_name).transpose()? {
            Some(app) if find_app(&self.fleet, &app)?.deleted => Err(rejected(&Rejection::NoSuchApp { app })),
            Some(_) | None => Ok(()),
        }
    }

    fn details(&self, app: Option<&str>) -> RestrictionDetails {
        let by = self.caller.principal.as_ref().map(ToString::to_string).unwrap_or_default();
        restrictions::details(&self.fleet, app, by)
    }

    /// Records a change to a client ban, app pause or maintenance period in the node's log and in the audit log.
    fn audit(&self, what: String) {
        let Some(who) = &self.caller.principal else { return };
        info!(%who, what, "traffic restriction changed");
        self.shared.audit(Some(who), what);
    }

    /// Writes an update of a client ban, an app pause or an app's maintenance mode to the audit log, and waits until
    /// the other nodes have received the update. Returns the nodes that have not confirmed it.
    async fn finish(&self, what: String) -> Vec<String> {
        self.audit(what);
        self.shared.restrictions.confirm(self.caller.replica()).await
    }
}

fn invalid(message: &str) -> Status {
    status(Code::InvalidArgument, message, "E0330", "correct the request and send it again")
}

fn parse_networks(texts: &[String]) -> Result<Vec<IpNet>, Status> {
    let mut networks = texts
        .iter()
        .map(|text| parse_network(text))
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| invalid(&error))?;
    networks.sort_unstable();
    networks.dedup();
    Ok(networks)
}

#[tonic::async_trait]
impl restrictions_server::Restrictions for Service {
    async fn add_bans(&self, request: Request<v1::AddBansRequest>) -> RpcResult<v1::BansChanged> {
        let (call, request) = self.call(request)?;
        bans::add(&call, request).await.map(Response::new)
    }

    async fn remove_bans(&self, request: Request<v1::RemoveBansRequest>) -> RpcResult<v1::BansChanged> {
        let (call, request) = self.call(request)?;
        bans::remove(&call, request).await.map(Response::new)
    }

    async fn list_bans(&self, request: Request<v1::ListBansRequest>) -> RpcResult<v1::ListBansReply> {
        let (call, request) = self.call(request)?;
        bans::list(&call, request).await.map(Response::new)
    }

    async fn pause_app(&self, request: Request<v1::PauseAppRequest>) -> RpcResult<v1::SuspensionChanged> {
        let (call, request) = self.call(request)?;
        suspension::pause(&call, request).await.map(Response::new)
    }

    async fn resume_app(&self, request: Request<v1::ResumeAppRequest>) -> RpcResult<v1::SuspensionChanged> {
        let (call, request) = self.call(request)?;
        suspension::resume(&call, &request.app).await.map(Response::new)
    }

    async fn set_maintenance(
        &self,
        request: Request<v1::SetMaintenanceRequest>,
    ) -> RpcResult<v1::SuspensionChanged> {
        let (call, request) = self.call(request)?;
        suspension::set_maintenance(&call, request).await.map(Response::new)
    }

    async fn get_activity(&self, request: Request<v1::GetActivityRequest>) -> RpcResult<v1::Activity> {
        let (call, request) = self.call(request)?;
        activity::get(&call, request).await.map(Response::new)
    }

    async fn abort_in_flight(&self, request: Request<v1::AbortInFlightRequest>) -> RpcResult<v1::Activity> {
        let (call, request) = self.call(request)?;
        activity::abort(&call, request.app).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl restrictions_peer_server::RestrictionsPeer for peers::Service {
    async fn push(
        &self,
        request: Request<v1::PushRestrictionsRequest>,
    ) -> RpcResult<v1::PushRestrictionsReply> {
        let v1::PushRestrictionsRequest { envelope, runs, fetch } = request.into_inner();
        let (replica, from) = self.check_envelope(envelope.as_ref())?;
        let mut reply = self.shared.restrictions.receive(KnownApps::of(&replica), runs).await;
        if fetch {
            reply.runs = self.shared.restrictions.entries_for_start().await;
            // The sender must not wait for entries that no leader can send.
            if replica.leader_status().leader.is_some_and(|leader| leader != from)
                && !replica.disk().is_unwritable
            {
                reply.applied = Some(replica.fleet().index);
            }
        }
        Ok(Response::new(reply))
    }

    async fn get_activity(&self, request: Request<v1::PeerActivityRequest>) -> RpcResult<v1::NodeActivity> {
        let request = request.into_inner();
        self.check_envelope(request.envelope.as_ref())?;
        Ok(Response::new(activity::local(&self.shared, &request).await))
    }
}
