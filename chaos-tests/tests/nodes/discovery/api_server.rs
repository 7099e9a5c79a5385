//! A real Kubernetes API server with etcd and RBAC. It runs no controllers, so tests write `EndpointSlices` themselves.

use std::{fs, net::Ipv4Addr, path::PathBuf, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_chaos_tests::poll::eventually;
use flotilla_test_tls::{Cert, Params};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Child;

use super::{TARGET_PORT, curl, manifest, spawn_server};

const ADMIN_TOKEN: &str = "admin-token";
/// How long the Kubernetes API server may take to start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct ApiServer {
    address: Ipv4Addr,
    process: Option<Child>,
    _etcd: Child,
    directory: TempDir,
}

impl ApiServer {
    /// Starts a Kubernetes API server with the objects of `deploy/kubernetes.yaml`. Its directory has `ca.pem`, and
    /// `client.pem` with `client.key` for the user `proxy`.
    pub(crate) async fn start(address: Ipv4Addr) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: String| fs::write(directory.path().join(name), text).unwrap();
        let ca = Cert::ca("test CA");
        write("ca.pem", ca.pem());
        for (file, name) in [("server", &*address.to_string()), ("client", "proxy")] {
            Params::leaf(&[name]).common_name(name).signed_by(&ca).write_files(directory.path(), file);
        }
        write("tokens.csv", format!("{ADMIN_TOKEN},admin,admin,system:masters\n"));
        let etcd = spawn_server("etcd", "--data-dir etcd --unsafe-no-fsync", directory.path());
        let mut server = Self { address, process: None, _etcd: etcd, directory };
        server.restart().await;
        for object in manifest::objects() {
            server.apply(&object).await;
        }
        server
    }

    fn url(&self) -> String {
        format!("https://{}:6443", self.address)
    }

    /// Returns a kubeconfig for this server. `user` holds the fields of the user, in YAML flow style.
    pub(crate) fn kubeconfig(&self, user: &str) -> String {
        let (url, ca) = (self.url(), STANDARD.encode(fs::read(self.file("ca.pem")).unwrap()));
        format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
             clusters:\n- cluster:\n    certificate-authority-data: {ca}\n    server: {url}\n  name: test\n\
             contexts:\n- context:\n    cluster: test\n    user: test\n  name: test\n\
             users:\n- name: test\n  user: {{ {user} }}\n"
        )
    }

    /// Writes an `EndpointSlice` for `service` to the test's Kubernetes API server.
    pub(crate) async fn put_slice(&self, service: &str, name: &str, pods: &[Value]) {
        let is_v6 = pods.iter().any(|pod| pod["addresses"][0].as_str().unwrap().contains(':'));
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": { "name": name, "labels": { "kubernetes.io/service-name": service } },
            "addressType": if is_v6 { "IPv6" } else { "IPv4" },
            "ports": [{ "name": "admin", "port": 9 }, { "name": "http", "port": TARGET_PORT }],
            "endpoints": pods,
        });
        self.apply(&slice.to_string()).await;
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) async fn kill(&mut self) {
        self.process.take().expect("the server runs").kill().await.unwrap();
    }

    /// Starts the process of the Kubernetes API server, and waits until it is ready.
    pub(crate) async fn restart(&mut self) {
        let arguments = "--etcd-servers http://127.0.0.1:2379 --advertise-address 10.0.1.250 \
            --tls-cert-file server.pem --tls-private-key-file server.key --client-ca-file ca.pem \
            --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/24 \
            --service-account-issuer https://kubernetes.test --service-account-key-file server.pem \
            --service-account-signing-key-file server.key";
        let arguments = format!("{arguments} --bind-address {}", self.address);
        self.process = Some(spawn_server("kube-apiserver", &arguments, self.directory.path()));
        eventually("the API server is ready", START_TIMEOUT, async || {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let log = || fs::read_to_string(self.file("kube-apiserver.log")).unwrap();
            self.request("GET", "/readyz", "")
                .await
                .and(self.request("GET", "/api/v1/namespaces/default", "").await)
                .map_err(|error| format!("{error}: {:?}", log().lines().last()))
        })
        .await;
    }

    /// Sends a request to the Kubernetes API as an administrator. A PATCH request is a server-side apply.
    pub(super) async fn request(&self, method: &str, path: &str, body: &str) -> Result<String, String> {
        let content_type = if method == "PATCH" { "apply-patch+yaml" } else { "json" };
        let (ca, header) = (self.file("ca.pem"), format!("Content-Type: application/{content_type}"));
        let url = format!("{}{path}", self.url());
        curl(
            ADMIN_TOKEN,
            &["--cacert", ca.to_str().unwrap(), "-X", method, "-H", &header, "--data-raw", body, &url],
        )
        .await
    }

    /// Creates or replaces a Kubernetes object, given as YAML or JSON, in the namespace `default` of the test API
    /// server. Unknown fields are errors.
    pub(super) async fn apply(&self, text: &str) {
        let object = flotilla_spec::parse_untyped_yaml(text).unwrap();
        let [version, kind, name] = [&object["apiVersion"], &object["kind"], &object["metadata"]["name"]]
            .map(|field| field.as_str().unwrap());
        let (root, kind) = (if version == "v1" { "api" } else { "apis" }, kind.to_lowercase());
        let path = format!(
            "/{root}/{version}/namespaces/default/{kind}s/{name}?fieldManager=test&fieldValidation=Strict"
        );
        self.request("PATCH", &path, text).await.unwrap();
    }

    /// Returns a new token of a service account in the namespace `default`.
    pub(crate) async fn create_token(&self, account: &str) -> String {
        let path = format!("/api/v1/namespaces/default/serviceaccounts/{account}/token");
        let response = self
            .request("POST", &path, &json!({ "spec": { "expirationSeconds": 7 * 24 * 3600 } }).to_string())
            .await
            .unwrap();
        serde_json::from_str::<Value>(&response).unwrap()["status"]["token"].as_str().unwrap().to_owned()
    }
}

/// Returns the Kubernetes `EndpointSlice` entry of a ready pod at 10.0.1.`number`.
pub(crate) fn pod(number: u8, zone: &str) -> Value {
    json!({ "addresses": [format!("10.0.1.{number}")], "zone": zone, "targetRef": { "uid": number.to_string() } })
}

pub(crate) fn with_conditions(mut pod: Value, ready: bool, terminating: bool) -> Value {
    pod["conditions"] =
        json!({ "ready": ready, "serving": ready || terminating, "terminating": terminating });
    pod
}
