//! Tests the HTTP API with curl as a generic client, and the gRPC health and reflection services.

use std::{
    net::SocketAddr,
    process::{Command, Output, Stdio},
};

use flotilla_chaos_tests::{
    origin, peers,
    poll::eventually,
    process::{SOON, TestFleet, admin_channel},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout},
    time::timeout,
};
use tonic::Request;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::{v1, v1alpha};

use crate::PROGRAM;

const JSON: &str = "content-type: application/json";

/// Keeps [`curl`] from sending a token.
const NO_TOKEN: &str = "authorization:";

/// Returns the token that root gets for the node whose admin port is `at`.
fn token(at: SocketAddr) -> String {
    let mut command = Command::new(PROGRAM);
    command
        .args(["--addr", &at.ip().to_string(), "dashboard", "--token"])
        .env("XDG_CONFIG_HOME", "/dev/null");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The request is an admin's, unless `headers` has `authorization`.
fn curl(at: SocketAddr, method: &str, path: &str, headers: &[&str], body: Option<&Value>) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--max-time", "20", "--request", method]);
    if !headers.iter().any(|header| header.starts_with("authorization:")) {
        curl.args(["--oauth2-bearer", &token(at)]);
    }
    curl.args(headers.iter().flat_map(|header| ["--header", header]));
    curl.args(body.iter().flat_map(|body| ["--data".to_owned(), body.to_string()]));
    curl.arg(format!("http://{at}{path}"));
    curl
}

/// Sends a request, and returns the status and the JSON body of the response.
fn send(at: SocketAddr, method: &str, path: &str, headers: &[&str], body: Option<&Value>) -> (u16, Value) {
    let mut curl = curl(at, method, path, headers, body);
    let Output { stdout, stderr, .. } = curl.args(["--write-out", "\n%{http_code}"]).output().unwrap();
    let text = String::from_utf8(stdout).unwrap();
    let (document, status) = text.rsplit_once('\n').unwrap();
    assert_ne!(status, "000", "{}", String::from_utf8_lossy(&stderr));
    (status.parse().unwrap(), serde_json::from_str(document).unwrap_or_else(|_| document.into()))
}

pub(crate) fn get(at: SocketAddr, path: &str) -> Value {
    let (status, document) = send(at, "GET", path, &[], None);
    assert_eq!(status, 200, "{path}: {document}");
    document
}

pub(crate) fn send_json(at: SocketAddr, method: &str, path: &str, body: &Value) -> Value {
    let (status, document) = send(at, method, path, &[JSON], Some(body));
    assert_eq!(status, 200, "{method} {path}: {document}");
    document
}

/// A stream of server-sent events. It is closed on drop.
struct SseStream {
    _curl: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

/// One server-sent event.
#[derive(Debug, Default)]
struct SseEvent {
    kind: String,
    id: String,
    data: Value,
}

impl SseStream {
    fn open(at: SocketAddr, path: &str, last: Option<&str>) -> Self {
        let last = last.map(|id| format!("last-event-id: {id}"));
        let headers: Vec<_> = ["accept: text/event-stream"].into_iter().chain(last.as_deref()).collect();
        let mut curl = curl(at, "GET", path, &headers, None);
        curl.args(["--no-buffer", "--max-time", "60"]).stdout(Stdio::piped());
        let mut curl = tokio::process::Command::from(curl).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(curl.stdout.take().unwrap()).lines();
        Self { _curl: curl, lines }
    }

    /// Returns the next server-sent event, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<SseEvent> {
        let mut event = SseEvent::default();
        loop {
            let line = timeout(SOON, self.lines.next_line()).await.expect("an event in time").unwrap()?;
            match line.split_once(": ").unwrap_or((&line, "")) {
                ("event", kind) => kind.clone_into(&mut event.kind),
                ("id", id) => id.clone_into(&mut event.id),
                ("data", data) => event.data = serde_json::from_str(data).unwrap(),
                ("", _) if !event.data.is_null() => return Some(event),
                _ => {}
            }
        }
    }

    async fn wait_for(&mut self, what: &str, predicate: impl Fn(&SseEvent) -> bool) -> SseEvent {
        loop {
            let event = self.next().await.unwrap_or_else(|| panic!("the stream ended before {what}"));
            if predicate(&event) {
                return event;
            }
        }
    }
}

