//! A fake node that sends scripted responses over real gRPC, on its own port.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    pin::Pin,
    process::{Output, Stdio},
    sync::{Arc, Mutex},
};

use flotilla_api::v1::{fleet_server::FleetServer, upgrades_server::UpgradesServer, *};
use tokio::{net::TcpListener, process::Command, task::JoinSet};
use tokio_stream::{Stream, StreamExt as _, wrappers::TcpListenerStream};
use tonic::{Code, Request, Response, Status, metadata::MetadataMap};

type ResponseQueue<T> = Mutex<VecDeque<Result<T, Status>>>;
type Reply<T> = Result<Response<T>, Status>;

/// The scripted responses of a fake node, and the requests that it has recorded. An RPC with no scripted response left
/// fails with `Unimplemented`, which no test expects.
#[derive(Default)]
pub(crate) struct Script {
    pub(crate) apply: ResponseQueue<ApplyAppsReply>,
    /// Whether an apply without a scripted response hangs instead of failing.
    pub(crate) apply_hangs: bool,
    pub(crate) plan: ResponseQueue<PlanAppsReply>,
    pub(crate) list: ResponseQueue<ListAppsReply>,
    pub(crate) describe: ResponseQueue<AppDescription>,
    pub(crate) status: ResponseQueue<ClusterStatusReply>,
    /// The scripted messages that the fake node streams in response to each gRPC request to watch a rollout. The stream
    /// stays open after its last message.
    pub(crate) watches: Mutex<VecDeque<Vec<Result<Rollout, Status>>>>,
    /// The scripted messages that the fake node streams for each event watch request. The stream ends after its last
    /// message.
    pub(crate) events: Mutex<VecDeque<Vec<Result<EventsReply, Status>>>>,
    /// The `WatchEvents` requests that the fake node has received.
    pub(crate) event_requests: Mutex<Vec<WatchEventsRequest>>,
    pub(crate) delete: ResponseQueue<AppChanged>,
    /// The app specs of each apply request that the fake node has received.
    pub(crate) applied: Mutex<Vec<Vec<String>>>,
    /// The messages of the cluster events that clients have sent to the fake node with the `TellEvent` RPC.
    pub(crate) recorded_events: Mutex<Vec<String>>,
    /// The request ids of all write requests that the fake node has received.
    pub(crate) writes: Mutex<Vec<RequestId>>,
}

pub(crate) struct FakeFleet {
    pub(crate) address: SocketAddr,
    pub(crate) script: Arc<Script>,
    _serving: JoinSet<()>,
}

impl FakeFleet {
    pub(crate) async fn start(script: Script) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let script = Arc::new(script);
        let server = tonic::transport::Server::builder()
            .add_service(FleetServer::new(Service(script.clone())))
            .add_service(UpgradesServer::new(Service(script.clone())))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let mut serving = JoinSet::new();
        serving.spawn(async { server.await.unwrap() });
        Self { address, script, _serving: serving }
    }
}

