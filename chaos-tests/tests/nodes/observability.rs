//! Checks the fleet's metrics with `promtool`, and with a Prometheus that uses the rules and the dashboard in
//! `deploy/observe`.

use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use flotilla_chaos_tests::{
    client::get,
    origin::Http,
    peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use http::StatusCode;
use regex::Regex;
use serde_json::Value;

use crate::PROGRAM;

/// Spec lines for an app with a route, health checks and the most detailed metrics.
const DETAILED: &str = "
check = { type = \"tcp\", interval = \"100ms\", fall = 1 }
metrics = { detail = \"target\" }
[[app.route]]
name = \"api\"
match = { path_prefix = \"/api\" }
respond = { status = 204 }";

fn shipped(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/observe").join(name)
}

#[tokio::test]
async fn metrics_pass_promtool_and_detailed_series_are_limited() {
    let mut fleet = TestFleet::empty(PROGRAM);
    for series_max in [100_000, 1] {
        let extra_config = format!("[metrics]\nseries_max = {series_max}");
        fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.wait_until_settled().await;
    let origin = Http::start("origin");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], DETAILED)).await.assert_exit(0);
    let target = origin.address().to_string();
    for (node, route, target) in [(0, "api", target.as_str()), (1, "__other__", "__other__")] {
        let node = fleet.node(node);
        assert_eq!(get(node.port(8080), "/api/1").await.unwrap().0, 204);
        assert_eq!(get(node.port(8080), "/").await.unwrap().0, 200);
        let metrics = eventually("the detailed series are exported", SOON, async || {
            let (_, metrics) = get(node.admin_address(), "/metrics").await?;
            // A worker may add series between the count and the end of a scrape.
            let series = metrics.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).count();
            let expected = [
                format!("\nflotilla_metrics_series {series}\n"),
                format!("flotilla_route_request_duration_seconds_count{{app=\"web\",route=\"{route}\"}}"),
                format!(
                    "flotilla_target_requests_total{{app=\"web\",target=\"{target}\",result=\"served\"}} 1"
                ),
                format!(
                    "flotilla_target_response_duration_seconds_count{{app=\"web\",target=\"{target}\"}} 1"
                ),
            ];
            match expected.iter().find(|line| !metrics.contains(*line)) {
                None => Ok(metrics),
                Some(line) => Err(format!("no {line} in\n{metrics}")),
            }
        })
        .await;
        let value = |name: &str| {
            let line =
                metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("{name}"));
            line.trim().parse::<f64>().unwrap()
        };
        assert!(value("process_cpu_seconds_total ") > 0.0);
        assert!(value("process_resident_memory_bytes ") > 1e6);
        assert!(value("process_open_fds ") < value("process_max_fds "));
        assert!(value("flotilla_runtime_workers{runtime=\"traffic\"} ") >= 1.0);
        assert!(value("flotilla_runtime_busy_seconds_total{runtime=\"traffic\"} ") > 0.0);
        assert!(value("flotilla_raft_fsync_duration_seconds_count ") > 0.0);
        assert!(value("flotilla_raft_commit_index ") > 0.0);
        assert!(value("flotilla_clock_skew_seconds ").abs() < 2.0, "all nodes share the host's clock");
        assert_promtool_accepts(&metrics);
    }
    let has_series = async |line: &str| {
        let (_, metrics) = get(fleet.node(0).admin_address(), "/metrics").await.unwrap();
        metrics.lines().any(|found| found.starts_with(line))
    };
    assert!(has_series("flotilla_admin_requests_total{method=\"ApplyApps\",code=\"Ok\"} ").await);
    fleet.cli(["app", "get", "nobody"]).await.assert_exit(6);
    assert!(has_series("flotilla_admin_requests_total{method=\"DescribeApp\",code=\"NotFound\"} ").await);
    assert!(!has_series("flotilla_admin_requests_total{method=\"Append").await, "peer RPCs are not counted");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], "")).await.assert_exit(0);
    eventually("the disabled series are removed", SOON, async || {
        let (_, metrics) = get(fleet.node(0).admin_address(), "/metrics").await?;
        let is_left =
            ["flotilla_route_request", "flotilla_target_re"].iter().any(|name| metrics.contains(name));
        if is_left { Err(metrics) } else { Ok(()) }
    })
    .await;
}

/// Lints the metrics text with `promtool`, if it is installed.
fn assert_promtool_accepts(metrics: &str) {
    let Some(promtool) = peers::program("promtool") else { return };
    let mut promtool = Command::new(promtool)
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    promtool.stdin.take().unwrap().write_all(metrics.as_bytes()).unwrap();
    let output = promtool.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.is_empty(), "{}: {text}", output.status);
}

/// A Prometheus that scrapes all nodes of a fleet every second, with the shipped rules.
struct Prometheus {
    process: Child,
    address: SocketAddr,
}

