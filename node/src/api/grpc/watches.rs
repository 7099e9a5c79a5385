//! gRPC response streams that stay open while the client watches for changes: load balancer configuration exports,
//! cluster events and rollout progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_api::v1;
use flotilla_raft_store::{Fleet, GenerationId, Rejection, Timestamp};
use flotilla_spec::AppName;
use futures_util::Stream;
use tokio::sync::watch;
use tonic::Status;

use super::fleet::{app_name, find_app, find_visible_app};
use crate::{
    api::{context::ControlPlane, convert, fleet_health::current_waits},
    balancer::{
        clients::{Transports, check_export},
        desired::{Endpoint, EndpointState, Services},
        export::{self, Export, Program},
        groups::Selection,
    },
    coordinator::plan::WaitStatus,
    error::{ApiError, rejected},
    raft::replica::Replica,
    security::teams::Visibility,
};

/// How often a streaming API response is refreshed even if nothing has changed, because its status text contains
/// elapsed waiting times.
const WATCH_REFRESH: Duration = Duration::from_secs(1);
/// Minimum time between two checks of a rollout status while it is streamed to an API client. Without it,
/// progress in any other app's rollout would trigger a check immediately.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two checks of a streamed rollout status, for each node of each rollout that is being watched. This
/// limits all watches together to a few percent of the leader's CPU, however large the cluster is.
const POLL_INTERVAL_PER_STEP: Duration = Duration::from_micros(200);

/// Streams the configuration for an external load balancer, once or after every change.
pub(super) struct ExportWatch {
    replica: Arc<Replica>,
    services: watch::Receiver<Arc<Services>>,
    apps: BTreeSet<AppName>,
    labels: BTreeMap<String, String>,
    request: v1::ExportRequest,
    last: Option<Export>,
}

impl ExportWatch {
    pub(super) fn new(control: &ControlPlane, request: v1::ExportRequest) -> Result<Self, Status> {
        let replica = control.replica.clone();
        let apps = request.apps.iter().map(|app| app_name(app)).collect::<Result<BTreeSet<_>, _>>()?;
        for app in &apps {
            find_app(&replica.fleet(), app)?;
        }
        let (services, labels) =
            (control.balancers.subscribe_to_services(), request.labels.clone().into_iter().collect());
        Ok(Self { replica, services, apps, labels, request, last: None })
    }

    pub(super) async fn next(this: Option<Self>) -> Option<(Result<v1::ExportReply, Status>, Option<Self>)> {
        let mut this = this?;
        loop {
            if !this.replica.is_leading() {
                return Some((Err(ApiError::NoLeader.into()), None));
            }
            let services = this.services.borrow_and_update().clone();
            // Index 0 means that this leader has not computed the services yet. One that is being cut off would mark the
            // healthy majority as down.
            if services.index > 0
                && this.replica.has_quorum_within(this.replica.liveness.timeout)
                && let Some(export) = this.export(&services)
                && this.last.as_ref() != Some(&export)
            {
                if let Err(reason) = this.check() {
                    return Some((Err(ApiError::UnsafeBalancer(reason).into()), None));
                }
                let (text, notes) = (export.text.clone(), export.notes.clone());
                this.last = Some(export);
                let reply = v1::ExportReply { text, index: services.index, notes };
                let again = this.request.watch;
                return Some((Ok(reply), again.then_some(this)));
            }
            // Cancel-safe: a watch channel keeps its changed flag. If it is closed, the node is shutting down anyway.
            tokio::select! {
                _ = this.services.changed() => {}
                () = tokio::time::sleep(WATCH_REFRESH) => {}
            }
        }
    }

    /// Fails if a load balancer with this export would send clients to nodes without their app, or hide their addresses.
    fn check(&self) -> Result<(), String> {
        use v1::export_request::Format;
        let transports = match self.request.format() {
            Format::Haproxy => Transports::Tcp,
            Format::Nginx | Format::Envoy => Transports::TcpAndUdp,
            Format::Unspecified | Format::Json | Format::PrometheusSd => return Ok(()),
        };
        let fleet = self.replica.fleet();
        self.selection().check(&fleet)?;
        if self.request.hide_clients { Ok(()) } else { check_export(&fleet, self.selection(), transports) }
    }

    fn selection(&self) -> Selection<'_> {
        Selection { apps: &self.apps, labels: &self.labels }
    }

    /// Renders the configuration for an external load balancer. Returns `None` until this leader has received a status
    /// report from every node.
    fn export(&self, services: &Services) -> Option<Export> {
        use v1::export_request::Format;
        let fleet = self.replica.fleet();
        let selected = services.select(&fleet, self.selection());
        let unknown = |endpoint: &Endpoint| endpoint.state == EndpointState::Unknown;
        if selected.iter().flat_map(|service| &service.endpoints).any(unknown) {
            return None;
        }
        let render = |program| match self.request.servers_only {
            true => export::servers_only(program, &selected),
            false => export::complete(program, &fleet, self.selection(), &selected),
        };
        Some(match self.request.format() {
            Format::Haproxy => render(Program::Haproxy),
            Format::Nginx => render(Program::Nginx),
            Format::Envoy => render(Program::Envoy),
            Format::Unspecified | Format::Json => {
                Export { text: export::service_list(&selected, services.index), notes: Vec::new() }
            }
            Format::PrometheusSd => export::prometheus_sd(&fleet),
        })
    }
}

