//! Tests that the WebAssembly modules of filters are distributed to every node, even if nodes die in the meantime.

use std::fs;

use flotilla_api::v1::{PutModuleReply, PutModuleRequest};
use flotilla_chaos_tests::{
    client::get,
    poll::eventually,
    process::{Node, NodeSettings, SOON, TestFleet},
    wasm::noop_filter,
};
use flotilla_spec::{MODULE_PART_BYTES_MAX, ModuleDigest};

use crate::PROGRAM;

/// Returns an incompressible WebAssembly module that is large enough to be uploaded in several parts.
fn large_module(seed: u32) -> Vec<u8> {
    let mut state = seed;
    let next = || {
        // Marsaglia's xorshift generator.
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        state.to_le_bytes()
    };
    noop_filter(&std::iter::repeat_with(next).take(100_000).flatten().collect::<Vec<u8>>())
}

/// Returns the spec of a test app that has a WebAssembly filter and responds to every request with its own name.
fn app(name: &str, port: u16, wasm: &str) -> String {
    format!(
        "[[app]]\nname = \"{name}\"\nlisten = [\"http:{port}\"]\n\
         route = [{{ name = \"all\", respond = {{ status = 200, body = \"{name}\" }} }}]\n\
         filter = [{{ name = \"guard\", wasm = \"{wasm}\" }}]\nrollout = {{ min_healthy = \"100ms\" }}\n"
    )
}

/// Waits until the node serves the app and has saved the app's WebAssembly module next to its Raft store.
async fn wait_for_module(node: &Node, port: u16, app: &str, module: &[u8]) {
    let name = ModuleDigest::of(module).to_string().replace(':', "-");
    let file = node.data_dir().join("served.modules").join(name);
    eventually(&format!("{} has the module of {app}", node.name()), SOON, async || {
        let body = get(node.port(port), "/").await?.1;
        match body == app && file.exists() {
            true => Ok(()),
            false => Err(format!("{body:?}, {}", file.display())),
        }
    })
    .await;
}

/// Uploads one part of a WebAssembly module directly through the gRPC API.
async fn upload_part(
    node: &Node,
    module: ModuleDigest,
    code: &[u8],
    offset: usize,
) -> Result<PutModuleReply, String> {
    let end = code.len().min(offset + MODULE_PART_BYTES_MAX);
    let request = PutModuleRequest {
        module: module.to_string(),
        size: code.len() as u64,
        offset: offset as u64,
        data: code[offset..end].to_vec(),
    };
    let mut client = node.client().await.map_err(|status| status.message().to_owned())?;
    let response = client.put_module(request).await.map_err(|status| status.message().to_owned())?;
    Ok(response.into_inner())
}

