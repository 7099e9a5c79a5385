//! Tests who is an admin on a node's own machine, and when access ends. All nodes run on one host.

use std::{fs, net::SocketAddr, path::Path, process::Stdio, time::Duration};

use flotilla_api::{
    Token,
    v1::{
        EnrolRequest, InitRequest, ListUsersRequest, SignInRequest, cluster_client::ClusterClient,
        dashboard_client::DashboardClient,
    },
};
use flotilla_chaos_tests::{
    origin, peers,
    poll::eventually,
    process::{Cli, NodeSettings, SOON, TestFleet, admin_channel},
};
use flotilla_test_tls::Cert;
use rcgen::PublicKeyData as _;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::timeout,
};

use crate::PROGRAM;

/// Runs `curl` with the given arguments, and returns the HTTP status and the body of the response.
async fn curl(arguments: &[&str]) -> (String, String) {
    let output =
        Command::new("curl").args(["-sS", "-w", "\n%{http_code}"]).args(arguments).output().await.unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let (body, status) = text.rsplit_once('\n').unwrap();
    (status.to_owned(), body.to_owned())
}

fn tcp_app(name: &str, port: u16, target: SocketAddr) -> String {
    format!(
        "[[app]]\nname = \"{name}\"\nlisten = [{port}]\ntargets = [\"{target}\"]\nrollout.min_healthy = \"0s\"\n"
    )
}

/// Returns a test runner for CLI commands that has its own home directory and connects to the node at `address`.
fn cli(fleet: &TestFleet, home: &str, address: SocketAddr) -> Cli {
    let home = fleet.directory().join(home);
    fs::create_dir_all(&home).unwrap();
    Cli::new(PROGRAM, home, &address.to_string())
}

/// Adds a user and returns the user's token.
async fn add_user(fleet: &TestFleet, name: &str, options: &[&str]) -> String {
    let arguments = [&["cluster", "user", "add", name, "--uses", "2", "--role"], options].concat();
    fleet.cli(arguments).await.assert_exit(0).stdout.trim().to_owned()
}

/// Opens a stream of server-sent events, and waits for the first one.
async fn open_stream(url: &str, token: &str) -> Child {
    let mut curl = Command::new("curl");
    curl.args(["-sSN", "-H", "accept: text/event-stream", url]).stdout(Stdio::piped()).kill_on_drop(true);
    curl.args(["--oauth2-bearer", token]);
    let mut child = curl.spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    while !lines.next_line().await.unwrap().expect("the stream has an event").starts_with("data:") {}
    child
}

async fn assert_ends(stream: Child) {
    timeout(SOON, stream.wait_with_output()).await.expect("the stream ends").unwrap();
}

#[tokio::test]
async fn only_the_local_socket_makes_a_local_user_an_admin() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let node = fleet.node(0);
    let apps =
        tcp_app("admin", 9001, node.admin_address()) + &tcp_app("cluster", 9002, node.cluster_address());
    fleet.apply(&apps).await.assert_exit(0);
    for address in [node.admin_address(), node.port(9001)] {
        assert_eq!(curl(&[&format!("http://{address}/v1/apps")]).await.0, "401");
    }
    let endpoint =
        tonic::transport::Endpoint::from_shared(format!("http://{}", node.cluster_address())).unwrap();
    let refused = ClusterClient::new(endpoint.connect().await.unwrap()).list_users(ListUsersRequest {}).await;
    assert_eq!(refused.unwrap_err().code(), tonic::Code::Unauthenticated);
    let root = cli(&fleet, "empty", node.cluster_address());
    root.run(["cluster", "user", "list"]).await.assert_exit(0);
    cli(&fleet, "empty", node.port(9002)).run(["app", "list"]).await.assert_exit(1).assert_contains("E0601");

    // The dashboard's tokens are not among the cluster's.
    let token = root.run(["dashboard", "--token"]).await.assert_exit(0).stdout;
    let (_, tokens) =
        curl(&["--oauth2-bearer", token.trim(), &format!("http://{}/v1/tokens", node.admin_address())]).await;
    assert_eq!(tokens, r#"{"invitations":[]}"#);

    // Valid tokens and certificates work through an app, even after many invalid tokens from the same source.
    let token = add_user(&fleet, "ann", &["viewer"]).await;
    let url = format!("http://{}/v1/apps", node.port(9001));
    let wrong = format!("{url}?[1-15]");
    let (status, _) = curl(&[
        "--oauth2-bearer",
        "wrong",
        &wrong,
        "--next",
        "-w",
        "\n%{http_code}",
        "--oauth2-bearer",
        &token,
        &url,
    ])
    .await;
    assert_eq!(status, "200");
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", node.port(9002))).unwrap();
    let mut client = ClusterClient::new(endpoint.connect().await.unwrap());
    let public_key =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().subject_public_key_info();
    let enrol = |secret| EnrolRequest { secret, public_key: public_key.clone() };
    for _ in 0..25 {
        client.enrol(enrol(vec![0; 16])).await.unwrap_err();
    }
    client.enrol(enrol(token.parse::<Token>().unwrap().secret())).await.unwrap();
    cli(&fleet, ".", node.port(9002)).run(["app", "list"]).await.assert_exit(0);

    // The revoked certificate of `cluster init` does not lock root out, unless root insists on it.
    fleet.cli(["cluster", "user", "remove", "admin"]).await.assert_exit(0);
    fleet.cli(["cluster", "user", "list"]).await.assert_exit(0);
    fleet.cli(["--context", "test", "app", "list"]).await.assert_exit(1).assert_contains("E0602");
}

