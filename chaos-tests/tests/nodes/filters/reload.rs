//! Reloads a node whose filter has shared data.

use flotilla_chaos_tests::{client::get, filters, origin::Http, process::TestFleet, spec};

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
