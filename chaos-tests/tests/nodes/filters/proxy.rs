//! Starts Envoy or `flotilla proxy` with the same filters, routes and upstreams.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use flotilla_chaos_tests::process::AddressBlock;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use regex::{Captures, Regex};
use serde_json::{Value, json};

use crate::PROGRAM;

const EXTENSIONS: &str = "type.googleapis.com/envoy.extensions";

/// The names of the test backends, used for both Envoy's upstream clusters and Flotilla's pools. The backend `default`
/// gets requests that match no route; nothing listens at the address of the backend `gone`.
const TARGETS: [&str; 6] = ["default", "second", "auth", "words", "calls", "gone"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProxyKind {
    Envoy,
    Flotilla,
}

/// The addresses and the temporary directory of one test scenario.
pub(crate) struct TestEnv {
    block: AddressBlock,
    directory: tempfile::TempDir,
}

impl TestEnv {
    pub(crate) fn new() -> TestEnv {
        TestEnv { block: AddressBlock::reserve(), directory: tempfile::tempdir().unwrap() }
    }

    /// The address on which the proxy under test listens.
    pub(crate) fn proxy_address(&self) -> SocketAddr {
        (self.block.address(0), 8080).into()
    }

    pub(crate) fn targets(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        TARGETS.iter().enumerate().map(|(index, name)| (*name, (self.block.address(10 + index), 9000).into()))
    }

    /// Replaces the addresses in `text`, which differ from run to run, with fixed placeholders.
    pub(crate) fn normalize_addresses(&self, text: &str) -> String {
        let address = Regex::new(r"127\.\d+\.\d+\.(\d+)(:\d+)?").unwrap();
        let name = |found: &Captures<'_>| match &found[1] {
            "1" if found.get(2).is_some_and(|port| port.as_str() != ":8080") => "CLIENT".to_owned(),
            last => format!("10.0.0.{last}{}", found.get(2).map_or("", |port| port.as_str())),
        };
        address.replace_all(text, name).into_owned()
    }
}

pub(crate) struct Proxy {
    kind: ProxyKind,
    child: Child,
    log: PathBuf,
}

impl Proxy {
    pub(crate) fn start(kind: ProxyKind, env: &TestEnv, modules: &Path, filters: &[(&str, &str)]) -> Proxy {
        let mut command = match kind {
            ProxyKind::Envoy => envoy_command(env, modules, filters),
            ProxyKind::Flotilla => flotilla_command(env, modules, filters),
        };
        let log = env.directory.path().join("log");
        let file = File::create(&log).unwrap();
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        Proxy { kind, child: command.spawn().unwrap(), log }
    }