fn has_message(event: &SseEvent, text: &str) -> bool {
    let mut events = event.data["events"].as_array().into_iter().flatten();
    events.any(|event| event["app"] == "web" && event["message"].as_str().unwrap().contains(text))
}

fn spec(name: &str, target: SocketAddr) -> Value {
    json!({ "name": name, "listen": ["http:8080"], "targets": [target.to_string()] })
}

#[tokio::test]
async fn api_clients_change_and_watch_a_fleet_through_any_node() {
    let Some(_) = peers::program("curl") else { return };
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let web = origin::Http::start("web");
    let follower = (fleet.leader().await + 1) % 3;
    let at = fleet.node(follower).admin_address();

    // The spec uses the same short forms as a file. Plan it first, then apply it.
    let mut apps = json!({ "apps": [{ "spec": spec("web", web.address()), "ifVersion": 0 }] });
    apps["apps"][0]["spec"]["error_page"] = json!([{ "body": "{host} is down" }]);
    assert_eq!(send_json(at, "POST", "/v1/plan", &apps)["apps"][0]["outcome"], "created");
    assert_eq!(get(at, "/v1/apps")["apps"], json!([]));
    let applied = send_json(at, "PUT", "/v1/apps", &apps);
    assert_eq!(applied["apps"][0]["outcome"], "created");
    assert!(applied["warnings"][0].as_str().unwrap().contains("not expanded in a body"), "{applied}");

    // The stream ends with the rollout, and a client that reconnects gets 204.
    let mut rollout = SseStream::open(at, "/v1/rollouts/web", None);
    rollout.wait_for("the rollout is done", |event| event.data["state"] == "completed").await;
    let end = rollout.next().await.unwrap();
    assert_eq!((end.kind.as_str(), end.id.as_str()), ("end", "end"));
    assert!(rollout.next().await.is_none());
    assert_eq!(
        send(at, "GET", "/v1/rollouts/web", &["accept: text/event-stream", "last-event-id: end"], None).0,
        204
    );
    assert_eq!(get(at, "/v1/rollouts/web")["state"], "completed");

    let described = get(at, "/v1/apps/web");
    assert_eq!(described["spec"]["name"], "web");
    assert_eq!(described["app"]["state"], "serving");
    // A stream of apps sends the current state.
    let mut apps_now = SseStream::open(at, "/v1/apps", None);
    apps_now.wait_for("the app is listed", |event| event.data["apps"][0]["version"] == 1).await;

    // The event stream resumes on another node where it stopped, even though the leader dies in between.
    let mut events = SseStream::open(at, "/v1/events", None);
    let last_event = events.wait_for("the app serves", |event| has_message(event, "is serving")).await;
    drop(events);
    let leader = fleet.leader().await;
    fleet.node_mut(leader).kill();
    let other = (0..3).find(|node| *node != leader && *node != follower).unwrap_or(follower);
    fleet.leader().await;
    let scaled = send_json(at, "PUT", "/v1/apps/web/scale", &json!({ "replicas": 1 }));
    assert_eq!(scaled["outcome"], "changed");
    let other = fleet.node(other).admin_address();
    let mut events = SseStream::open(other, "/v1/events", Some(&last_event.id));
    let first = events.next().await.unwrap();
    let last: u64 = last_event.id.parse().unwrap();
    let new = first.data["events"].as_array().unwrap();
    assert!(new.iter().all(|event| event["index"].as_u64().unwrap() > last), "{new:?} after {last}");

    // Errors have the same codes as over gRPC.
    for (method, path, body, status, code) in [
        ("GET", "/v1/apps/none", None, 404, "E0301"),
        ("DELETE", "/v1/apps/web?ifVersion=77", None, 409, "E0302"),
        ("DELETE", "/v1/apps/web", Some(json!({ "ifVersion": 77 })), 409, "E0302"),
        ("DELETE", "/v1/apps/web/targets/a:80", Some(json!({ "pool": "none" })), 404, "E0311"),
        ("PUT", "/v1/apps/web/targets/a:80", Some(json!({ "pool": "none" })), 404, "E0311"),
        ("PUT", "/v1/apps/web/targets", Some(json!({ "targets": ["a:80"], "pool": "none" })), 404, "E0311"),
        ("GET", "/v1/apps/none/targets/a:80/activity", None, 404, "E0301"),
        ("PUT", "/v1/apps", Some(json!({ "apps": [{ "spec": { "name": "Web" } }] })), 400, "E0702"),
        ("POST", "/v1/nodes/n9", Some(json!({ "action": "drain" })), 404, "E0304"),
        ("GET", "/v1/nothing", None, 404, "E0701"),
        ("POST", "/v1/apps", Some(json!({})), 405, "E0701"),
        ("GET", "/v1/events?after=soon", None, 400, "E0702"),
    ] {
        let (found, problem) = send(at, method, path, &[JSON], body.as_ref());
        assert_eq!((found, problem["code"].as_str()), (status, Some(code)), "{method} {path}: {problem}");
        assert!(!problem["help"].as_str().unwrap().is_empty(), "{problem}");
    }
    let (status, deleted) = send(at, "DELETE", "/v1/apps/web", &[], None);
    assert_eq!((status, &deleted["outcome"]), (200, &json!("deleted")));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn api_clients_set_the_acme_issuer_and_renew_certificates() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = origin::Http::start("web");
    let at = fleet.node(0).admin_address();
    let acme = json!({ "settings": { "directory": "https://127.0.0.9:1/dir", "terms_agreed": true } });
    send_json(at, "PUT", "/v1/acme", &acme);
    let (status, problem) =
        send(at, "PUT", "/v1/acme", &[JSON], Some(&json!({ "settings": { "key": "p1" } })));
    assert!(status == 400 && problem.to_string().contains("p256"), "{status}: {problem}");

    let app = json!({
        "name": "web",
        "listen": ["https:8443"],
        "hosts": ["web.internal"],
        "tls": { "internal": true },
        "targets": [web.address().to_string()],
    });
    send_json(at, "PUT", "/v1/apps", &json!({ "apps": [{ "spec": app }] }));
    let (_, serial) = eventually("the certificate is issued", SOON, async || {
        let all = get(at, "/v1/certificates");
        let one = all["certificates"].as_array().and_then(|all| all.first()).cloned().unwrap_or_default();
        let serial = one["serial"].as_str().unwrap_or_default().to_owned();
        if serial.is_empty() { Err(all.to_string()) } else { Ok((one, serial)) }
    })
    .await;
    let root = get(at, "/v1/ca");
    assert!(root["certificate"].as_str().unwrap().starts_with("-----BEGIN CERTIFICATE-----"), "{root}");
    send_json(at, "POST", "/v1/certificates/web.internal/renew", &json!({}));
    eventually("the certificate is renewed", SOON, async || {
        let all = get(at, "/v1/certificates");
        let now = all["certificates"][0]["serial"].as_str().unwrap_or_default();
        if now.is_empty() || now == serial { Err(all.to_string()) } else { Ok(()) }
    })
    .await;
    let (status, problem) = send(at, "POST", "/v1/certificates/none/renew", &[JSON], Some(&json!({})));
    assert_eq!(status, 404, "{problem}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_log_stream_delivers_each_request_once_across_reconnects() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let web = origin::Http::start("web");
    let spec = format!(
        "[[app]]\nname = \"web\"\nlisten = [\"http:8080\"]\ntargets = [\"{}\"]\n[app.log]\noutput = \"none\"\n",
        web.address()
    );
    fleet.apply(&spec).await.assert_exit(0);
    let (mut last, mut paths) = (None::<String>, Vec::new());
    for round in 0..3 {
        for node in 0..2 {
            let path = format!("/round-{round}-{node}");
            eventually("the app responds", SOON, async || {
                flotilla_chaos_tests::client::get(fleet.node(node).port(8080), &path).await
            })
            .await;
        }
        let mut logs =
            SseStream::open(fleet.node(round % 2).admin_address(), "/v1/logs?app=web", last.as_deref());
        while paths.len() < 2 * (round + 1) {
            let event = logs.next().await.unwrap();
            let records = event.data["records"].as_array().unwrap();
            let requests = records.iter().filter(|record| record["kind"] == "request");
            paths.extend(requests.map(|record| record["path"].as_str().unwrap().to_owned()));
            last = (!event.id.is_empty()).then_some(event.id).or(last);
        }
    }
    paths.sort();
    let expected: Vec<_> =
        (0..3).flat_map(|round| (0..2).map(move |node| format!("/round-{round}-{node}"))).collect();
    assert_eq!(paths, expected);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn cross_site_requests_cannot_use_the_permissions_of_the_browsers_user() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let at = fleet.node(0).admin_address();
    let cordon = json!({ "action": "cordon" });
    for (headers, status, code) in [
        (&[JSON, NO_TOKEN, "origin: https://evil.example"][..], 403, "E0703"),
        (&[JSON, NO_TOKEN, "sec-fetch-site: cross-site"], 403, "E0703"),
        // DNS rebinding: the site's host name resolves to the node's address.
        (&[JSON, NO_TOKEN, "host: evil.example", "origin: http://evil.example"], 401, "E0704"),
        (&[JSON, NO_TOKEN], 401, "E0704"),
        // A content type that an HTML form can send.
        (&["content-type: text/plain"], 415, "E0702"),
        (&[JSON, "authorization: Bearer flotilla-guess"], 403, "E0610"),
    ] {
        let (found, problem) = send(at, "POST", "/v1/nodes/n1", headers, Some(&cordon));
        assert_eq!((found, problem["code"].as_str()), (status, Some(code)), "{headers:?}: {problem}");
    }
    // For requests that a form cannot send, a browser first sends a CORS preflight.
    let preflight_headers = ["origin: https://evil.example", "access-control-request-method: PUT"];
    let mut preflight = curl(at, "OPTIONS", "/v1/apps", &preflight_headers, None);
    let head = preflight.arg("--include").output().unwrap().stdout;
    assert!(!String::from_utf8_lossy(&head).to_lowercase().contains("access-control-allow"));
    assert_eq!(get(at, "/v1/nodes")["nodes"][0]["state"], "ready");
    assert_eq!(send_json(at, "POST", "/v1/nodes/n1", &cordon)["state"], "cordoned");
}

#[tokio::test]
async fn the_openapi_document_is_valid() {
    let Some(_) = peers::program("curl") else { return };
    let Some(validate) = peers::program("openapi-spec-validator") else { return };
    // A node serves the document even before it belongs to a cluster.
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(flotilla_chaos_tests::process::NodeSettings::default()).await;
    let document = get(fleet.node(0).admin_address(), "/v1/openapi.json");
    let file = fleet.file("openapi.json", &document.to_string());
    let validated = Command::new(validate).arg(file).output().unwrap();
    assert!(validated.status.success(), "{}", String::from_utf8_lossy(&validated.stdout));
    let (status, problem) = send(fleet.node(0).admin_address(), "GET", "/v1/apps", &[], None);
    assert_eq!((status, problem["code"].as_str()), (409, Some("E0502")), "{problem}");
}

#[tokio::test]
async fn grpc_reflection_and_health_checks_work() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let web = origin::Http::start("web");
    fleet
        .apply(&flotilla_chaos_tests::spec::app("web", "\"http:8080\"", &[web.address()], ""))
        .await
        .assert_exit(0);
    let channel = admin_channel(fleet.node(0).cluster_address()).await.unwrap();

    let mut health = HealthClient::new(channel.clone());
    for service in ["", "flotilla.v1.Fleet", "web"] {
        let request = HealthCheckRequest { service: service.to_owned() };
        eventually(&format!("`{service}` serves"), SOON, async || {
            match health.clone().check(request.clone()).await {
                Ok(reply) if reply.get_ref().status == 1 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
    let unknown = HealthCheckRequest { service: "none".to_owned() };
    assert_eq!(health.check(unknown).await.unwrap_err().code(), tonic::Code::NotFound);

    let mut reflection = v1::server_reflection_client::ServerReflectionClient::new(channel.clone());
    let request = v1::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(v1::server_reflection_request::MessageRequest::ListServices(String::new())),
    };
    let request = Request::new(futures_util::stream::iter([request]));
    let reply =
        reflection.server_reflection_info(request).await.unwrap().into_inner().message().await.unwrap();
    let text = format!("{reply:?}");
    assert!(text.contains("flotilla.v1.Fleet") && text.contains("grpc.health.v1.Health"), "{text}");

    let mut reflection = v1alpha::server_reflection_client::ServerReflectionClient::new(channel);
    let symbol = "flotilla.v1.Fleet.ListApps".to_owned();
    let request = v1alpha::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(v1alpha::server_reflection_request::MessageRequest::FileContainingSymbol(
            symbol,
        )),
    };
    let request = Request::new(futures_util::stream::iter([request]));
    let reply =
        reflection.server_reflection_info(request).await.unwrap().into_inner().message().await.unwrap();
    assert!(format!("{reply:?}").contains("FileDescriptorResponse"), "{reply:?}");
}
