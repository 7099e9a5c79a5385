//! Runs the nodes of `deploy/kubernetes.yaml` as the kubelet would, each in its own network namespace.

use std::{fs, path::Path, process::Stdio};

use flotilla_chaos_tests::{poll::eventually, process::SOON};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::app;
use crate::{
    PROGRAM,
    machines::{address, setup_machines},
};

/// The directory, private to the test's mount namespace, with the files of the simulated pods.
const PODS: &str = "/run/netns/pods";

fn text() -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/kubernetes.yaml")).unwrap()
}

/// Returns the Kubernetes objects in `deploy/kubernetes.yaml`, as YAML.
pub(super) fn objects() -> Vec<String> {
    text().split("\n---\n").map(str::to_owned).collect()
}

fn object(kind: &str) -> Value {
    let mut objects = objects().into_iter().map(|text| flotilla_spec::parse_untyped_yaml(&text).unwrap());
    objects.find(|object| object["kind"] == kind).unwrap()
}

/// Starts a pod of the `StatefulSet` on a test machine, with the volumes and environment variables that the Kubernetes
/// manifest specifies.
fn start_pod(ordinal: u8) -> Child {
    let (set, name) = (object("StatefulSet"), format!("flotilla-{ordinal}"));
    let (pod, mut script) = (&set["spec"]["template"]["spec"], String::new());
    let list = |value: &Value| value.as_array().unwrap().clone();
    for mount in list(&pod["containers"][0]["volumeMounts"]) {
        let volume = list(&pod["volumes"])
            .into_iter()
            .find(|volume| volume["name"] == mount["name"])
            .unwrap_or_default();
        let source =
            volume["secret"]["secretName"].as_str().or(volume["configMap"]["name"].as_str()).unwrap_or(&name);
        let path = mount["mountPath"].as_str().unwrap();
        script += &format!("mkdir -p {PODS}/{source} {path}; mount --bind {PODS}/{source} {path}\n");
    }
    let mut command = Command::new("ip");
    for variable in list(&pod["containers"][0]["env"]) {
        let value = variable["value"]
            .as_str()
            .map_or(name.clone(), |value| value.replace("$(FLOTILLA_NODE_NAME)", &name));
        command.env(variable["name"].as_str().unwrap(), value);
    }
    script += &format!("exec {PROGRAM} node run -f /etc/flotilla/node.toml");
    command.args(["netns", "exec", &format!("m{}", ordinal + 1), "sh", "-ec", &script]);
    command
        .envs(flotilla_panics::child_environment())
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

/// Writes the host names of the first `count` simulated Kubernetes pods to `/etc/hosts`, in place of their DNS records.
fn publish_names(count: u8) {
    let record = |ordinal| format!("{} flotilla-{ordinal}.flotilla\n", address(ordinal + 1));
    fs::write("/etc/hosts", (0..count).map(record).collect::<String>()).unwrap();
}

/// Runs a CLI command in the test's first pod until it succeeds with `text` in its output, and returns that output.
async fn exec(arguments: &str, text: &str) -> String {
    let script = format!("ip netns exec m1 {PROGRAM} --addr {} {arguments}", address(1));
    eventually(&format!("`{arguments}` prints {text}"), SOON * 2, async || {
        let mut command = Command::new("sh");
        // The CLI stores its context in the home directory.
        command.args(["-c", &script]).env("HOME", PODS).env_remove("XDG_CONFIG_HOME");
        let output = command.output().await.unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() && stdout.contains(text) { Ok(stdout) } else { Err(format!("{output:?}")) }
    })
    .await
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_fourth_pod_joins_by_itself_and_reaches_the_load_balancer_although_its_dns_record_is_late() {
    if !setup_machines() {
        return;
    }
    let mounts = format!(
        "mkdir -p {PODS}/flotilla {PODS}/flotilla-join {PODS}/upper {PODS}/work; mount -t tmpfs none /var/lib
         mount -t overlay -o lowerdir=/etc,upperdir={PODS}/upper,workdir={PODS}/work none /etc
         rm -f /etc/hosts /etc/resolv.conf; echo 'hosts: files' > /etc/nsswitch.conf"
    );
    assert!(Command::new("sh").args(["-ec", &mounts]).status().await.unwrap().success());
    fs::write(
        format!("{PODS}/flotilla/node.toml"),
        object("ConfigMap")["data"]["node.toml"].as_str().unwrap(),
    )
    .unwrap();
    publish_names(0);
    let _pods = [0, 1, 2].map(start_pod);
    publish_names(3);

    // The instructions at the top of the manifest.
    exec("cluster init --name fra", "").await;
    let instructions = text();
    let create =
        instructions.lines().find_map(|line| Some(line.split_once("/flotilla cluster token")?.1)).unwrap();
    let token = exec(&format!("cluster token{}", create.trim_end_matches([' ', '|'])), "").await;
    assert!(
        instructions.contains("kubectl create secret generic flotilla-join --from-file=token=/dev/stdin")
    );
    fs::write(format!("{PODS}/flotilla-join/token"), token).unwrap();
    exec("cluster status -o json", "\"votersLive\": 3").await;
    fs::write(format!("{PODS}/web.toml"), app("web", 8080, "127.0.0.1:1", "check = \"none\"")).unwrap();
    exec(&format!("app apply -f {PODS}/web.toml"), "").await;

    let _fourth = start_pod(3);
    exec("cluster status", "flotilla-3").await;
    publish_names(4);
    for machine in 1..=4 {
        exec("balancer export haproxy", &format!("{}:8080", address(machine))).await;
    }
}
