//! Tests `k8s:` targets against a real Kubernetes API server, with the RBAC rules of `deploy/kubernetes.yaml`.

use std::{fs, net::SocketAddr, path::Path, process::Stdio};

use flotilla_chaos_tests::{
    client::get,
    load::Load,
    network, origin, peers,
    process::{NodeSettings, TestFleet},
};
use serde_json::json;
use tokio::process::Child;

use super::{
    NETWORK, TARGET_PORT,
    api_server::{ApiServer, pod, with_conditions},
    app, assert_token_is_not_exposed, manifest, start_target, wait_for_stale_targets, wait_for_status,
    wait_for_targets,
};
use crate::PROGRAM;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// Starts a standalone proxy whose kubeconfig has the given `user` entry. Returns the proxy's process and listen
/// address.
fn start_with_kubeconfig(server: &ApiServer, port: u16, user: &str) -> (Child, SocketAddr) {
    let [kubeconfig_file, spec] = ["kubeconfig", "toml"].map(|kind| server.file(&format!("{port}.{kind}")));
    fs::write(&kubeconfig_file, server.kubeconfig(user)).unwrap();
    fs::write(&spec, app("shop", port, &format!("k8s:default/shop:{TARGET_PORT}"), "")).unwrap();
    let mut proxy = tokio::process::Command::new(PROGRAM);
    proxy
        .args(["proxy", "-f"])
        .arg(spec)
        .env("KUBECONFIG", kubeconfig_file)
        .envs(flotilla_panics::child_environment());
    (proxy.stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap(), ([127, 0, 0, 1], port).into())
}