/// Streams past cluster events and, if the request sets `follow`, new ones as they occur.
pub(super) struct EventWatch {
    fleet: watch::Receiver<Arc<Fleet>>,
    query: convert::EventQuery,
    follow: bool,
    is_first: bool,
}

impl EventWatch {
    pub(super) fn new(
        replica: &Replica,
        visibility: Visibility,
        request: v1::WatchEventsRequest,
    ) -> Result<Self, Status> {
        let app = (!request.app.is_empty()).then(|| app_name(&request.app)).transpose()?;
        let fleet = replica.fleet();
        if let Some(app) = &app
            && (visibility.team().is_some()
                || !fleet.events.iter().any(|event| event.app.as_ref() == Some(app)))
        {
            find_visible_app(&fleet, &visibility, app)?;
        }
        // Use the clock that timestamps the events, not this machine's clock.
        let now = fleet.wall_time(replica.now());
        let since = request.since_ms.map_or(Timestamp(0), |ms| Timestamp(now.0.saturating_sub(ms)));
        let query = convert::EventQuery { app, after: request.after, since, visibility };
        Ok(Self { fleet: replica.fleet.clone(), query, follow: request.follow, is_first: true })
    }

    pub(super) async fn next(this: Option<Self>) -> Option<(Result<v1::EventsReply, Status>, Option<Self>)> {
        let mut this = this?;
        loop {
            let fleet = this.fleet.borrow_and_update().clone();
            let reply = convert::events_to_pb(&fleet, &this.query);
            this.query.after = this.query.after.max(fleet.index);
            if std::mem::take(&mut this.is_first) || !reply.events.is_empty() {
                let again = this.follow;
                return Some((Ok(reply), again.then_some(this)));
            }
            // The channel closes when the node shuts down.
            this.fleet.changed().await.ok()?;
        }
    }
}

/// Streams the status of a rollout after every change, until it has finished or this node is no longer the leader.
pub(super) fn rollout(
    control: Arc<ControlPlane>,
    app: AppName,
    generation: GenerationId,
) -> impl Stream<Item = Result<v1::Rollout, Status>> + Send {
    let watch = RolloutWatch {
        fleet: control.replica.fleet.clone(),
        reports: control.reports.changes(),
        waiting: control.coordinator.waiting.subscribe(),
        control,
        app,
        generation,
        last: None,
    };
    futures_util::stream::unfold(Some(watch), RolloutWatch::next)
}

struct RolloutWatch {
    control: Arc<ControlPlane>,
    fleet: watch::Receiver<Arc<Fleet>>,
    reports: watch::Receiver<()>,
    waiting: watch::Receiver<Arc<Vec<WaitStatus>>>,
    app: AppName,
    generation: GenerationId,
    last: Option<v1::Rollout>,
}

impl RolloutWatch {
    async fn next(this: Option<Self>) -> Option<(Result<v1::Rollout, Status>, Option<Self>)> {
        let mut this = this?;
        loop {
            this.wait_for_change().await;
            let control = &this.control;
            if !control.replica.is_leading() {
                return Some((Err(ApiError::NoLeader.into()), None));
            }
            this.reports.mark_unchanged();
            this.waiting.mark_unchanged();
            let (fleet, waits) = (this.fleet.borrow_and_update().clone(), current_waits(control));
            let waits = waits.as_deref().map(Vec::as_slice);
            let Some(current) =
                convert::rollout_to_pb(&fleet, &this.app, this.generation, &control.reports, waits)
            else {
                return Some((Err(rejected(&Rejection::NoSuchApp { app: this.app })), None));
            };
            if this.last.as_ref() != Some(&current) {
                this.last = Some(current.clone());
                let again = !current.finished;
                return Some((Ok(current), again.then_some(this)));
            }
        }
    }

    /// Waits until the status may differ from the one that was last sent.
    async fn wait_for_change(&mut self) {
        let Some(last) = &self.last else { return };
        let steps = self.control.coordinator.waiting.receiver_count() * last.steps.len();
        let pause = POLL_INTERVAL_PER_STEP * u32::try_from(steps).unwrap_or(u32::MAX);
        tokio::time::sleep(pause.clamp(MIN_POLL_INTERVAL, WATCH_REFRESH)).await;
        // Cancel-safe: a watch channel keeps its changed flag. If it is closed, the node is shutting down anyway.
        tokio::select! {
            _ = self.fleet.changed() => {}
            _ = self.reports.changed() => {}
            _ = self.waiting.changed() => {}
            () = tokio::time::sleep(WATCH_REFRESH) => {}
        }
    }
}
