//! Builds and runs the example filter from `docs/filters.md`.

use std::{fs, net::TcpListener, path::Path, process::Command};

use flotilla_chaos_tests::{client::get, filters, poll::eventually, process::SOON};

use crate::PROGRAM;

/// Returns the first fenced code block in `language` that starts with `prefix`.
fn code_block<'a>(page: &'a str, language: &str, prefix: &str) -> &'a str {
    let opening = format!("```{language}\n");
    let blocks = page.split(&opening).skip(1).filter_map(|rest| rest.split("```").next());
    let mut found = blocks.filter(|block| block.starts_with(prefix));
    found.next().unwrap_or_else(|| panic!("no {language} block starts with `{prefix}`"))
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_example_filter_in_the_docs_responds_to_a_request() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("../docs/filters.md")).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let at = |name: &str| directory.path().join(name);
    // The manifest that `cargo new` and `cargo add` would create, locked to the versions of the other test filters.
    let package = "[package]\nname = \"greet\"\nedition = \"2024\"\n\n[workspace]\n\n[dependencies]\nproxy-wasm = \"0.2\"\n";
    fs::write(at("Cargo.toml"), package).unwrap();
    fs::copy(root.join("filters/Cargo.lock"), at("Cargo.lock")).unwrap();
    fs::create_dir(at("src")).unwrap();
    fs::write(at("src/lib.rs"), code_block(&page, "rust", "use proxy_wasm")).unwrap();
    let build = page.lines().find_map(|line| line.trim().strip_prefix("cargo rustc ")).unwrap();
    let Some(built) = filters::build(directory.path(), &format!("rustc {build}")) else { return };
    fs::copy(built.join("greet.wasm"), at("greet.wasm")).unwrap();

    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let target = flotilla_chaos_tests::origin::Http::start("target");
    let spec = code_block(&page, "toml", "# greet.toml").replace("8080", &format!("127.0.0.1:{port}"));
    fs::write(at("greet.toml"), spec.replace("127.0.0.1:3000", &target.address().to_string())).unwrap();
    let mut proxy = Command::new(PROGRAM);
    proxy.args(["proxy", "-f"]).arg(at("greet.toml")).env("FLOTILLA_UNDER_TEST", "1");
    let mut proxy = proxy.spawn().unwrap();
    let response =
        eventually("the filter responds", SOON, async || get(([127, 0, 0, 1], port).into(), "/hello").await);
    let response = response.await;
    proxy.kill().and_then(|()| proxy.wait()).unwrap();
    assert_eq!(response.1, "Hello from a filter\n");
}
