//! Tests nginx as an external load balancer, whose upstreams a watched export keeps current.

use std::{net::SocketAddr, path::Path, process::Command};

use flotilla_chaos_tests::{
    load::Load,
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
};

use super::support::{Process, fleet_with_web, wait_until_forwarding, watch_export};

/// Starts nginx with `server` in its `stream` block, and the export that reloads it.
pub(crate) async fn start(fleet: &TestFleet, nginx: &Path, port: u16, server: &str) -> [Process; 2] {
    let placeholder = format!("upstream tcp_{port} {{ server 127.0.0.1:1 down; }}\n");
    let upstreams = fleet.file("upstreams.conf", &placeholder);
    let (module, pid) = (peers::nginx_stream_module(), fleet.directory().join("nginx.pid"));
    let config = format!(
        "{module}pid {};\nerror_log stderr;\ndaemon off;\nevents {{}}\n\
         stream {{ include {upstreams}; server {{ proxy_pass tcp_{port}; {server} }} }}\n",
        pid.display()
    );
    let config = fleet.file("nginx.conf", &config);
    let reload = format!("{} -c {config} -s reload", nginx.display());
    let watch = watch_export(fleet, &["nginx", "--servers-only"], upstreams.as_ref(), &reload);
    // A worker that had started with the placeholder would still reject some clients after the reload.
    eventually("the file is exported", SOON, async || {
        (std::fs::read_to_string(&upstreams).unwrap() != placeholder).then_some(()).ok_or("not yet")
    })
    .await;
    let process = Process::start(Command::new(nginx).args(["-c", &config]), fleet.directory());
    eventually("nginx runs", SOON, async || std::fs::metadata(&pid)).await;
    [watch, process]
}

#[tokio::test]
async fn nginx_tracks_the_nodes_through_a_watched_export() {
    let Some(nginx) = peers::program("nginx") else { return };
    let (mut fleet, _echo) = fleet_with_web().await;
    let frontend = SocketAddr::from((fleet.spare_address(9), 8080));
    let _processes = start(&fleet, &nginx, 8080, &format!("listen {frontend};")).await;
    wait_until_forwarding(frontend).await;

    let (file, address) = (fleet.directory().join("upstreams.conf"), fleet.node(2).port(8080).to_string());
    let wait_for_n3 = async |is_used: bool| {
        eventually(&format!("n3 is used: {is_used}"), SOON, async || {
            let text = std::fs::read_to_string(&file).unwrap();
            let is_listed = text.lines().any(|line| line.contains(&address) && !line.ends_with("down;"));
            if is_listed == is_used { Ok(()) } else { Err(text) }
        })
        .await;
    };
    let load = Load::tcp([frontend]).per_second(100).start();
    fleet.node_mut(2).stop().await;
    wait_for_n3(false).await;
    fleet.node_mut(2).start().await;
    wait_for_n3(true).await;
    load.stop().await.assert_clean();
}
