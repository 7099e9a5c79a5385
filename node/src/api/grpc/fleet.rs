//! The `Fleet` gRPC service. The leader handles writes, and reads that need node reports. Without a leader, reads are
//! served from this node's applied state, with less detail.

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use flotilla_api::{
    state::DrainPhase,
    v1::{self, fleet_client::FleetClient, fleet_server},
};
use flotilla_raft_store::{Change, Fleet, GenerationId, NodeId, Rejection, Reply, RolloutAction};
use flotilla_spec::{AppName, Replicas};
use futures_util::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};

use super::{
    apply,
    caller_context::CallerContext,
    cluster::request_id,
    fan_out,
    forward::{self, Leader, on_leader},
    logs, modules, nodes, spawn_blocking, targets, traffic,
    watches::{self, EventWatch, ExportWatch},
};
use crate::{
    api::{
        context::NodeContext,
        convert,
        fleet_health::{current_reports, current_waits},
        migration,
    },
    balancer::{self, validate},
    cluster::admission,
    coordinator::plan::abort_obstacle,
    error::{ApiError, rejected},
    health::ExpiredCertificates,
    host::clock,
    pace,
    security::teams::{Scope, Visibility},
};

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

/// How long a read request waits for the leader before this node serves it from local state, with less detail.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

type RpcResult<T> = Result<Response<T>, Status>;

/// Forwards a gRPC call to the leader, but handles it on this node if no leader is reachable.
macro_rules! on_leader_or_here {
    ($self:ident, $request:ident, $method:ident) => {{
        let control = $self.shared.control_plane()?;
        let replica = control.replica.clone();
        replica.wait_for_leader().await;
        match forward::leader(&replica, &$request) {
            Ok(Leader::Other(channel)) => {
                let request = forward::mark(clone_request(&$request));
                match forward::until_leader_changes(&replica, client(channel).$method(request)).await {
                    // The leader has just become unreachable: serve the call from local state.
                    Err(status) if is_unreachable(&status) => {
                        (CallerContext::new(control, &$request), $request.into_inner())
                    }
                    result => return result,
                }
            }
            Ok(Leader::Me) | Err(_) => (CallerContext::new(control, &$request), $request.into_inner()),
        }
    }};
}

pub(super) fn client(channel: tonic::transport::Channel) -> FleetClient<tonic::transport::Channel> {
    FleetClient::new(channel)
        .max_decoding_message_size(super::APPLY_BYTES_MAX)
        .max_encoding_message_size(super::APPLY_BYTES_MAX)
}

pub(super) fn clone_request<T: Clone>(request: &Request<T>) -> Request<T> {
    let mut copy = Request::new(request.get_ref().clone());
    *copy.metadata_mut() = request.metadata().clone();
    *copy.extensions_mut() = request.extensions().clone();
    copy
}

/// Whether a gRPC status is a transport failure, as opposed to an error returned by the remote node.
pub(super) fn is_unreachable(status: &Status) -> bool {
    matches!(status.code(), tonic::Code::Unavailable | tonic::Code::Cancelled | tonic::Code::Unknown)
        && status.metadata().get("flotilla-code").is_none()
}

#[tonic::async_trait]
impl fleet_server::Fleet for Service {
    async fn apply_apps(&self, request: Request<v1::ApplyAppsRequest>) -> RpcResult<v1::ApplyAppsReply> {
        migration::check_may_apply(&self.shared)?;
        let (caller, request) = on_leader!(self, request, client, apply_apps);
        let before = caller.fleet();
        let apps = apply::commit(&self.shared, &caller, request).await?;
        apply::reply(&caller, &before, apps)
    }

    async fn plan_apps(&self, request: Request<v1::PlanAppsRequest>) -> RpcResult<v1::PlanAppsReply> {
        migration::check_may_apply(&self.shared)?;
        let (caller, request) = on_leader!(self, request, client, plan_apps);
        spawn_blocking(move || apply::plan(&caller, request)).await.map(Response::new)
    }

