//! Tests `docker:` targets against a real Docker engine, which gives a free address to the next container that starts.

use std::{fs, path::Path};

use flotilla_chaos_tests::{
    client::get,
    network, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use tokio::process::{Child, Command};

use super::{NETWORK, app, spawn_server, wait_for_stale_targets, wait_for_status};
use crate::PROGRAM;

const SOCKET: &str = "/run/engine.sock";

async fn shell(directory: &Path, script: &str) -> Result<String, String> {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(directory).env("DOCKER_HOST", format!("unix://{SOCKET}"));
    let output = command.env("DOCKER_CONFIG", directory).output().await.unwrap();
    let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(out) } else { Err(error) }
}

/// Connects the node to the engine. Without it, the node sees what it does while the engine starts its containers.
fn start_relay(directory: &Path) -> Child {
    let relay = format!("socat UNIX-LISTEN:/run/relay.sock,fork,unlink-early UNIX-CONNECT:{SOCKET}");
    spawn_server("unshare", &format!("--pid --fork --kill-child {relay}"), directory)
}

#[tokio::test]
#[ignore = "long scenario"]
async fn no_request_reaches_a_container_that_gets_an_address_while_the_engine_is_away() {
    if ["dockerd", "docker", "busybox", "socat"].map(peers::program).contains(&None)
        || !network::enter_namespace(&format!(
            "{NETWORK}; mkdir -p /etc/docker; mount -t tmpfs none /etc/docker"
        ))
    {
        return;
    }
    let mut fleet = TestFleet::empty(PROGRAM);
    let directory = &fleet.directory().to_owned();
    let options =
        "--data-root /run/data --storage-driver vfs --iptables=false --ip-masq=false --userland-proxy=false";
    let options = format!("-H unix://{SOCKET} {options} --default-ulimit nofile=1000:1000");
    let _engine = spawn_server(peers::program("dockerd").unwrap().to_str().unwrap(), &options, directory);
    fs::create_dir(directory.join("image")).unwrap();
    fs::copy(peers::program("busybox").unwrap(), directory.join("image/busybox")).unwrap();
    eventually("the engine runs", 2 * SOON, async || {
        shell(directory, "tar -C image -c . | docker import - site").await
    })
    .await;
    let start = async |name: &str| {
        let serve = format!("echo {name} >/index.html; exec /busybox httpd -f -p 3000");
        let run =
            format!("docker run -d --name {name} -l app={name} --expose 3000 site /busybox sh -c '{serve}'");
        shell(
            directory,
            &format!("{run} >/dev/null; docker inspect -f '{{{{.NetworkSettings.IPAddress}}}}' {name}"),
        )
        .await
        .unwrap()
    };
    let address = start("shop").await;
    let mut relay = start_relay(directory);
    let environment = vec![("DOCKER_HOST".to_owned(), "unix:///run/relay.sock".to_owned())];
    fleet.add(NodeSettings { environment, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let shop = |more| app("shop", 8080, "docker:app=shop", more);
    fleet.apply(&shop(r#"check = { interval = "1h" }"#)).await.assert_exit(0);
    let request = async || get(fleet.node(0).port(8080), "/").await.unwrap();

    relay.kill().await.unwrap();
    wait_for_stale_targets(&fleet, "docker", 1).await;
    assert_eq!(request().await.1, "shop\n");
    // Neither a client nor a regular check notices that the container is gone.
    shell(directory, "docker rm -f shop").await.unwrap();
    wait_for_status(&fleet, "shop", "\"endpoints\":0").await;
    assert_eq!(start("admin").await, address);
    assert_eq!(request().await.0, 503);

    start("shop").await;
    let _relay = start_relay(directory);
    eventually("the shop is served again", SOON, async || {
        let (_, body) = request().await;
        assert_ne!(body, "admin\n");
        if body == "shop\n" { Ok(()) } else { Err(body) }
    })
    .await;
    shell(directory, "docker rm -f shop admin").await.unwrap();
}