    /// Returns `Ok` while the proxy under test is running, and its log as the error once it has exited.
    pub(crate) fn check_running(&self) -> Result<(), String> {
        // Signal 0 would succeed for a child that has exited but is not reaped yet, so check for a zombie in `/proc`.
        let state = fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap_or_default();
        match state.contains(") Z ") {
            true => Err(self.log()),
            false => Ok(()),
        }
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Extracts the WebAssembly test filter's messages, which it marks with `says:`, from the proxy's log. Returns one
    /// per line: the log level, then the text.
    pub(crate) fn filter_log(&self) -> String {
        let line = match self.kind {
            ProxyKind::Envoy => Regex::new(r"(?m)^\[[^\]]*\]\[\d+\]\[(\w+)\].*says: (.*)$"),
            ProxyKind::Flotilla => Regex::new(r"(?m)^\S+ +(\w+).*?says: (.*?)(?: app=.*)?$"),
        };
        let log = self.log();
        let line = line.unwrap();
        // Normalize the levels: Envoy has `critical` above `error`, and writes `warning` for `warn`.
        let level = |found: &str| match found.to_lowercase().as_str() {
            "warning" => "warn".to_owned(),
            "critical" => "error".to_owned(),
            level => level.to_owned(),
        };
        let matched =
            line.captures_iter(&log).map(|matched| format!("{} {}\n", level(&matched[1]), &matched[2]));
        matched.collect()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _result = kill(Pid::from_raw(i32::try_from(self.child.id()).unwrap()), Signal::SIGKILL);
        drop(self.child.wait());
        if std::thread::panicking() {
            eprintln!("---- log of {:?}\n{}", self.kind, self.log());
        }
    }
}

/// Returns a unique name for a filter, because two filters may use the same WebAssembly module.
fn filter_name(module: &str, index: usize) -> String {
    format!("{module}-{}", index + 1)
}

fn envoy_command(env: &TestEnv, modules: &Path, filters: &[(&str, &str)]) -> Command {
    let socket = |address: SocketAddr| json!({ "socket_address": { "address": address.ip(), "port_value": address.port() } });
    let typed = |kind: &str, mut value: Value| {
        value["@type"] = format!("{EXTENSIONS}.{kind}").into();
        value
    };
    let cluster = |(name, address): (&str, SocketAddr)| {
        let endpoint = json!({ "endpoint": { "address": socket(address) } });
        let protocol = if name == "calls" { "http2_protocol_options" } else { "http_protocol_options" };
        let options = typed(
            "upstreams.http.v3.HttpProtocolOptions",
            json!({ "explicit_http_config": { protocol: {} } }),
        );
        json!({
            "name": name,
            "connect_timeout": "1s",
            "typed_extension_protocol_options": { "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": options },
            "load_assignment": { "cluster_name": name, "endpoints": [{ "lb_endpoints": [endpoint] }] },
        })
    };
    let route = |prefix: &str, cluster: &str| json!({ "match": { "prefix": prefix }, "route": { "cluster": cluster } });
    let routes = [route("/new/second/", "second"), route("/test.", "calls"), route("/", "default")];
    let filter = |(index, (module, settings)): (usize, &(&str, &str))| {
        let name = filter_name(module, index);
        let config = json!({ "@type": "type.googleapis.com/google.protobuf.StringValue", "value": settings });
        let code = json!({ "local": { "filename": modules.join(module).with_extension("wasm") } });
        let vm = json!({ "runtime": "envoy.wasm.runtime.v8", "code": code });
        let config = json!({ "name": name, "configuration": config, "vm_config": vm });
        json!({ "name": name, "typed_config": typed("filters.http.wasm.v3.Wasm", json!({ "config": config })) })
    };
    let router =
        json!({ "name": "router", "typed_config": typed("filters.http.router.v3.Router", json!({})) });
    let filters: Vec<_> = filters.iter().enumerate().map(filter).chain([router]).collect();
    let http = typed(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        json!({
            "stat_prefix": "web",
            "route_config": { "virtual_hosts": [{ "name": "all", "domains": ["*"], "routes": routes }] },
            "http_filters": filters,
        }),
    );
    let listener = json!({
        "name": "web",
        "address": socket(env.proxy_address()),
        "filter_chains": [{ "filters": [{ "name": "http", "typed_config": http }] }],
    });
    let clusters: Vec<_> = env.targets().map(cluster).collect();
    let file = env.directory.path().join("envoy.json");
    let config = json!({ "static_resources": { "listeners": [listener], "clusters": clusters } });
    fs::write(&file, config.to_string()).unwrap();
    let mut command = Command::new("envoy");
    let options = "--concurrency 1 --disable-hot-restart -l warning --component-log-level wasm:trace -c";
    command.args(options.split(' ')).arg(file);
    command
}

fn flotilla_command(env: &TestEnv, modules: &Path, filters: &[(&str, &str)]) -> Command {
    let directory = env.directory.path();
    let address = |wanted: &str| env.targets().find(|(name, _)| *name == wanted).unwrap().1;
    let pools = TARGETS.iter().filter(|name| **name != "default");
    let pools = pools.map(|name| format!("[app.pool.{name}]\ntargets = [\"{}\"]\n", address(name)));
    let filter = |(index, (module, settings)): (usize, &(&str, &str))| {
        let name = filter_name(module, index);
        fs::copy(modules.join(module).with_extension("wasm"), directory.join(&name)).unwrap();
        format!("[[app.filter]]\nname = {name:?}\nwasm = {name:?}\nconfig = {settings:?}\n\n")
    };
    let filters: String = filters.iter().enumerate().map(filter).collect();
    let spec = format!(
        r#"
[[app]]
name = "web"
listen = ["http:{}"]
targets = ["{}"]
check = "none"

{filters}{}
[[app.route]]
name = "second"
pool = "second"
[app.route.match]
path_prefix = "/new/second"

[[app.route]]
name = "calls"
pool = "calls"
[app.route.match]
path_prefix = "/test.Echo"
"#,
        env.proxy_address(),
        address("default"),
        pools.collect::<String>(),
    );
    let file = directory.join("web.toml");
    fs::write(&file, spec).unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(["proxy", "--workers", "1", "--log-level", "info,flotilla_filter=trace", "-f"]).arg(file);
    command.env("FLOTILLA_UNDER_TEST", "1").env("NO_COLOR", "1");
    command
}
