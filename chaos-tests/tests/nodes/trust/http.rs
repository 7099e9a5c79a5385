//! Who may use the HTTP API of a closed cluster from another machine.

use std::process::Command;

use flotilla_chaos_tests::peers;
use serde_json::Value;

use crate::machines::{address, machines, members, nodes};

/// Status of the answer, and its document.
fn ask(verb: &str, path: &str, token: &str, body: &str) -> (String, Value) {
    let url = format!("http://{}:7401{path}", address(1));
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--show-error",
        "--max-time",
        "20",
        "--request",
        verb,
        "--write-out",
        "\n%{http_code}",
    ]);
    curl.args(["--header", "content-type: application/json", "--data", body, &url]);
    if !token.is_empty() {
        curl.args(["--header", &format!("authorization: Bearer {}", token.trim())]);
    }
    let said = String::from_utf8(curl.output().unwrap().stdout).unwrap();
    let (document, status) = said.rsplit_once('\n').unwrap();
    (status.to_owned(), serde_json::from_str(document).unwrap_or_default())
}

#[tokio::test]
async fn tokens_let_programs_in_and_each_may_what_its_user_may() {
    let Some(_) = peers::program("curl") else { return };
    if !machines() {
        return;
    }
    let fleet = nodes(2).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.exits(0);
    members(&fleet, 2).await;
    let add = async |name: &str, more: &[&str]| {
        let words = [&["cluster", "user", "add", name, "--role"], more].concat();
        fleet.cli_at(0, words).await.exits(0).stdout
    };
    let viewer = add("viewer", &["viewer"]).await;
    let deployer = add("deployer", &["deployer", "--app", "shop-*"]).await;
    let app = |name: &str| {
        format!(r#"{{"apps":[{{"spec":{{"name":"{name}","listen":[0],"targets":["127.0.0.1:9"]}}}}]}}"#)
    };
    let check = |verb, path, token: &str, body: &str, (status, code): (&str, &str)| {
        let (found, document) = ask(verb, path, token, body);
        let said = document["code"].as_str().unwrap_or_default();
        assert_eq!((found.as_str(), said), (status, code), "{verb} {path}: {document}");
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
    // The other node knows him as well, and the audit says who it was.
    fleet.cli_at(0, ["audit"]).await.exits(0).says("deployer from 198.18.0.254");
    fleet.cli_at(0, ["cluster", "user", "remove", "deployer"]).await.exits(0);
    check("DELETE", "/v1/apps/shop-web", &deployer, "", ("403", "E0610"));
}