#[tokio::test]
async fn a_first_admin_with_an_unusable_key_is_refused_and_the_node_goes_on() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings::default()).await;
    let mut client = ClusterClient::new(admin_channel(fleet.node(0).cluster_address()).await.unwrap());
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let request = InitRequest { public_key: key.subject_public_key_info(), ..InitRequest::default() };
    assert_eq!(client.init(request).await.unwrap_err().message(), "the public key is not a P-256 key");
    fleet.init(0).await;
}

#[tokio::test]
async fn whatever_came_from_a_pipelines_token_ends_with_it() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let follower = fleet.node(1 - fleet.leader().await);
    let url = |path: &str| format!("http://{}/v1/{path}", follower.admin_address());
    let enrol = async |home: &str, token: &str| {
        let cli = cli(&fleet, home, follower.cluster_address());
        cli.run(["context", "add", "fra", "--token-file", &fleet.file("token", token)]).await.assert_exit(0);
        cli
    };
    let invite = async |by: &Cli, name: &str| {
        by.run(["cluster", "user", "add", name, "--role", "admin"]).await.assert_exit(0).stdout
    };
    let token = add_user(&fleet, "ci", &["admin"]).await;
    let (admin, ci) = (cli(&fleet, ".", follower.cluster_address()), enrol("ci", &token).await);
    let listed = admin.run(["cluster", "token", "list", "-o", "json"]).await.assert_exit(0).json();
    let id =
        listed["items"].as_array().unwrap().iter().find(|it| it["for"] == "user ci").unwrap()["id"].clone();
    let invited = enrol("invited", &invite(&admin, "ci").await).await;
    let minted = enrol("minted", &invite(&ci, "minted").await).await;
    let invite_over_http = async |bearer: &str| {
        let body = r#"{"user": {"name": "http", "role": "admin"}, "ttlMs": 600000}"#;
        let (_, reply) = curl(&["-XPUT", "--oauth2-bearer", bearer, "--json", body, &url("users")]).await;
        serde_json::from_str::<serde_json::Value>(&reply).unwrap()["token"].as_str().unwrap().to_owned()
    };
    let child = invite_over_http(&token).await;
    // It may take a moment to reach the follower.
    eventually("the token is valid", SOON, async || {
        match curl(&["--oauth2-bearer", &child, &url("apps")]).await {
            (status, _) if status == "200" => Ok(()),
            (_, problem) => Err(problem),
        }
    })
    .await;
    let bearers = [
        invite_over_http(&child).await,
        invite(&minted, "unused").await,
        ci.run(["dashboard", "--token"]).await.assert_exit(0).stdout,
    ];
    ci.run(["cluster", "token", "create"]).await.assert_exit(0);
    // A token that is used up can still be revoked.
    let second = enrol("second", &token).await;
    let stream = open_stream(&url("events"), bearers[2].trim()).await;
    let (mut events, mut lines) = ci.spawn(&["events", "-f"]);
    lines.next_line().await.unwrap().expect("the command prints past entries");

    admin.run(["cluster", "token", "revoke", id.as_str().unwrap()]).await.assert_exit(0);
    assert_ends(stream).await;
    assert_eq!(timeout(SOON, events.wait()).await.expect("the command ends").unwrap().code(), Some(1));
    for holder in [ci, second, minted] {
        holder.run(["app", "list"]).await.assert_exit(1).assert_contains("E0602");
    }
    for bearer in bearers.into_iter().chain([child]) {
        assert_eq!(curl(&["--oauth2-bearer", bearer.trim(), &url("apps")]).await.0, "403");
    }
    let listed = invited.run(["cluster", "token", "list"]).await.assert_exit(0).stdout;
    assert!(!listed.contains("token-"), "{listed}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn streams_are_closed_when_their_credentials_are_revoked() {
    let Some(_) = peers::program("curl") else { return };
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings::default()).await;
    fleet.cli(["cluster", "init", "--insecure"]).await.assert_exit(0);
    let (node, admin) = (fleet.node(0), fleet.node(0).admin_address());
    let (events, dashboard) =
        (format!("http://{admin}/v1/events"), format!("http://{admin}/v1/watch?of=/v1/cluster"));
    assert_eq!(curl(&[&events]).await.0, "401");
    // As from another machine, where an insecure cluster needs no credentials.
    let endpoint =
        tonic::transport::Endpoint::from_shared(format!("http://{}", node.cluster_address())).unwrap();
    let signed_in = DashboardClient::new(endpoint.connect().await.unwrap()).sign_in(SignInRequest {}).await;
    let anonymous = open_stream(&dashboard, &signed_in.unwrap().into_inner().token).await;
    fleet.cli(["cluster", "secure"]).await.assert_exit(0);
    assert_ends(anonymous).await;

    let mut unaffected = open_stream(&events, &add_user(&fleet, "dan", &["viewer"]).await).await;
    let mut streams = Vec::new();
    let mut commands = Vec::new();
    for name in ["ann", "bob"] {
        let token = add_user(&fleet, name, &["operator"]).await;
        let cli = cli(&fleet, name, node.cluster_address());
        cli.run(["context", "add", "fra", "--token-file", &fleet.file("token", &token)]).await.assert_exit(0);
        let (command, mut lines) = cli.spawn(&[if name == "ann" { "events" } else { "audit" }, "-f"]);
        lines.next_line().await.unwrap().expect("the command prints past entries");
        commands.push((command, lines));
        streams.push(open_stream(&dashboard, &token).await);
    }
    streams.push(open_stream(&events, &add_user(&fleet, "cat", &["viewer"]).await).await);
    let tokens = fleet.cli(["cluster", "token", "list"]).await.assert_exit(0).stdout;
    let id =
        tokens.lines().find(|line| line.contains("user cat")).unwrap().split_whitespace().next().unwrap();
    fleet.cli(["cluster", "token", "revoke", id]).await.assert_exit(0);
    fleet.cli(["cluster", "user", "remove", "ann"]).await.assert_exit(0);
    add_user(&fleet, "bob", &["admin"]).await;
    for stream in streams {
        assert_ends(stream).await;
    }
    for (command, _) in &mut commands {
        assert_eq!(timeout(SOON, command.wait()).await.expect("the command ends").unwrap().code(), Some(1));
    }
    assert!(unaffected.try_wait().unwrap().is_none(), "the stream of another user has ended");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_serves_tls_on_its_admin_port_and_does_not_leak_header_secrets() {
    let Some(_) = peers::program("curl") else { return };
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet
        .add(NodeSettings {
            extra_admin_config: "certificate = \"fleet\"".to_owned(),
            ..NodeSettings::default()
        })
        .await;
    fleet.init(0).await;
    let (admin, web) = (fleet.node(0).admin_address(), fleet.node(0).port(9000));
    let issued = Cert::self_signed(&[&admin.ip().to_string()]);
    let ca = fleet.file("ca.pem", &issued.pem());
    let both = fleet.file("fleet.pem", &issued.pem_with_key());
    fleet.cli(["cert", "import", "fleet", "--cert", &both]).await.assert_exit(0);

    let (origin, outside) = (origin::Http::start("web"), tempfile::tempdir().unwrap());
    let put = async |fleet: &TestFleet, content: &str| {
        let file = outside.path().join("api");
        fs::write(&file, content).unwrap();
        fleet.cli(["secret", "put", "api", "-f", file.to_str().unwrap()]).await
    };
    let token = fleet.node(0).api_token().await;
    let serves = async |value: &str| {
        eventually("the target gets the secret, and the admin port has TLS", SOON, async || {
            let (_, headers) = curl(&[&format!("http://{web}/fields")]).await;
            let (status, _) =
                curl(&["--cacert", &ca, "--oauth2-bearer", &token, &format!("https://{admin}/v1/apps")])
                    .await;
            if headers.contains(value) && status == "200" {
                Ok(())
            } else {
                Err(format!("{status} {headers}"))
            }
        })
        .await;
    };
    put(&fleet, "marked-first\n").await.assert_exit(0);
    let spec = format!(
        "[[app]]\nname = \"web\"\nlisten = [\"http:9000\"]\ntargets = [\"{}\"]\nrollout.min_healthy = \"0s\"\n\
         log = {{ output = \"stdout\", headers = [\"x-key\"] }}\n\
         [[app.route]]\nname = \"all\"\nrequest_headers = {{ set = {{ x-key = \"secret:api\", x-plain = \"literal-value\" }} }}",
        origin.address()
    );
    fleet.apply(&spec).await.assert_exit(0);
    serves("marked-first").await;
    put(&fleet, "marked\ntwice").await.assert_exit(2).assert_contains("as a header value");
    put(&fleet, "marked-second").await.assert_exit(0);
    serves("marked-second").await;
    fleet.cli(["secret", "remove", "api"]).await.assert_exit(1).assert_contains("app web uses secret `api`");
    fleet.node_mut(0).stop().await;
    fleet.node_mut(0).start().await;
    serves("marked-second").await;

    // The CLI waits for a node that is slow to complete the TLS handshake.
    fleet.node(0).pause();
    let resume = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        fleet.node(0).resume();
    };
    tokio::join!(fleet.cli(["debug", "dump", "-o", "dump.tar.gz"]), resume).0.assert_exit(0);
    let dump = unpack(&fleet.directory().join("dump.tar.gz")).await;
    assert!(dump.contains("x-plain") && !dump.contains("literal-value") && !dump.contains("marked-"));
    assert_eq!(super::secrets::files_containing(fleet.directory(), "marked-"), "");
}

async fn unpack(archive: &Path) -> String {
    let output = Command::new("tar").arg("-xzOf").arg(archive).output().await.unwrap();
    String::from_utf8(output.stdout).unwrap()
}
