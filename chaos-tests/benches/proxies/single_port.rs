//! A proxy with one HTTP port and one worker, for experiments that need custom settings.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::proxy::{RunningProxy, free_port, haproxy_servers, haproxy_with, nginx_with, program};

/// The working directory, listening port and upstream targets of a benchmarked proxy.
#[derive(Clone, Copy)]
pub(crate) struct SinglePortSetup<'a> {
    pub(crate) directory: &'a Path,
    pub(crate) port: u16,
    targets: &'a [SocketAddr],
}

impl SinglePortSetup<'_> {
    /// Starts the benchmarked proxy pinned to CPU 0, and waits until it listens.
    pub(crate) fn serve(
        targets: &[SocketAddr],
        proxy: impl FnOnce(&SinglePortSetup<'_>) -> Command,
    ) -> RunningProxy {
        let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
        let command = proxy(&SinglePortSetup { directory: directory.path(), port, targets });
        let mut running = RunningProxy::launch(&command, directory, Some("0"));
        running.ports.http = port;
        let start = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(start.elapsed() < Duration::from_secs(20), "{command:?} is not listening");
            std::thread::sleep(Duration::from_millis(10));
        }
        running
    }

    /// Configures Flotilla with a single app for a benchmark. `more` is extra text that is appended to the app's spec.
    pub(crate) fn flotilla(&self, more: &str) -> Command {
        let SinglePortSetup { directory, port, targets } = *self;
        let targets: Vec<_> = targets.iter().map(SocketAddr::to_string).collect();
        let spec = format!(
            "[[app]]\nname = \"web\"\ntargets = {targets:?}\nlisten = [\"http:127.0.0.1:{port}\"]\n{more}"
        );
        let file = directory.join("apps.toml");
        fs::write(&file, spec).unwrap();
        let mut command = Command::new(program());
        command.args(["-q", "proxy", "--max-connections-per-source", "0", "--workers", "1", "-f"]).arg(file);
        command
    }

    /// Returns the command that runs nginx for a benchmark. `listen` holds the options of nginx's `listen` directive,
    /// and `location` the body of its `location /` block. The upstream is named `app`.
    pub(crate) fn nginx(&self, listen: &str, location: &str) -> Command {
        self.nginx_with("", listen, location)
    }

    /// Returns the command that runs nginx with one worker on the benchmark port, as [`SinglePortSetup::nginx`] does,
    /// and adds `directives` to the `http` block of its configuration.
    pub(crate) fn nginx_with(&self, directives: &str, listen: &str, location: &str) -> Command {
        let server = format!("listen 127.0.0.1:{} {listen}; location / {{ {location} }}", self.port);
        nginx_with(self.directory, 1, self.targets, [directives, &server], "")
    }

    /// Returns the command that runs Varnish with its default VCL and one thread pool, in front of the benchmark's
    /// first backend.
    pub(crate) fn varnish(&self) -> Command {
        let mut command = Command::new("varnishd");
        command.args(["-F", "-j", "none", "-s", "malloc,256m", "-p", "thread_pools=1", "-n"]);
        command.arg(self.directory).arg("-a").arg(format!("127.0.0.1:{}", self.port));
        command.arg("-b").arg(self.targets[0].to_string());
        command
    }

    /// Configures HAProxy to use `protocol` with both clients and targets.
    pub(crate) fn haproxy(&self, protocol: &str) -> Command {
        let (port, servers) = (self.port, haproxy_servers(self.targets));
        let app = format!(
            "listen app\n bind 127.0.0.1:{port} proto {protocol}\n default-server proto {protocol}\n{servers}"
        );
        haproxy_with(self.directory, 1, &app)
    }

    /// Configures Envoy for a benchmark. The HTTP filter `filter` is inserted before the router filter, and `cluster`
    /// holds extra settings of the upstream cluster.
    pub(crate) fn envoy(&self, filter: Option<Value>, mut cluster: Value) -> Command {
        let SinglePortSetup { directory, port, targets } = *self;
        let socket = |address: SocketAddr| json!({ "socket_address": { "address": address.ip(), "port_value": address.port() } });
        let router = json!({ "name": "router", "typed_config": typed_config("filters.http.router.v3.Router", json!({})) });
        let route = json!({ "match": { "prefix": "/" }, "route": { "cluster": "app", "timeout": "0s" } });
        let http = typed_config(
            "filters.network.http_connection_manager.v3.HttpConnectionManager",
            json!({
                "stat_prefix": "web",
                "route_config": { "virtual_hosts": [{ "name": "all", "domains": ["*"], "routes": [route] }] },
                "http_filters": filter.into_iter().chain([router]).collect::<Vec<_>>(),
            }),
        );
        let listener = json!({
            "name": "web",
            "address": socket(SocketAddr::from(([127, 0, 0, 1], port))),
            "filter_chains": [{ "filters": [{ "name": "http", "typed_config": http }] }],
        });
        let targets = targets.iter().map(|target| json!({ "endpoint": { "address": socket(*target) } }));
        cluster["name"] = "app".into();
        cluster["lb_policy"] = "LEAST_REQUEST".into();
        cluster["load_assignment"] =
            json!({ "cluster_name": "app", "endpoints": [{ "lb_endpoints": targets.collect::<Vec<_>>() }] });
        let file = directory.join("envoy.json");
        let config = json!({ "static_resources": { "listeners": [listener], "clusters": [cluster] } });
        fs::write(&file, config.to_string()).unwrap();
        let mut command = Command::new("envoy");
        command.args(["--concurrency", "1", "--disable-hot-restart", "-l", "error", "-c"]).arg(file);
        command
    }
}

/// Adds the `@type` of an Envoy extension to its configuration.
pub(crate) fn typed_config(kind: &str, mut value: Value) -> Value {
    value["@type"] = format!("type.googleapis.com/envoy.extensions.{kind}").into();
    value
}
