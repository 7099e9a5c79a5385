//! Runs filters on a node, through applies and reloads.

use flotilla_chaos_tests::{client::get, filters, origin::Http, process::TestFleet, spec};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{PROGRAM, half_dead::reload};

#[tokio::test]
async fn a_reload_keeps_the_shared_data() {
    let Some(modules) = filters::modules() else { return };
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    std::fs::copy(modules.join("counts.wasm"), fleet.directory().join("counts.wasm")).unwrap();
    let filter = "filter = [{ name = 'counts', wasm = 'counts.wasm', timeout = '1s' }]";
    fleet.apply(&spec::app("web", "'http:8080'", &[origin.address()], filter)).await.assert_exit(0);
    get(fleet.node(0).port(8080), "/").await.unwrap();
    // The old process still accepts for a moment, so only the second reload shows that the data has moved.
    reload(&fleet).await;
    reload(&fleet).await;
    let (_, body) = get(fleet.node(0).port(8080), "/").await.unwrap();
    assert!(body.starts_with("request 2\n"), "{body}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_guard_applies_despite_a_trailer_and_while_another_app_compiles() {
    let Some(modules) = filters::modules() else { return };
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    std::fs::copy(modules.join("guard.wasm"), fleet.directory().join("guard.wasm")).unwrap();
    let filter = "filter = [{ name = 'guard', wasm = 'guard.wasm', timeout = '1s' }]";
    let app = |name, listen, settings: &str| spec::app(name, listen, &[origin.address()], settings);
    fleet.apply(&app("web", "'http:8080'", filter)).await.assert_exit(0);
    let (mut client, mut status) = (TcpStream::connect(fleet.node(0).port(8080)).await.unwrap(), [0; 12]);
    let request = b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n6\r\nattack\r\n0\r\nx-sum: 1\r\n\r\n";
    client.write_all(request).await.unwrap();
    client.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 403");

    let slow =
        fleet.file("slow.toml", &app("slow", "'http:8081'", &format!("{filter}\nlabels.fault = 'slow'")));
    fleet.cli(["app", "apply", "-f", &slow, "--no-wait"]).await.assert_exit(0);
    fleet.apply(&app("web", "'http:8080'", "access.allow = ['192.0.2.1']")).await.assert_exit(0);
    assert!(!get(fleet.node(0).port(8080), "/").await.is_ok_and(|(status, _)| status.is_success()));
}
