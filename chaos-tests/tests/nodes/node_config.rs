//! Tests of node settings that depend on the environment: relative paths, and an advertised host name.

use std::{fs, process::Stdio};

use flotilla_chaos_tests::{
    network,
    poll::eventually,
    process::{Cli, NodeSettings, SOON, TestFleet},
    spec,
};

use crate::{
    PROGRAM,
    machines::{add_node, address, setup_machines, start_nodes, wait_for_members},
};

#[tokio::test]
async fn a_token_file_is_found_beside_the_config_file_and_may_have_a_bom() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(1).await;
    fleet.init(0).await;
    let token = fleet.cli(["cluster", "token", "create"]).await.assert_exit(0).stdout;
    fs::create_dir_all(fleet.directory().join("n2")).unwrap();
    fleet.file("n2/join.token", &format!("\u{feff}{}\r\n", token.trim()));
    let settings = NodeSettings {
        join: vec![(address(1), 7400).into()],
        token_file: Some("join.token".into()),
        heartbeat_ms: 400,
        ..NodeSettings::default()
    };
    add_node(&mut fleet, 2, settings).await;
    wait_for_members(&fleet, 2).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn load_balancers_get_the_address_of_an_advertised_name_that_appears_late_and_then_changes() {
    // The test has its own hosts file, and no name server.
    let setup =
        "ip link set lo up; mount -t tmpfs none /mnt; touch /mnt/hosts; mount --bind /mnt/hosts /etc/hosts";
    if !network::enter_namespace(setup) {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let _node = tokio::process::Command::new(PROGRAM)
        .args([
            "node",
            "run",
            "--name=n1",
            "--cluster-listen=0.0.0.0:7400",
            "--cluster-advertise=n1.test:7400",
        ])
        .arg("--data-dir")
        .arg(directory.path().join("data"))
        .envs(flotilla_panics::child_environment())
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let cli = Cli::new(PROGRAM, directory.path(), "127.0.0.1:7400");
    eventually("the cluster is created", SOON, async || {
        let output = cli.run(["cluster", "init"]).await;
        if output.code == Some(0) { Ok(()) } else { Err(output.to_string()) }
    })
    .await;
    let web = spec::app("web", "\"http:8080\"", &["127.0.0.1:1"], "check = \"none\"");
    fs::write(directory.path().join("web.toml"), web).unwrap();
    cli.run(["app", "apply", "-f", "web.toml"]).await.assert_exit(0);
    for ip in ["127.0.0.9", "127.0.0.10"] {
        fs::write("/mnt/hosts", format!("{ip} n1.test\n")).unwrap();
        eventually(&format!("the export has {ip}"), SOON, async || {
            let export = cli.run(["balancer", "export", "haproxy"]).await;
            if export.stdout.contains(&format!("{ip}:8080")) { Ok(()) } else { Err(export.to_string()) }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_mistyped_advertise_is_repaired_by_the_former_settings() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let follower = (fleet.leader().await + 1) % 3;
    let (wrong, right) =
        (format!("{}:7400", fleet.spare_address(1)), fleet.node(follower).cluster_address().to_string());
    for address in [wrong, right] {
        let node = fleet.node_mut(follower);
        node.kill();
        node.settings_mut().extra_cluster_config = format!("advertise = '{address}'");
        node.start().await;
        eventually("the others have the address", SOON, async || {
            let status = format!("{:?}", fleet.node((follower + 1) % 3).status().await.map(|it| it.nodes));
            if status.contains(&format!("{address:?}")) { Ok(()) } else { Err(status) }
        })
        .await;
    }
}