/// Returns a `flotilla` CLI command that connects to the given fake nodes.
pub(crate) fn flotilla(fleets: &[&FakeFleet], args: &[&str]) -> Command {
    let addresses: Vec<String> = fleets.iter().map(|fleet| fleet.address.to_string()).collect();
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    command.args(args).env("FLOTILLA_ADDR", addresses.join(",")).stdin(Stdio::null());
    // The contexts of the user who runs the tests must not be used.
    command.env_remove("HOME").env_remove("XDG_CONFIG_HOME");
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

pub(crate) struct RunOutput {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl From<Output> for RunOutput {
    fn from(output: Output) -> Self {
        flotilla_panics::check_output(&String::from_utf8_lossy(&output.stderr));
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

pub(crate) async fn run(fleets: &[&FakeFleet], args: &[&str]) -> RunOutput {
    flotilla(fleets, args).output().await.unwrap().into()
}

pub(crate) fn queue<T>(responses: impl IntoIterator<Item = T>) -> Mutex<VecDeque<T>> {
    Mutex::new(responses.into_iter().collect())
}

/// Builds a gRPC error status as a real node would, with a Flotilla error code and a hint in its metadata.
pub(crate) fn api_error(code: Code, flotilla_code: &'static str, message: &str) -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert("flotilla-code", flotilla_code.parse().unwrap());
    metadata.insert("flotilla-help", "what to do%3F".parse().unwrap());
    Status::with_metadata(code, message, metadata)
}

fn next_response<T>(responses: &ResponseQueue<T>) -> Reply<T> {
    let response = responses.lock().unwrap().pop_front();
    response
        .unwrap_or_else(|| Err(Status::unimplemented("the test did not expect this call")))
        .map(Response::new)
}

struct Service(Arc<Script>);

impl Service {
    fn record_write(&self, request: Option<RequestId>) {
        self.0.writes.lock().unwrap().push(request.expect("every write has a request id"));
    }
}

#[tonic::async_trait]
impl upgrades_server::Upgrades for Service {
    async fn get_format(&self, _: Request<GetFormatRequest>) -> Reply<Format> {
        Ok(Response::new(Format::default()))
    }

    async fn finalize(&self, _: Request<FinalizeRequest>) -> Reply<Format> {
        Err(Status::unimplemented("not scripted"))
    }
}

#[tonic::async_trait]
impl fleet_server::Fleet for Service {
    async fn apply_apps(&self, request: Request<ApplyAppsRequest>) -> Reply<ApplyAppsReply> {
        let request = request.into_inner();
        let specs = request.apps.into_iter().map(|app| String::from_utf8(app.spec).unwrap());
        self.0.applied.lock().unwrap().push(specs.collect());
        self.record_write(request.request);
        if self.0.apply_hangs && self.0.apply.lock().unwrap().is_empty() {
            return std::future::pending().await;
        }
        next_response(&self.0.apply)
    }

    /// Makes the fake node respond to every WebAssembly module upload as if the module were already stored.
    async fn put_module(&self, _: Request<PutModuleRequest>) -> Reply<PutModuleReply> {
        Ok(Response::new(PutModuleReply { stored: 0, complete: true }))
    }

    async fn plan_apps(&self, _: Request<PlanAppsRequest>) -> Reply<PlanAppsReply> {
        next_response(&self.0.plan)
    }

    async fn delete_app(&self, request: Request<DeleteAppRequest>) -> Reply<AppChanged> {
        self.record_write(request.into_inner().request);
        next_response(&self.0.delete)
    }

    async fn rollback_app(&self, request: Request<RollbackAppRequest>) -> Reply<AppChanged> {
        self.record_write(request.into_inner().request);
        Err(Status::unimplemented(""))
    }

    async fn list_apps(&self, _: Request<ListAppsRequest>) -> Reply<ListAppsReply> {
        next_response(&self.0.list)
    }

    async fn describe_app(&self, _: Request<DescribeAppRequest>) -> Reply<AppDescription> {
        next_response(&self.0.describe)
    }

    async fn set_ports(&self, _: Request<SetPortsRequest>) -> Reply<SetPortsReply> {
        Err(Status::unimplemented(""))
    }

    async fn rebalance(&self, _: Request<RebalanceRequest>) -> Reply<RebalanceReply> {
        Err(Status::unimplemented(""))
    }

    async fn list_ports(&self, _: Request<ListPortsRequest>) -> Reply<ListPortsReply> {
        Err(Status::unimplemented(""))
    }

    async fn steer_rollout(&self, _: Request<SteerRolloutRequest>) -> Reply<Rollout> {
        Err(Status::unimplemented(""))
    }

    async fn list_rollouts(&self, _: Request<ListRolloutsRequest>) -> Reply<ListRolloutsReply> {
        Err(Status::unimplemented(""))
    }

    type WatchRolloutStream = Pin<Box<dyn Stream<Item = Result<Rollout, Status>> + Send>>;

    async fn watch_rollout(&self, _: Request<WatchRolloutRequest>) -> Reply<Self::WatchRolloutStream> {
        let messages = self.0.watches.lock().unwrap().pop_front();
        let messages = messages.ok_or_else(|| Status::unavailable("no more watches"))?;
        let stays_open = tokio_stream::pending();
        Ok(Response::new(Box::pin(tokio_stream::iter(messages).chain(stays_open))))
    }

    type WatchEventsStream = Pin<Box<dyn Stream<Item = Result<EventsReply, Status>> + Send>>;

    async fn watch_events(&self, request: Request<WatchEventsRequest>) -> Reply<Self::WatchEventsStream> {
        self.0.event_requests.lock().unwrap().push(request.into_inner());
        let messages = self.0.events.lock().unwrap().pop_front();
        let messages = messages.ok_or_else(|| Status::unavailable("no more events"))?;
        Ok(Response::new(Box::pin(tokio_stream::iter(messages))))
    }

    type WatchLogsStream = Pin<Box<dyn Stream<Item = Result<LogsReply, Status>> + Send>>;

    async fn watch_logs(&self, _: Request<WatchLogsRequest>) -> Reply<Self::WatchLogsStream> {
        Err(Status::unimplemented("watch_logs"))
    }

    type WatchTrafficStream = Pin<Box<dyn Stream<Item = Result<TrafficReply, Status>> + Send>>;

    async fn watch_traffic(&self, _: Request<WatchTrafficRequest>) -> Reply<Self::WatchTrafficStream> {
        Err(Status::unimplemented("watch_traffic"))
    }

    async fn get_traffic_history(&self, _: Request<TrafficHistoryRequest>) -> Reply<TrafficHistoryReply> {
        Err(Status::unimplemented("get_traffic_history"))
    }

    async fn scale_app(&self, _: Request<ScaleAppRequest>) -> Reply<AppChanged> {
        Err(Status::unimplemented("scale_app"))
    }

    async fn set_target(&self, _: Request<SetTargetRequest>) -> Reply<AppChanged> {
        Err(Status::unimplemented("set_target"))
    }

    async fn list_targets(&self, _: Request<ListTargetsRequest>) -> Reply<ListTargetsReply> {
        Err(Status::unimplemented("list_targets"))
    }

    type SurveyStream = Pin<Box<dyn Stream<Item = Result<NodeSurvey, Status>> + Send>>;

    async fn survey(&self, _: Request<SurveyRequest>) -> Reply<Self::SurveyStream> {
        Err(Status::unimplemented("survey"))
    }

    type DumpStream = Pin<Box<dyn Stream<Item = Result<NodeDump, Status>> + Send>>;

    async fn dump(&self, _: Request<DumpRequest>) -> Reply<Self::DumpStream> {
        Err(Status::unimplemented("dump"))
    }

    async fn set_node(&self, _: Request<SetNodeRequest>) -> Reply<Node> {
        Err(Status::unimplemented("set_node"))
    }

    async fn list_nodes(&self, _: Request<ListNodesRequest>) -> Reply<ListNodesReply> {
        Ok(Response::new(ListNodesReply::default()))
    }

    async fn cluster_status(&self, _: Request<ClusterStatusRequest>) -> Reply<ClusterStatusReply> {
        next_response(&self.0.status)
    }

    async fn put_balancer(&self, request: Request<PutBalancerRequest>) -> Reply<PutBalancerReply> {
        self.record_write(request.into_inner().request);
        Err(Status::unimplemented(""))
    }

    async fn remove_balancer(&self, request: Request<RemoveBalancerRequest>) -> Reply<RemoveBalancerReply> {
        self.record_write(request.into_inner().request);
        Err(Status::unimplemented(""))
    }

    async fn tell_event(&self, request: Request<TellEventRequest>) -> Reply<TellEventReply> {
        let request = request.into_inner();
        self.0.recorded_events.lock().unwrap().push(request.message);
        self.record_write(request.request);
        Ok(Response::new(TellEventReply {}))
    }

    async fn list_balancers(&self, _: Request<ListBalancersRequest>) -> Reply<ListBalancersReply> {
        Err(Status::unimplemented(""))
    }

    type ExportStream = Pin<Box<dyn Stream<Item = Result<ExportReply, Status>> + Send>>;

    async fn export(&self, _: Request<ExportRequest>) -> Reply<Self::ExportStream> {
        Err(Status::unimplemented(""))
    }
}