impl Prometheus {
    async fn start(program: &Path, fleet: &TestFleet) -> Self {
        let directory = fleet.directory().join("prometheus");
        fs::create_dir(&directory).unwrap();
        fs::copy(shipped("rules.yaml"), directory.join("rules.yaml")).unwrap();
        let settings = fs::read_to_string(shipped("prometheus.yaml")).unwrap();
        let quick = settings.replace(
            "scrape_interval: 15s",
            "scrape_interval: 1s\n  scrape_timeout: 1s\n  evaluation_interval: 1s",
        );
        assert_ne!(settings, quick);
        fs::write(directory.join("prometheus.yaml"), quick).unwrap();
        let nodes = directory.join("nodes.json").to_str().unwrap().to_owned();
        fleet.cli(["balancer", "export", "prometheus-sd", "--file", &nodes]).await.assert_exit(0);
        let address = SocketAddr::from((fleet.spare_address(0), 9090));
        let log = fs::File::create(directory.join("log")).unwrap();
        let process = Command::new(program)
            .arg("--config.file=prometheus.yaml")
            .arg("--storage.tsdb.path=data")
            .arg(format!("--web.listen-address={address}"))
            .current_dir(&directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let prometheus = Self { process, address };
        eventually("Prometheus is ready", SOON, async || match get(address, "/-/ready").await {
            Ok((StatusCode::OK, _)) => Ok(()),
            other => Err(format!("{other:?}\n{}", fs::read_to_string(directory.join("log")).unwrap())),
        })
        .await;
        prometheus
    }

    async fn get(&self, path: &str) -> Result<Value, String> {
        let (status, text) = get(self.address, path).await?;
        let response: Value = serde_json::from_str(&text).map_err(|err| format!("{err}: {text}"))?;
        if status == 200 { Ok(response["data"].clone()) } else { Err(format!("{status}: {text}")) }
    }

    /// Runs a Prometheus instant query and returns the resulting series.
    async fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let data = self
            .get(&format!("/api/v1/query?query={encoded}"))
            .await
            .map_err(|err| format!("{query}: {err}"))?;
        Ok(data["result"].as_array().unwrap().clone())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // The process may already have exited.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Returns every query of the dashboard, as Grafana would send it with all variables set to "All".
fn queries() -> Vec<String> {
    let dashboard: Value =
        serde_json::from_str(&fs::read_to_string(shipped("dashboard.json")).unwrap()).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let variable = Regex::new(r"\$(region|node|app)\b").unwrap();
    targets
        .map(|target| {
            let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "10s");
            let query = variable.replace_all(&query, ".*").into_owned();
            assert!(!query.contains('$'), "{query}");
            query
        })
        .collect()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_dashboard_and_the_alerts_work_in_a_real_prometheus() {
    let Some(program) = peers::program("prometheus") else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let origin = Http::start("origin");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], DETAILED)).await.assert_exit(0);
    let prometheus = Prometheus::start(&program, &fleet).await;
    origin.fail_with(StatusCode::INTERNAL_SERVER_ERROR);
    for address in fleet.port(8080) {
        assert_eq!(get(address, "/").await.unwrap().0, 500);
    }
    origin.recover();
    let queries = queries();
    assert!(queries.len() > 30, "{queries:#?}");
    eventually("every panel of the dashboard shows something", SOON, async || {
        for path in ["/", "/api"] {
            for address in fleet.port(8080) {
                get(address, path).await?;
            }
        }
        let mut empty = Vec::new();
        for query in &queries {
            if prometheus.query(query).await?.is_empty() {
                empty.push(query);
            }
        }
        if empty.is_empty() { Ok(()) } else { Err(format!("no results for {empty:#?}")) }
    })
    .await;
    let names = prometheus.get("/api/v1/label/__name__/values").await.unwrap();
    let names: BTreeSet<&str> = names.as_array().unwrap().iter().filter_map(Value::as_str).collect();
    let rules =
        fs::read_to_string(shipped("rules.yaml")).unwrap().replace("app:flotilla_http_requests:rate5m", "");
    let docs_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/metrics.md");
    let documented = fs::read_to_string(docs_path).unwrap();
    for name in Regex::new(r"\b(flotilla|process)_[a-z_]+").unwrap().find_iter(&rules) {
        let is_known = names.contains(name.as_str()) || documented.contains(&format!("`{}`", name.as_str()));
        assert!(is_known, "the rules use {}, which is neither exported nor documented", name.as_str());
    }
    let alerts = async || prometheus.query("ALERTS").await;
    // A rule that was evaluated before all nodes were scraped counts too few voters.
    eventually("no alert is raised or pending in a healthy fleet", SOON, async || {
        let alerts = alerts().await?;
        if alerts.is_empty() { Ok(()) } else { Err(format!("{alerts:?}")) }
    })
    .await;

    fleet.node_mut(2).kill();
    drop(origin);
    eventually("Prometheus raises the expected alerts", SOON, async || {
        let alerts = alerts().await?;
        let describe = |of: &Value| format!("{} {}", of["severity"], of["kind"]);
        let raised: BTreeSet<String> = alerts.iter().map(|alert| describe(&alert["metric"])).collect();
        let status = fleet.cli(["status", "-o", "json"]).await.json();
        let problems: BTreeSet<String> =
            status["problems"].as_array().unwrap().iter().map(describe).collect();
        let expected =
            BTreeSet::from([r#""critical" "target_down""#, r#""warning" "node_down""#].map(String::from));
        if raised == expected && problems == expected {
            Ok(())
        } else {
            Err(format!("{raised:?} {problems:?}"))
        }
    })
    .await;
    let groups = prometheus.get("/api/v1/rules").await.unwrap();
    let rules =
        groups["groups"].as_array().unwrap().iter().flat_map(|group| group["rules"].as_array().unwrap());
    for rule in rules {
        assert_eq!((&rule["health"], &rule["lastError"]), (&"ok".into(), &Value::Null), "{rule}");
    }
}
