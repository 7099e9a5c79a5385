//! Authorization of remote HTTP API requests in a secured cluster.

use std::process::Command;

use flotilla_chaos_tests::peers;
use serde_json::Value;

use crate::machines::{address, setup_machines, start_nodes, wait_for_members};

/// Sends an HTTP API request to the first test node, and returns the status and the JSON body of the response.
fn send_request(method: &str, path: &str, token: &str, body: &str) -> (String, Value) {
    let url = format!("http://{}:7401{path}", address(1));
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--show-error",
        "--max-time",
        "20",
        "--request",
        method,
        "--write-out",
        "\n%{http_code}",
    ]);
    curl.args(["--header", "content-type: application/json", "--data", body, &url]);
    if !token.is_empty() {
        curl.args(["--header", &format!("authorization: Bearer {}", token.trim())]);
    }
    let output = String::from_utf8(curl.output().unwrap().stdout).unwrap();
    let (document, status) = output.rsplit_once('\n').unwrap();
    (status.to_owned(), serde_json::from_str(document).unwrap_or_default())
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_bearer_token_has_the_permissions_of_its_user() {
    let Some(_) = peers::program("curl") else { return };
    if !setup_machines() {
        return;
    }
    let fleet = start_nodes(2).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 2).await;
    let add = async |name: &str, extra: &[&str]| {
        let args = [&["cluster", "user", "add", name, "--role"], extra].concat();
        fleet.cli_at(0, args).await.assert_exit(0).stdout
    };
    let viewer = add("viewer", &["viewer"]).await;
    let deployer = add("deployer", &["deployer", "--app", "shop-*"]).await;
    let app = |name: &str| {
        format!(r#"{{"apps":[{{"spec":{{"name":"{name}","listen":[0],"targets":["127.0.0.1:9"]}}}}]}}"#)
    };
    let check = |method, path, token: &str, body: &str, (status, code): (&str, &str)| {
        let (found, document) = send_request(method, path, token, body);
        let error_code = document["code"].as_str().unwrap_or_default();
        assert_eq!((found.as_str(), error_code), (status, code), "{method} {path}: {document}");
    };
    check("GET", "/v1/cluster", "", "", ("401", "E0704"));
    check("GET", "/v1/me", "", "", ("200", ""));
    check("GET", "/v1/cluster", "flotilla-no-token", "", ("403", "E0610"));
    check("GET", "/v1/cluster", &viewer, "", ("200", ""));
    check("GET", "/v1/audit", &viewer, "", ("403", "E0604"));
    check("PUT", "/v1/apps", &viewer, &app("shop-web"), ("403", "E0604"));
    check("PUT", "/v1/apps", &deployer, &app("shop-web"), ("200", ""));
    check("PUT", "/v1/apps", &deployer, &app("other"), ("403", "E0604"));
    check("POST", "/v1/nodes/n1", &deployer, r#"{"action":"drain"}"#, ("403", "E0604"));
    // The audit log records the user and the source address.
    fleet.cli_at(0, ["audit"]).await.assert_exit(0).assert_contains("deployer from 198.18.0.254");
    fleet.cli_at(0, ["cluster", "user", "remove", "deployer"]).await.assert_exit(0);
    check("DELETE", "/v1/apps/shop-web", &deployer, "", ("403", "E0610"));
}
