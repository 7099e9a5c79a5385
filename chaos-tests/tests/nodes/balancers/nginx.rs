//! Tests nginx as an external load balancer on the same host as a node, which updates it through an included
//! configuration file.

use std::process::Command;

use flotilla_chaos_tests::{
    load::Load,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::support::{Process, wait_for_balancer, wait_until_forwarding};
use crate::PROGRAM;

#[tokio::test]
async fn nginx_tracks_the_nodes_through_verified_reloads() {
    let Some(nginx) = peers::program("nginx") else { return };
    let mut fleet = TestFleet::empty(PROGRAM);
    let directory = fleet.directory().to_owned();
    let path = |name: &str| directory.join(name).display().to_string();
    let section = format!(
        "[nginx]\nprogram = \"{}\"\nconfig = \"{}\"\nupstreams = \"{}\"\npid = \"{}\"\n",
        nginx.display(),
        path("nginx.conf"),
        path("upstreams.conf"),
        path("nginx.pid")
    );
    for _ in 0..3 {
        fleet.add(NodeSettings { extra_config: section.clone(), ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "8080", &[echo.address()], "")).await.assert_exit(0);

    let frontend = std::net::SocketAddr::from((fleet.spare_address(9), 8080));
    let module = peers::nginx_stream_module();
    fleet.file("upstreams.conf", "upstream tcp_8080 { server 127.0.0.1:1 down; }\n");
    let config = format!(
        "{module}pid {};\nerror_log stderr;\ndaemon off;\nworker_processes 1;\nevents {{}}\nstream {{\n    include \
         {};\n    server {{ listen {frontend}; proxy_pass tcp_8080; proxy_next_upstream on; }}\n}}\n",
        path("nginx.pid"),
        path("upstreams.conf")
    );
    let file = fleet.file("nginx.conf", &config);
    let _nginx = Process::start(Command::new(nginx).args(["-c", &file]), fleet.directory());
    let add = ["balancer", "add", "nginx", "local", "--node", "n2"];
    fleet.cli(add).await.assert_exit(0);
    wait_for_balancer(&fleet, "local", "in sync", &["n1 ready", "n2 ready", "n3 ready"]).await;
    wait_until_forwarding(frontend).await;
    Load::tcp([frontend]).operations(300).run().await.assert_clean();

    // A reload would end all UDP sessions, so an upstream that nginx does not use must cause none.
    let read = |file: &str| std::fs::read_to_string(file).unwrap();
    let children = format!("/proc/{0}/task/{0}/children", read(&path("nginx.pid")).trim());
    let before = read(&children);
    // The second file is written only after a reload for the first has ended.
    for (name, port) in [("other", 8081), ("third", 8082)] {
        fleet.apply(&spec::app(name, &port.to_string(), &[echo.address()], "")).await.assert_exit(0);
        eventually("the upstream is written", SOON, async || {
            let upstreams = read(&path("upstreams.conf"));
            upstreams.contains(&format!("upstream tcp_{port} ")).then_some(()).ok_or(upstreams)
        })
        .await;
    }
    let after = read(&children);
    assert!(after.split_whitespace().all(|worker| before.contains(worker)), "{before} became {after}");

    let mut held = TcpStream::connect(fleet.node(2).port(8080)).await.unwrap();
    held.write_all(b"whoami\n").await.unwrap();
    held.read_u8().await.unwrap();
    fleet.node(2).signal(Signal::SIGTERM);
    drop(held);
    fleet.node_mut(2).wait_for_exit().await;
    wait_for_balancer(&fleet, "local", "in sync", &["n1 ready", "n2 ready", "n3 maint"]).await;
    let upstreams = std::fs::read_to_string(path("upstreams.conf")).unwrap();
    assert!(
        upstreams
            .lines()
            .any(|line| line.contains(&fleet.node(2).port(8080).to_string()) && line.ends_with("down;"))
    );
    Load::tcp([frontend]).operations(300).run().await.assert_clean();

    // If nginx rejects its main configuration, the previous one stays in effect and the error is reported.
    fleet.file("nginx.conf", &config.replace("proxy_pass tcp_8080", "proxy_passes tcp_8080"));
    fleet.node_mut(2).start().await;
    eventually("the error is reported", SOON, async || {
        let status = super::support::status(&fleet, "local").await;
        let problems = status["problems"].to_string();
        if problems.contains("[emerg]") { Ok(()) } else { Err(problems) }
    })
    .await;
    fleet.file("nginx.conf", &config);
    wait_for_balancer(&fleet, "local", "in sync", &["n1 ready", "n2 ready", "n3 ready"]).await;
}