#[tokio::test]
async fn a_module_is_distributed_with_its_app_and_persists_on_every_node() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let module = large_module(1);
    let digest = ModuleDigest::of(&module);
    fs::write(fleet.directory().join("guard.wasm"), &module).unwrap();
    let web = fleet.file("web.toml", &app("web", 9011, "guard.wasm"));
    fleet.cli(["app", "plan", "-f", &web]).await.assert_exit(0).assert_contains("1 app changes");
    let uploaded = format!("uploaded module {digest}");
    fleet.cli(["app", "apply", "-f", &web]).await.assert_exit(0).assert_contains(&uploaded);
    for node in fleet.nodes() {
        wait_for_module(node, 9011, "web", &module).await;
    }

    // The fleet now has the module, whether a spec refers to it by file or by digest.
    let mail = fleet.file("mail.toml", &app("mail", 9012, "guard.wasm"));
    let applied = fleet.cli(["app", "apply", "-f", &mail]).await.assert_exit(0);
    assert!(!applied.stderr.contains("uploaded"), "{applied}");
    let printed = fleet
        .cli(["app", "get", "web", "-o", "toml"])
        .await
        .assert_exit(0)
        .assert_contains(&digest.to_string())
        .stdout;
    fleet.apply(&printed).await.assert_exit(0).assert_contains("unchanged");

    let new = fleet.add(NodeSettings { zone: "z4".to_owned(), ..NodeSettings::default() }).await;
    fleet.join(new, 0).await;
    wait_for_module(fleet.node(new), 9011, "web", &module).await;

    // A node that restarts alone has no peer to fetch the module from.
    let backup = fleet.directory().join("backup").display().to_string();
    fleet.cli(["cluster", "backup", &backup]).await.assert_exit(0);
    (0..4).for_each(|node| fleet.node_mut(node).kill());
    fleet.node_mut(new).start().await;
    wait_for_module(fleet.node(new), 9011, "web", &module).await;

    let other = TestFleet::start(PROGRAM, 1).await;
    other.cli(["cluster", "restore", &backup, "--yes"]).await.assert_exit(0);
    wait_for_module(other.node(0), 9011, "web", &module).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_module_outlives_the_leader_that_received_it() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (first, second) = (large_module(2), large_module(3));
    let digest = ModuleDigest::of(&first);
    let leader = fleet.leader().await;
    let mut stored = 0;
    while stored < first.len() {
        let reply = upload_part(fleet.node(leader), digest, &first, stored).await.unwrap();
        stored = usize::try_from(reply.stored).unwrap();
        assert_eq!(reply.complete, stored == first.len());
    }
    let half = upload_part(fleet.node(leader), ModuleDigest::of(&second), &second, 0).await.unwrap();
    assert_eq!((half.stored, half.complete), (MODULE_PART_BYTES_MAX as u64, false));
    fleet.node_mut(leader).kill();

    fleet.apply(&app("web", 9011, &digest.to_string())).await.assert_exit(0);
    // The new leader already has the first part of the second module.
    fs::write(fleet.directory().join("second.wasm"), &second).unwrap();
    let mail = fleet.file("mail.toml", &app("mail", 9012, "second.wasm"));
    fleet.cli(["app", "apply", "-f", &mail]).await.assert_exit(0).assert_contains("uploaded module");
    fleet.node_mut(leader).start().await;
    for node in fleet.nodes() {
        wait_for_module(node, 9011, "web", &first).await;
        wait_for_module(node, 9012, "mail", &second).await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_invalid_or_missing_module_changes_nothing() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let module = noop_filter(b"one");
    let digest = ModuleDigest::of(&module);
    let by_digest = app("web", 9011, &digest.to_string());
    fleet
        .apply(&by_digest)
        .await
        .assert_exit(1)
        .assert_contains("was not uploaded")
        .assert_contains("flotilla app apply -f");

    let web = fleet.file("web.toml", &app("web", 9011, "guard.wasm"));
    let file = fleet.directory().join("guard.wasm");
    for (content, reason) in [
        (None, "No such file"),
        (Some(&module[..module.len() - 2]), "truncated or damaged"),
        (Some(&b"<html>404</html>"[..]), "is not a WebAssembly module"),
    ] {
        if let Some(content) = content {
            fs::write(&file, content).unwrap();
        }
        for subcommand in ["validate", "plan", "apply"] {
            fleet.cli(["app", subcommand, "-f", &web]).await.assert_exit(2).assert_contains(reason);
        }
    }

    // A module that is corrupted in transit is discarded, and can be uploaded again.
    let damaged = noop_filter(b"two");
    let refused = upload_part(fleet.node(0), digest, &damaged, 0).await.unwrap_err();
    assert!(refused.contains("digest mismatch"), "{refused}");
    fleet.apply(&by_digest).await.assert_exit(1);
    fs::write(&file, &module).unwrap();
    fleet.cli(["app", "apply", "-f", &web]).await.assert_exit(0).assert_contains("uploaded module");
    wait_for_module(fleet.node(0), 9011, "web", &module).await;
}

#[tokio::test]
async fn a_restarted_node_serves_its_other_apps_while_a_filter_starts() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    fs::write(fleet.directory().join("guard.wasm"), noop_filter(b"")).unwrap();
    let slow = app("a-slow", 9011, "guard.wasm") + "labels.fault = 'slow-on-demand'\n";
    let plain = app("plain", 9012, "guard.wasm").replace("filter =", "# filter =");
    let file = fleet.file("apps.toml", &(slow + &plain));
    fleet.cli(["app", "apply", "-f", &file]).await.assert_exit(0);
    fleet.node_mut(0).stop().await;
    fleet.node_mut(0).settings_mut().environment.push(("FLOTILLA_IS_SLOW".into(), "1".into()));
    fleet.node_mut(0).start().await;
    eventually("the app without a filter serves", SOON, async || get(fleet.node(0).port(9012), "/").await)
        .await;
    assert!(tokio::net::TcpStream::connect(fleet.node(0).port(9011)).await.is_err());
}
