//! Tests the rollout of an app that serves a directory.

use std::fs;

use flotilla_chaos_tests::{
    client,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};

use crate::PROGRAM;

mod browser;
mod bundles;

#[tokio::test]
async fn a_version_whose_root_is_missing_or_not_allowed_gets_no_traffic() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let allowed = fleet.directory().join("www");
    fs::create_dir_all(allowed.join("one")).unwrap();
    fs::write(allowed.join("one/index.html"), "one").unwrap();
    fleet
        .add(NodeSettings {
            extra_config: format!("[files]\nroots = [{allowed:?}]"),
            ..NodeSettings::default()
        })
        .await;
    fleet.init(0).await;
    let app = |root: &std::path::Path| {
        format!(
            "[[app]]\nname = 'web'\nlisten = ['http:8080']\nroute = [{{ files.root = {root:?} }}]
            rollout = {{ min_healthy = '0s', healthy_deadline = '3s' }}"
        )
    };
    fleet.apply(&app(&allowed.join("one"))).await.assert_exit(0);
    for (root, reason) in [(allowed.join("two"), "No such file"), (fleet.directory().into(), "[files] roots")]
    {
        let output = fleet.apply(&app(&root)).await.assert_contains(reason);
        assert_ne!(output.code, Some(0), "{output}");
        assert_eq!(client::get(fleet.node(0).port(8080), "/").await.unwrap().1, "one");
    }

    fs::remove_dir_all(allowed.join("one")).unwrap();
    eventually("the status names the root", SOON, async || {
        let output = fleet.cli(["status"]).await;
        let root = format!("root {}", allowed.join("one").display());
        if output.stdout.contains(&root) && output.stdout.contains("critical") {
            Ok(())
        } else {
            Err(output.to_string())
        }
    })
    .await;
    // The old process lacks the root too, so it is no reason to keep that process.
    let config = fleet.directory().join(fleet.node(0).name()).join("node.toml");
    fleet.cli(["node", "upgrade", "-f", config.to_str().unwrap()]).await.assert_exit(0);
}

#[tokio::test]
async fn nodes_that_have_lost_a_root_leave_the_load_balancer_if_another_has_it() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let [root, moved] = ["www/site", "moved"].map(|name| fleet.directory().join(name));
    fs::create_dir_all(&root).unwrap();
    // The nodes share a disk, but only the first one accepts a link at `root`.
    for allowed in [&root, root.parent().unwrap(), root.parent().unwrap()] {
        let extra_config = format!("[files]\nroots = [{allowed:?}]");
        let node = fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
        if node == 0 { fleet.init(0).await } else { fleet.join(node, 0).await }
    }
    fleet.wait_until_settled().await;
    let app = format!(
        "[[app]]\nname = 'web'\nlisten = ['http:8080']\nroute = [{{ files.root = {root:?} }}]
        rollout.min_healthy = '0s'"
    );
    fleet.apply(&app).await.assert_exit(0);
    let wait_for_readiness = async |expected: [u16; 3]| {
        eventually(&format!("the nodes respond with {expected:?}"), SOON, async || {
            let mut statuses = Vec::new();
            for node in 0..3 {
                statuses.push(client::get(fleet.node(node).admin_address(), "/readyz?port=8080").await?.0);
            }
            if statuses == expected { Ok(()) } else { Err(format!("{statuses:?}")) }
        })
        .await;
    };
    fs::rename(&root, &moved).unwrap();
    std::os::unix::fs::symlink(&moved, &root).unwrap();
    wait_for_readiness([200, 503, 503]).await;
    fs::remove_file(&root).unwrap();
    fs::rename(&moved, &root).unwrap();
    wait_for_readiness([200; 3]).await;
}