    async fn put_module(&self, request: Request<v1::PutModuleRequest>) -> RpcResult<v1::PutModuleReply> {
        let (caller, request) = on_leader!(self, request, client, put_module);
        modules::put(&caller, request).await.map(Response::new)
    }

    async fn delete_app(&self, request: Request<v1::DeleteAppRequest>) -> RpcResult<v1::AppChanged> {
        let (caller, request) = on_leader!(self, request, client, delete_app);
        let app = app_name(&request.app)?;
        caller.check_app(&app)?;
        let before = caller.fleet();
        let current = find_app(&before, &app)?;
        let change = Change::DeleteApp { app: app.clone(), if_version: request.if_version };
        match caller.propose(request_id(request.request), change).await? {
            Ok(_) => Ok(apply::with_warnings(
                &caller,
                &before,
                &app,
                v1::AppChanged {
                    app: app.to_string(),
                    outcome: v1::app_changed::Outcome::Deleted.into(),
                    version: current.version,
                    generation: current.wanted.0,
                    warnings: Vec::new(),
                },
            )),
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn rollback_app(&self, request: Request<v1::RollbackAppRequest>) -> RpcResult<v1::AppChanged> {
        let (caller, request) = on_leader!(self, request, client, rollback_app);
        let app = app_name(&request.app)?;
        caller.check_app(&app)?;
        let fleet = caller.fleet();
        let current = find_app(&fleet, &app)?;
        let earlier = match request.to {
            Some(version) => current
                .find_version(Some(version))
                .ok_or_else(|| rejected(&Rejection::NoSuchVersion { app: app.clone(), version }))?,
            None => current.last_completed().ok_or(ApiError::NoCompletedVersion(app.clone()))?,
        };
        let _claims = caller.lock_claims().await;
        let (context, entry) = (caller.clone(), earlier.clone());
        let action = format!("roll {app} back to version {}", earlier.version);
        let authorized = spawn_blocking(move || {
            context.authorize(&action, |scope, fleet| scope.check_rollback(fleet, &entry))
        })
        .await?;
        crate::api::secrets::check_secrets(&authorized.fleet, &earlier.spec)?;
        apply::check_in_fleet(&fleet, &[&earlier.spec])?;
        let spec = &*earlier.spec;
        super::ports::check_rollback(&fleet, spec)?;
        let placed = apply::place(&apply::placer(&caller.control, &fleet, [spec]), spec, Default::default())?;
        let change =
            Change::Rollback { app, to: Some(earlier.version), if_version: request.if_version, placed };
        match caller.propose(request_id(request.request), authorized.bind(change)).await? {
            Ok(Reply::Apps { apps }) => match apps.first() {
                Some(changed) => {
                    // The earlier spec may be rolling out already, as an ordinary version that waits for a promotion.
                    if earlier.version < current.version
                        && let Some(promotion) = pace::expedite(&caller.fleet(), changed)
                    {
                        // A rejection means that the rollout has ended in the meantime.
                        drop(caller.propose(None, promotion).await?);
                    }
                    Ok(apply::with_warnings(
                        &caller,
                        &fleet,
                        &changed.app,
                        convert::app_changed_to_pb(changed),
                    ))
                }
                None => Err(Status::internal("unexpected state machine reply when rolling back an app")),
            },
            Ok(Reply::Done | Reply::Member { .. }) => {
                Err(Status::internal("unexpected state machine reply when rolling back an app"))
            }
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn steer_rollout(&self, request: Request<v1::SteerRolloutRequest>) -> RpcResult<v1::Rollout> {
        let (caller, request) = on_leader!(self, request, client, steer_rollout);
        let app = app_name(&request.app)?;
        caller.check_app(&app)?;
        let action = convert::rollout_action(request.word).map_err(ApiError::from)?;
        if action == RolloutAction::Abort
            && !request.force
            && let Some(observed) = caller.control.reports.observed_if_leader()
            && let Some(why) = abort_obstacle(&caller.fleet(), &observed, &app)
        {
            return Err(rejected(&Rejection::CannotSteer { app, why }));
        }
        let change = Change::Steer { app: app.clone(), if_version: request.if_version, steer: action };
        if let Err(rejection) = caller.propose(request_id(request.request), change).await? {
            return Err(rejected(&rejection));
        }
        let fleet = caller.fleet();
        let wanted = find_app(&fleet, &app)?.wanted;
        let rollout = convert::rollout_to_pb(
            &fleet,
            &app,
            wanted,
            &caller.control.reports,
            current_waits(&caller.control).as_deref().map(Vec::as_slice),
        );
        rollout.map(Response::new).ok_or_else(|| rejected(&Rejection::NoSuchApp { app }))
    }

    /// Lists apps by forwarding the call to the leader, because only the leader has the nodes' status reports. Falls
    /// back to local state if the leader does not respond in time.
    async fn list_apps(&self, request: Request<v1::ListAppsRequest>) -> RpcResult<v1::ListAppsReply> {
        let caller = CallerContext::new(self.shared.control_plane()?, &request);
        if let Ok(Leader::Other(channel)) = forward::leader(&caller, &request) {
            let mut leader = client(channel);
            let call = leader.list_apps(forward::mark(request));
            if let Ok(Ok(reply)) = tokio::time::timeout(LEADER_TIMEOUT, call).await {
                return Ok(reply);
            }
        }
        forward::check_whole_state(&caller)?;
        let (fleet, observed) = (caller.fleet(), caller.control.reports.observed_if_leader());
        let current = current_reports(&caller.control);
        let (visibility, scope) = (caller.visibility(), Scope::of(&fleet, caller.principal.as_ref())?);
        let certificates = caller.control.certificate_cache.list(&fleet, &visibility);
        let expired = ExpiredCertificates::new(&certificates, clock::now());
        let apps =
            fleet.apps.keys().filter(|app| visibility.shows_app(&fleet, app.as_str())).filter_map(|app| {
                let is_out_of_scope = scope.check_app(&fleet, app, None).is_err();
                let suspension = self.shared.restrictions.suspension(app.as_str());
                let app = v1::App { is_out_of_scope, ..convert::app_to_pb(&fleet, app, observed.as_ref())? };
                Some(convert::with_health(app, &fleet, current.as_ref(), suspension, &expired))
            });
        let ports = if visibility.team().is_none() { fleet.port_settings() } else { Default::default() };
        let ports = flotilla_spec::Port::to_json(&ports);
        Ok(Response::new(v1::ListAppsReply { apps: apps.collect(), index: fleet.index, ports }))
    }

    async fn describe_app(&self, request: Request<v1::DescribeAppRequest>) -> RpcResult<v1::AppDescription> {
        let (caller, request) = on_leader_or_here!(self, request, describe_app);
        forward::check_whole_state(&caller)?;
        let app = app_name(&request.app)?;
        let fleet = caller.fleet();
        find_visible_app(&fleet, &caller.visibility(), &app)?;
        let mut description = convert::description_to_pb(
            &fleet,
            &app,
            &caller.control.reports,
            current_waits(&caller.control).as_deref().map(Vec::as_slice),
        );
        if let Some(description) = &mut description {
            let (current, suspension) =
                (current_reports(&caller.control), self.shared.restrictions.suspension(app.as_str()));
            let certificates = caller.control.certificate_cache.list(&fleet, &caller.visibility());
            let expired = ExpiredCertificates::new(&certificates, clock::now());
            description.app = description
                .app
                .take()
                .map(|app| convert::with_health(app, &fleet, current.as_ref(), suspension, &expired));
        }
        description.map(Response::new).ok_or_else(|| rejected(&Rejection::NoSuchApp { app }))
    }

    async fn list_ports(&self, request: Request<v1::ListPortsRequest>) -> RpcResult<v1::ListPortsReply> {
        let replica = self.shared.replica()?;
        if let Some(leader) = forward::leader_for_stale_read(&replica, &request)? {
            return forward::until_leader_changes(
                &replica,
                client(leader).list_ports(forward::mark(request)),
            )
            .await;
        }
        let (fleet, visibility) = (replica.fleet(), Visibility::of_request(&request));
        let app = request.into_inner().app;
        if !app.is_empty() {
            find_visible_app(&fleet, &visibility, &app_name(&app)?)?;
        }
        let mut reply = convert::ports_to_pb(&fleet, &app);
        reply.ports.retain(|port| visibility.shows_app(&fleet, &port.app));
        Ok(Response::new(reply))
    }

    async fn list_rollouts(
        &self,
        request: Request<v1::ListRolloutsRequest>,
    ) -> RpcResult<v1::ListRolloutsReply> {
        let (caller, request) = on_leader_or_here!(self, request, list_rollouts);
        forward::check_whole_state(&caller)?;
        let (fleet, visibility) = (caller.fleet(), caller.visibility());
        if !request.app.is_empty() {
            find_visible_app(&fleet, &visibility, &app_name(&request.app)?)?;
        }
        let waiting = current_waits(&caller.control);
        let waiting = waiting.as_deref().map(Vec::as_slice);
        let rollouts = listed_rollouts(&fleet, &request.app)
            .iter()
            .filter(|(app, _)| visibility.shows_app(&fleet, app.as_str()))
            .filter_map(|(app, generation)| {
                convert::rollout_to_pb(&fleet, app, *generation, &caller.control.reports, waiting)
            })
            .collect();
        Ok(Response::new(v1::ListRolloutsReply { rollouts }))
    }

    type WatchRolloutStream = Pin<Box<dyn Stream<Item = Result<v1::Rollout, Status>> + Send>>;

    async fn watch_rollout(
        &self,
        request: Request<v1::WatchRolloutRequest>,
    ) -> Result<Response<Self::WatchRolloutStream>, Status> {
        let replica = self.shared.replica()?;
        if let Leader::Other(channel) = forward::leader_for_stream(&replica, &request)? {
            let stream = forward::until_leader_changes(
                &replica,
                client(channel).watch_rollout(forward::mark(request)),
            )
            .await?
            .into_inner();
            return Ok(Response::new(Box::pin(forward::relay(replica, stream))));
        }
        let visibility = Visibility::of_request(&request);
        let v1::WatchRolloutRequest { app, generation } = request.into_inner();
        let app = app_name(&app)?;
        let wanted = find_visible_app(&replica.fleet(), &visibility, &app)?.wanted;
        let generation = if generation == 0 { wanted } else { GenerationId(generation) };
        Ok(Response::new(Box::pin(watches::rollout(self.shared.control_plane()?, app, generation))))
    }

    type WatchEventsStream = Pin<Box<dyn Stream<Item = Result<v1::EventsReply, Status>> + Send>>;

    /// Streams cluster events from the leader, which has them first. Without a leader, streams them from this node's
    /// applied state.
    async fn watch_events(
        &self,
        request: Request<v1::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        let replica = self.shared.replica()?;
        if let Ok(Leader::Other(channel)) = forward::leader_for_stream(&replica, &request) {
            match forward::until_leader_changes(
                &replica,
                client(channel).watch_events(forward::mark(clone_request(&request))),
            )
            .await
            {
                // The leader has just become unreachable.
                Err(status) if is_unreachable(&status) => {}
                stream => return Ok(Response::new(Box::pin(forward::relay(replica, stream?.into_inner())))),
            }
        }
        let events = EventWatch::new(&replica, Visibility::of_request(&request), request.into_inner())?;
        let events = futures_util::stream::unfold(Some(events), EventWatch::next);
        Ok(Response::new(Box::pin(forward::relay(replica, events))))
    }

    type WatchLogsStream = Pin<Box<dyn Stream<Item = Result<v1::LogsReply, Status>> + Send>>;

    /// Streams access logs. Each node has its own log, so the node that receives the call merges the logs of all nodes.
    async fn watch_logs(
        &self,
        request: Request<v1::WatchLogsRequest>,
    ) -> Result<Response<Self::WatchLogsStream>, Status> {
        if forward::is_forwarded(&request) {
            let local = logs::local(&self.shared, Visibility::of_request(&request), request.into_inner());
            return Ok(Response::new(Box::pin(local.map(Ok))));
        }
        let merged = logs::merged(&self.shared, &self.shared.replica()?, &request)?;
        Ok(Response::new(Box::pin(merged)))
    }

    type WatchTrafficStream = Pin<Box<dyn Stream<Item = Result<v1::TrafficReply, Status>> + Send>>;

    /// Streams traffic statistics. Each node has its own counters, so the node that receives the call sums those of all
    /// nodes.
    async fn watch_traffic(
        &self,
        request: Request<v1::WatchTrafficRequest>,
    ) -> Result<Response<Self::WatchTrafficStream>, Status> {
        if forward::is_forwarded(&request) {
            let local = traffic::local(&self.shared, &request);
            return Ok(Response::new(Box::pin(futures_util::stream::iter([Ok(local)]))));
        }
        let summed = traffic::aggregate(&self.shared, &self.shared.replica()?, request);
        Ok(Response::new(Box::pin(summed)))
    }

    async fn get_traffic_history(
        &self,
        request: Request<v1::TrafficHistoryRequest>,
    ) -> RpcResult<v1::TrafficHistoryReply> {
        if forward::is_forwarded(&request) {
            return Ok(Response::new(traffic::local_history(&self.shared, &request)));
        }
        Ok(Response::new(traffic::history(&self.shared, request).await?))
    }

    async fn put_balancer(
        &self,
        request: Request<v1::PutBalancerRequest>,
    ) -> RpcResult<v1::PutBalancerReply> {
        let (caller, request) = on_leader!(self, request, client, put_balancer);
        let balancer = request.balancer.ok_or_else(|| Status::invalid_argument("missing balancer"))?;
        let (name, balancer) = balancer::convert::balancer(&caller.fleet(), balancer)
            .map_err(|err| ApiError::InvalidBalancer(err.0))?;
        let fleet = caller.fleet();
        if fleet.balancers.get(&name).is_none_or(|current| **current != balancer) {
            // An export fails in the same way with and without `--register`.
            let is_export = matches!(balancer.kind, flotilla_raft_store::BalancerKind::Exported(_));
            let refusal = if is_export { ApiError::UnsafeBalancer } else { ApiError::InvalidBalancer };
            validate::check(&fleet, &balancer).map_err(refusal)?;
            balancer.apps.iter().try_for_each(|app| find_app(&fleet, app).map(drop))?;
        }
        let change = Change::PutBalancer { name, balancer, replace: request.replace };
        match caller.propose(request_id(request.request), change).await? {
            Ok(_) => Ok(Response::new(v1::PutBalancerReply {})),
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn remove_balancer(
        &self,
        request: Request<v1::RemoveBalancerRequest>,
    ) -> RpcResult<v1::RemoveBalancerReply> {
        let (caller, request) = on_leader!(self, request, client, remove_balancer);
        let change = Change::RemoveBalancer { name: request.name };
        match caller.propose(request_id(request.request), change).await? {
            Ok(_) => Ok(Response::new(v1::RemoveBalancerReply {})),
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn tell_event(&self, request: Request<v1::TellEventRequest>) -> RpcResult<v1::TellEventReply> {
        let (caller, request) = on_leader!(self, request, client, tell_event);
        let v1::TellEventRequest { request, source, message } = request;
        let is_name = |text: &str| !text.is_empty() && text.len() <= 63 && !text.contains(char::is_control);
        if !is_name(&source) || message.is_empty() {
            return Err(Status::invalid_argument(
                "an event needs a message and a source of 1 to 63 bytes without control characters",
            ));
        }
        // An event is one line.
        let message =
            message.split(char::is_control).filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ");
        let team = caller.visibility().team().map(str::to_owned);
        let source = team.as_ref().map(|team| format!("team {team}/{source}")).unwrap_or(source);
        match caller.propose(request_id(request), Change::RecordSyncEvent { team, source, message }).await? {
            Ok(_) => Ok(Response::new(v1::TellEventReply {})),
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn list_balancers(
        &self,
        request: Request<v1::ListBalancersRequest>,
    ) -> RpcResult<v1::ListBalancersReply> {
        let (caller, _) = on_leader_or_here!(self, request, list_balancers);
        forward::check_whole_state(&caller)?;
        let fleet = caller.fleet();
        let balancers = fleet.balancers.iter().map(|(name, balancer)| {
            let status = caller.control.balancers.statuses.get(name).unwrap_or_default();
            balancer::convert::balancer_status_to_pb(&fleet, name, balancer, &status)
        });
        let inactive = fleet.deferred_balancers.iter().filter(|(_, deferred)| deferred.is_inactive());
        let inactive =
            inactive.map(|(name, deferred)| balancer::convert::inactive_status_to_pb(name, deferred));
        Ok(Response::new(v1::ListBalancersReply { balancers: balancers.chain(inactive).collect() }))
    }

    type ExportStream = Pin<Box<dyn Stream<Item = Result<v1::ExportReply, Status>> + Send>>;

    async fn export(
        &self,
        request: Request<v1::ExportRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        let replica = self.shared.replica()?;
        if let Leader::Other(channel) = forward::leader_for_stream(&replica, &request)? {
            let stream =
                forward::until_leader_changes(&replica, client(channel).export(forward::mark(request)))
                    .await?
                    .into_inner();
            return Ok(Response::new(Box::pin(forward::relay(replica, stream))));
        }
        let exports = ExportWatch::new(&*self.shared.control_plane()?, request.into_inner())?;
        Ok(Response::new(Box::pin(futures_util::stream::unfold(Some(exports), ExportWatch::next))))
    }

    async fn scale_app(&self, request: Request<v1::ScaleAppRequest>) -> RpcResult<v1::AppChanged> {
        let (caller, request) = on_leader!(self, request, client, scale_app);
        let app = app_name(&request.app)?;
        caller.check_app(&app)?;
        if find_app(&caller.fleet(), &app)?.spec.has_path_prefix()
            && request.replicas.is_some_and(|count| count > 0)
        {
            return Err(ApiError::PrefixAppScaled(app).into());
        }
        let replicas = request.replicas.map(|count| match count {
            0 => Replicas::All,
            count => Replicas::Count(count),
        });
        let (before, change) =
            (caller.fleet(), Change::ScaleApp { app, replicas, if_version: request.if_version });
        match caller.propose(request_id(request.request), change).await? {
            Ok(Reply::Apps { apps }) => match apps.first() {
                Some(changed) => Ok(apply::with_warnings(
                    &caller,
                    &before,
                    &changed.app,
                    convert::app_changed_to_pb(changed),
                )),
                None => Err(Status::internal("unexpected state machine reply when scaling an app")),
            },
            Ok(Reply::Done | Reply::Member { .. }) => {
                Err(Status::internal("unexpected state machine reply when scaling an app"))
            }
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn set_target(&self, request: Request<v1::SetTargetRequest>) -> RpcResult<v1::AppChanged> {
        let (caller, request) = on_leader!(self, request, client, set_target);
        let app = app_name(&request.app)?;
        caller.check_app(&app)?;
        let _turn = targets::take_turn(&caller.control).await;
        let fleet = caller.fleet();
        let current = find_app(&fleet, &app)?;
        let change = targets::overrides::prepare_change(
            &fleet,
            &current,
            &request,
            caller.control.reports.observed_if_leader().as_ref(),
        )?;
        match caller.propose(request_id(request.request), change).await? {
            Ok(Reply::Apps { apps }) => match apps.first() {
                Some(changed) => Ok(Response::new(convert::app_changed_to_pb(changed))),
                None => Err(Status::internal("unexpected state machine reply when updating a target")),
            },
            Ok(Reply::Done | Reply::Member { .. }) => {
                Err(Status::internal("unexpected state machine reply when updating a target"))
            }
            Err(rejection) => Err(rejected(&rejection)),
        }
    }

    async fn list_targets(
        &self,
        request: Request<v1::ListTargetsRequest>,
    ) -> RpcResult<v1::ListTargetsReply> {
        let (caller, request) = on_leader_or_here!(self, request, list_targets);
        forward::check_whole_state(&caller)?;
        let (fleet, visibility) = (caller.fleet(), caller.visibility());
        if !request.app.is_empty() {
            find_visible_app(&fleet, &visibility, &app_name(&request.app)?)?;
        }
        let observed = current_reports(&caller.control);
        let filter = |mut targets: Vec<v1::Target>| {
            targets.retain(|target| visibility.shows_app(&fleet, &target.app));
            targets.retain(|target| !request.troubled || convert::is_degraded(target));
            targets
        };
        Ok(Response::new(v1::ListTargetsReply {
            targets: filter(convert::targets_to_pb(&fleet, &request.app, observed.as_ref())),
            targets_by_version: filter(convert::targets_by_version_to_pb(
                &fleet,
                &request.app,
                observed.as_ref(),
            )),
            now_ms: fleet.wall_time(caller.now()).0,
            unreported: observed.is_none(),
        }))
    }

    async fn set_node(&self, request: Request<v1::SetNodeRequest>) -> RpcResult<v1::Node> {
        let (caller, request) = on_leader!(self, request, client, set_node);
        let describe =
            |node: NodeId| convert::nodes_to_pb(&caller.control).into_iter().find(|one| one.id == node.0);
        if request.action() == v1::set_node_request::Action::Lead {
            let leader = nodes::transfer_leadership(&caller, &request.node).await?;
            caller.changed.record(leader != caller.me());
            let leader = describe(leader).unwrap_or_default();
            self.shared.audit(caller.principal.as_ref(), format!("make node {} the leader", leader.name));
            return Ok(Response::new(leader));
        }
        let (node, change) = nodes::change(&caller.fleet(), &request)?;
        if matches!(change, Change::DrainNode { leaves: true, .. }) {
            if !request.force {
                super::bundles::require_copied(&self.shared, &caller, node).await?;
            }
            admission::allow_rejoin(&caller, caller.principal.as_ref(), node).await?;
        }
        let before = describe(node).unwrap_or_default();
        let is_empty =
            before.drain.as_ref().is_some_and(|drain| drain.phase() == DrainPhase::Empty && !drain.leaves);
        if is_empty && matches!(change, Change::DrainNode { leaves: false, .. }) {
            caller.changed.record(false);
            return Ok(Response::new(before));
        }
        let force = if request.force { " by force" } else { "" };
        let verb = format!("{:?}", request.action()).to_lowercase();
        caller
            .named(format!("{verb} node {}{force}", before.name))
            .propose(request_id(request.request), change)
            .await?
            .map_err(|rejection| rejected(&rejection))?;
        // A forced removal may be complete already.
        let drain = Some(v1::Drain {
            phase: DrainPhase::Cut.into(),
            over: true,
            leaves: true,
            ..v1::Drain::default()
        });
        Ok(Response::new(describe(node).unwrap_or(v1::Node { drain, ..before })))
    }

    async fn set_ports(&self, request: Request<v1::SetPortsRequest>) -> RpcResult<v1::SetPortsReply> {
        let (caller, request) = on_leader!(self, request, client, set_ports);
        super::ports::set(&caller, request).await.map(Response::new)
    }

    async fn rebalance(&self, request: Request<v1::RebalanceRequest>) -> RpcResult<v1::RebalanceReply> {
        let (caller, _) = on_leader!(self, request, client, rebalance);
        super::rebalance::begin(&caller).await.map(Response::new)
    }

    async fn list_nodes(&self, request: Request<v1::ListNodesRequest>) -> RpcResult<v1::ListNodesReply> {
        let (caller, _) = on_leader_or_here!(self, request, list_nodes);
        forward::check_joined(&caller)?;
        let mut nodes = convert::nodes_to_pb(&caller.control);
        caller.visibility().filter_nodes(&caller.fleet(), &mut nodes);
        Ok(Response::new(v1::ListNodesReply { nodes }))
    }

    type SurveyStream = Pin<Box<dyn Stream<Item = Result<v1::NodeSurvey, Status>> + Send>>;

    async fn survey(
        &self,
        request: Request<v1::SurveyRequest>,
    ) -> Result<Response<Self::SurveyStream>, Status> {
        if forward::is_forwarded(&request) || request.get_ref().only_here {
            return Ok(Response::new(Box::pin(fan_out::query_local::<v1::NodeSurvey>(
                &self.shared,
                &request,
            ))));
        }
        let node = request.get_ref().node.clone();
        Ok(Response::new(Box::pin(fan_out::query_all::<v1::NodeSurvey>(&self.shared, &request, &node)?)))
    }

    type DumpStream = Pin<Box<dyn Stream<Item = Result<v1::NodeDump, Status>> + Send>>;

    async fn dump(&self, request: Request<v1::DumpRequest>) -> Result<Response<Self::DumpStream>, Status> {
        if forward::is_forwarded(&request) {
            return Ok(Response::new(Box::pin(fan_out::query_local::<v1::NodeDump>(&self.shared, &request))));
        }
        Ok(Response::new(Box::pin(fan_out::query_all::<v1::NodeDump>(&self.shared, &request, "")?)))
    }

    async fn cluster_status(
        &self,
        request: Request<v1::ClusterStatusRequest>,
    ) -> RpcResult<v1::ClusterStatusReply> {
        if request.get_ref().confirm_leader {
            let (caller, _) = on_leader!(self, request, client, cluster_status);
            let reply = v1::ClusterStatusReply { leader: caller.me().0, ..v1::ClusterStatusReply::default() };
            return caller
                .confirm_leadership()
                .await
                .then(|| Response::new(reply))
                .ok_or(ApiError::NoLeader.into());
        }
        let (caller, _) = on_leader_or_here!(self, request, cluster_status);
        // This visits every app on every node, which must not delay heartbeats.
        let control = caller.control.clone();
        let mut status = spawn_blocking(move || Ok(convert::status_to_pb(&control))).await?;
        caller.visibility().filter_status(&caller.fleet(), &mut status);
        Ok(Response::new(status))
    }
}

pub(super) fn app_name(name: &str) -> Result<AppName, Status> {
    AppName::parse(name).map_err(|err| ApiError::InvalidSpec(err.to_string()).into())
}

pub(super) fn find_app(fleet: &Fleet, app: &AppName) -> Result<Arc<flotilla_raft_store::App>, Status> {
    fleet.apps.get(app).cloned().ok_or_else(|| rejected(&Rejection::NoSuchApp { app: app.clone() }))
}

/// Looks up an app in the cluster state with [`find_app`]. An app that the API caller is not allowed to see is reported
/// as not found.
pub(super) fn find_visible_app(
    fleet: &Fleet,
    visibility: &Visibility,
    app: &AppName,
) -> Result<Arc<flotilla_raft_store::App>, Status> {
    match visibility.shows_app(fleet, app.as_str()) {
        true => find_app(fleet, app),
        false => Err(rejected(&Rejection::NoSuchApp { app: app.clone() })),
    }
}

/// Returns all rollouts of `app`; if that is empty, the newest and the unfinished ones of every app. The newest of an app
/// comes first.
fn listed_rollouts(fleet: &Fleet, app: &str) -> Vec<(AppName, GenerationId)> {
    if app.is_empty() {
        let newest: BTreeMap<_, _> = fleet.rollouts.keys().cloned().collect();
        let of_app = |(app, newest): (AppName, GenerationId)| {
            let candidate = fleet.candidate(&app).map(|(id, _)| id).filter(|id| *id != newest);
            std::iter::once(newest).chain(candidate).map(move |id| (app.clone(), id))
        };
        return newest.into_iter().flat_map(of_app).collect();
    }
    fleet.rollouts.keys().rev().filter(|(name, _)| name.as_str() == app).cloned().collect()
}