#[tokio::test]
async fn pods_are_targets_through_a_rolling_update_an_outage_and_a_restart() {
    if ["kube-apiserver", "etcd", "curl", "tar"].map(peers::program).contains(&None)
        || !network::enter_namespace(&format!("{NETWORK}; ip address add fd00::9/128 dev lo"))
    {
        return;
    }
    let mut server = ApiServer::start([127, 0, 0, 1].into()).await;
    let _targets: Vec<_> = (1..=6).map(start_target).collect();
    // The second pod is in both slices, and the third is not ready.
    server.put_slice("shop", "a", &[pod(1, "z1"), pod(2, "z2")]).await;
    server.put_slice("shop", "b", &[pod(2, "z2"), with_conditions(pod(3, "z1"), false, false)]).await;

    // The node finds what the kubelet gives a pod.
    let (account, token) = (Path::new(SERVICE_ACCOUNT), server.create_token("flotilla").await);
    fs::create_dir_all(account).unwrap();
    fs::copy(server.file("ca.pem"), account.join("ca.crt")).unwrap();
    fs::write(account.join("token"), &token).unwrap();
    let environment =
        [("KUBECONFIG", ""), ("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("KUBERNETES_SERVICE_PORT", "6443")];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { environment, zone: "z1".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let apps = [
        app("shop", 8080, "k8s:default/shop:http", "check = \"/healthz\""),
        app("local", 8081, "k8s:default/shop:3000", "balance = { zone_aware = true }"),
    ];
    fleet.apply(&apps.concat()).await.assert_exit(0);
    let [shop, local] = [8080, 8081].map(|port| fleet.node(0).port(port));
    wait_for_targets(shop, &[1, 2]).await;
    wait_for_status(&fleet, "shop", "\"endpoints\":2").await;
    wait_for_targets(local, &[1]).await;

    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": { "name": "proxy" },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "flotilla" },
        "subjects": [{ "kind": "User", "name": "proxy" }],
    });
    server.apply(&binding.to_string()).await;
    for (port, user) in [
        (9001, "client-certificate: client.pem, client-key: client.key".to_owned()),
        (9002, format!("token: {token}")),
        (9003, format!("tokenFile: {SERVICE_ACCOUNT}/token")),
        (9005, format!("exec: {{ command: echo, args: ['{}'] }}", json!({ "status": { "token": token } }))),
    ] {
        let (_proxy, address) = start_with_kubeconfig(&server, port, &user);
        wait_for_targets(address, &[1, 2]).await;
    }
    let forbidden =
        app("other", 8082, "k8s:kube-system/dns", "").replace("deadline = \"10s\"", "deadline = \"3s\"");
    fleet.apply(&forbidden).await.assert_contains("cannot list resource \"endpointslices\"");

    // A user who may list but not watch gets the endpoints by polling.
    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": { "name": "list" },
        "rules": [{ "apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list"] }],
    });
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": { "name": "list" },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "list" },
        "subjects": [{ "kind": "ServiceAccount", "name": "list", "namespace": "default" }],
    });
    let service_account =
        json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": { "name": "list" } });
    for object in [role, binding, service_account] {
        server.apply(&object.to_string()).await;
    }
    let user = format!("token: {}", server.create_token("list").await);
    let (_polling_proxy, polling) = start_with_kubeconfig(&server, 9004, &user);
    wait_for_targets(polling, &[1, 2]).await;

    let load = Load::http_keep_alive([shop], "/").clients(4).per_second(400).start();
    let terminating = |number| with_conditions(pod(number, "z1"), false, true);
    server.request("DELETE", &format!("{SLICES}/b"), "").await.unwrap();
    server.put_slice("shop", "a", &[terminating(1), pod(2, "z2"), pod(3, "z1")]).await;
    wait_for_targets(shop, &[2, 3]).await;
    wait_for_targets(polling, &[2, 3]).await;
    server.put_slice("shop", "a", &[terminating(2), terminating(3)]).await;
    wait_for_targets(local, &[2, 3]).await;
    wait_for_status(&fleet, "shop", "all its endpoints are terminating").await;
    fleet.cli(["target", "list", "shop", "--endpoints"]).await.assert_contains("terminating");
    // Requests in progress complete, and none fails before the first health check of a pod that replaces all others.
    let (slow, ()) = tokio::join!(get(shop, "/slow?ms=1000"), async {
        for number in [4, 5, 4, 5] {
            server.put_slice("shop", "a", &[pod(number, "z1")]).await;
            wait_for_targets(shop, &[number]).await;
        }
    });
    assert_eq!(slow.unwrap().0, 200);

    // The token of the old service account becomes invalid, and the node must read the new one when it reconnects.
    server.request("DELETE", "/api/v1/namespaces/default/serviceaccounts/flotilla", "").await.unwrap();
    for object in manifest::objects() {
        server.apply(&object).await;
    }
    let new_token = server.create_token("flotilla").await;
    server.kill().await;
    wait_for_status(&fleet, "shop", "using the last known endpoints").await;
    wait_for_targets(shop, &[5]).await;
    load.stop().await.assert_clean();
    fleet.node_mut(0).kill();
    fleet.node_mut(0).start().await;
    wait_for_targets(shop, &[5]).await;
    wait_for_stale_targets(&fleet, "k8s", 2).await;

    server.restart().await;
    server.put_slice("shop", "a", &[pod(6, "z1")]).await;
    wait_for_status(&fleet, "shop", "401 Unauthorized").await;
    wait_for_targets(shop, &[5]).await;
    fs::write(account.join("token"), &new_token).unwrap();
    wait_for_targets(shop, &[6]).await;
    wait_for_stale_targets(&fleet, "k8s", 0).await;
    assert_token_is_not_exposed(&fleet, &token).await;

    // A pod with both address families is one host, which is reached over IPv6.
    let _v6 = origin::Http::start_at("9", format!("[fd00::9]:{TARGET_PORT}").parse().unwrap()).unwrap();
    let mut dual_stack = pod(6, "z1");
    dual_stack["addresses"][0] = "fd00::9".into();
    server.put_slice("shop", "v6", &[dual_stack]).await;
    wait_for_targets(shop, &[9]).await;
    server.request("DELETE", SLICES, "").await.unwrap();
    wait_for_status(&fleet, "shop", "does not exist, or has no EndpointSlice").await;
}
