//! Tests the HTTPS examples in the docs: their spec files are applied and their commands are run.

use std::{fs, path::Path, process::Command};

use flotilla_chaos_tests::{
    origin, peers,
    process::{SOON, TestFleet},
};

use super::{
    acme_server::{AcmeServer, HTTP_PORT},
    orders::wait_for_https_on_all_nodes,
};
use crate::PROGRAM;

/// Returns the first TOML block of a doc page that contains `needle`, and the `flotilla` commands that follow it.
fn example(page: &str, needle: &str) -> (String, Vec<String>) {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page);
    let page = fs::read_to_string(page).unwrap();
    let mut parts = page.split("```toml\n").skip(1).filter_map(|part| part.split_once("```\n"));
    let (file, after) = parts.find(|(file, _)| file.contains(needle)).unwrap();
    let block = after.trim_start().strip_prefix("```sh\n").and_then(|rest| rest.split("```").next());
    let commands = block.unwrap_or_default().lines().filter_map(|line| line.strip_prefix("flotilla "));
    let command = |line: &str| line.split(['#', '>']).next().unwrap().trim().to_owned();
    (file.to_owned(), commands.map(command).collect())
}

async fn run(fleet: &TestFleet, commands: &[String]) -> String {
    assert!(commands.len() >= 2, "{commands:?}");
    let mut output = String::new();
    for command in commands {
        output = fleet.cli(command.split_whitespace()).await.assert_exit(0).stdout;
    }
    output
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_first_example_in_the_docs_enables_https_on_all_nodes() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let Some(acme) = AcmeServer::start(&fleet, 1).await else { return };
    acme.install_ca(&fleet).await;
    let echo = origin::Http::start("in");
    let (file, commands) = example("https.md", "shop.example");
    // Use the test ACME server instead of Let's Encrypt, and unprivileged ports.
    let rest = file.lines().filter(|line| !line.starts_with("[acme]") && !line.starts_with("terms_agreed"));
    let file = rest.collect::<Vec<_>>().join("\n");
    let file = file
        .replace("port = 80", &format!("port = {HTTP_PORT}"))
        .replace("https:443", "https:9443")
        .replace("10.0.0.11:3000", &echo.address().to_string());
    let file = acme.settings("") + &file;
    assert!(file.contains(":14000/dir") && !file.contains("letsencrypt"), "{file}");
    fleet.file("shop.toml", &file);
    let output = run(&fleet, &commands).await;
    assert!(output.contains("shop.example"), "{output}");
    wait_for_https_on_all_nodes(&fleet, 9443, "shop.example", &acme.root(), SOON).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_internal_ca_example_needs_only_one_apply() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Http::start("in");
    let (file, commands) = example("https.md", "hello.internal");
    fleet.file("hello.toml", &file.replace("127.0.0.1:3000", &echo.address().to_string()));
    let root = fleet.file("ca.pem", &run(&fleet, &commands).await);
    wait_for_https_on_all_nodes(&fleet, 8443, "hello.internal", Path::new(&root), SOON).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_dashboard_served_as_an_app_requires_a_token() {
    let Some(_) = peers::program("curl") else { return };
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let (file, _) = example("dashboard.md", "https:7443");
    // The targets are the admin ports of the shipped node files.
    let file = crate::deploy::node_configs().iter().fold(file, |file, node| {
        let shipped = node.admin_listen.to_string();
        assert!(file.contains(&shipped), "{shipped} is not in {file}");
        file.replace(&shipped, "ADMIN")
    });
    let admin = fleet.node(0).admin_address().to_string();
    fleet.apply(&file.replace("\"ADMIN\", ", "").replace("ADMIN", &admin)).await.assert_exit(0);
    let root = fleet.file("ca.pem", &fleet.cli(["cert", "ca"]).await.assert_exit(0).stdout);
    let add = ["cluster", "user", "add", "ann", "--role", "viewer"];
    let token = fleet.cli(add).await.assert_exit(0).stdout;
    wait_for_https_on_all_nodes(&fleet, 7443, "fleet.example", Path::new(&root), SOON).await;
    let fetch = |path: &str, more: &[&str]| {
        let run = Command::new("curl")
            .args(["-sS", "--max-time", "10", "--cacert", &root, "-w", "\n%{http_code}"])
            .args(["--resolve", &format!("fleet.example:7443:{}", fleet.port(7443)[1].ip())])
            .args(more)
            .arg(format!("https://fleet.example:7443{path}"))
            .output()
            .unwrap();
        String::from_utf8(run.stdout).unwrap()
    };
    let page = fetch("/", &[]);
    assert!(page.contains("<title>") && page.ends_with("200"), "{page}");
    // The proxy connects from the node's own host, where root has full access. Proxied requests must not inherit that.
    let refused = fetch("/v1/apps", &[]);
    assert!(refused.ends_with("401"), "{refused}");
    let authorized = fetch("/v1/apps", &["-H", &format!("Authorization: Bearer {}", token.trim())]);
    assert!(authorized.contains("\"fleet\"") && authorized.ends_with("200"), "{authorized}");
}
