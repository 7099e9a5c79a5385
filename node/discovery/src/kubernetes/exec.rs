//! Runs the `exec` credential plugin of a kubeconfig, as those of EKS, GKE and AKS have. See "client-go credential
//! plugins" in the Kubernetes reference.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, anyhow, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_node_core::host::{clock, program};
use serde_json::{Value, json};
use tokio::{
    process::Command,
    sync::Mutex,
    time::{Instant, timeout},
};

use super::kubeconfig::field;
use crate::client::error_message;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum time between two runs, however many targets ask and whatever the result was.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// How long a credential is used at most.
const LIFETIME_MAX: Duration = Duration::from_secs(3600);

#[derive(PartialEq)]
pub(super) struct Plugin {
    command: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    install_hint: Option<String>,
    /// A credential is not for another cluster.
    server: String,
}

/// It does not implement `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub(super) struct Credential {
    pub(super) token: Option<String>,
    /// A client certificate and its key, in PEM.
    pub(super) identity: Option<(Vec<u8>, Vec<u8>)>,
    lifetime: Duration,
}

/// The last run of the plugin. The lock is held during a run.
#[derive(Default)]
pub(super) struct Credentials(Mutex<Option<Run>>);

struct Run {
    plugin: Plugin,
    ended_at: Instant,
    result: Result<Credential, String>,
}

impl Credentials {
    pub(super) async fn get(&self, plugin: Plugin) -> anyhow::Result<Credential> {
        let mut last = self.0.lock().await;
        let is_current = |run: &Run| {
            let lifetime = run.result.as_ref().map_or(Duration::ZERO, |credential| credential.lifetime);
            run.plugin == plugin && run.ended_at.elapsed() < lifetime.max(INTERVAL_MIN)
        };
        let run = match last.take().filter(is_current) {
            Some(run) => run,
            None => {
                let describe = |error| {
                    format!("failed to get a credential from `{}`: {error:#}", plugin.command.display())
                };
                let result = plugin.run().await.map_err(describe);
                Run { plugin, ended_at: Instant::now(), result }
            }
        };
        last.insert(run).result.clone().map_err(anyhow::Error::msg)
    }

    pub(super) async fn forget(&self) {
        if let Some(Run { result: Ok(credential), .. }) = &mut *self.0.lock().await {
            credential.lifetime = Duration::ZERO;
        }
    }
}

impl Plugin {
    /// `exec` is the table of that name in a kubeconfig that is in `directory`.
    pub(super) fn new(
        exec: &Value,
        directory: &Path,
        server: &str,
        ca: Option<&[u8]>,
    ) -> anyhow::Result<Self> {
        let command = field(exec, "command").context("`exec` has no `command`")?;
        ensure!(
            field(exec, "interactiveMode") != Some("Always"),
            "`exec` needs a terminal, which a node has not"
        );
        let list = |name: &str| exec[name].as_array().into_iter().flatten();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut spec = json!({ "interactive": false });
        if field(exec, "provideClusterInfo").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            spec["cluster"] =
                json!({ "server": server, "certificate-authority-data": ca.map(|ca| STANDARD.encode(ca)) });
        }
        let info = json!({ "apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": spec });
        let environment = list("env").map(|variable| (text(&variable["name"]), text(&variable["value"])));
        Ok(Self {
            command: if command.contains('/') { directory.join(command) } else { command.into() },
            arguments: list("args").map(text).collect(),
            environment: environment.chain([("KUBERNETES_EXEC_INFO".to_owned(), info.to_string())]).collect(),
            install_hint: field(exec, "installHint").map(|hint| error_message(hint.as_bytes(), None)),
            server: server.to_owned(),
        })
    }

    async fn run(&self) -> anyhow::Result<Credential> {
        let mut command = Command::new(&self.command);
        command.args(&self.arguments).envs(self.environment.clone());
        let output =
            timeout(TIMEOUT, program::output(&mut command)).await.map_err(|_| anyhow!("timed out"))?;
        let output = output.map_err(|error| match (error.kind(), &self.install_hint) {
            (ErrorKind::NotFound, Some(hint)) => anyhow!("it was not found; {hint}"),
            (ErrorKind::NotFound, None) => {
                anyhow!("it was not found; install it, or add it to the node's PATH")
            }
            _ => error.into(),
        })?;
        ensure!(output.status.success(), "{}: {}", output.status, error_message(&output.stderr, None));
        parse(&output.stdout, clock::now().0)
    }
}

/// Parses an `ExecCredential`. No error quotes it.
fn parse(output: &[u8], now_ms: u64) -> anyhow::Result<Credential> {
    let status = &serde_json::from_slice::<Value>(output).ok().context("its output is not JSON")?["status"];
    let pem = |name| field(status, name).map(|text| text.as_bytes().to_vec());
    let (token, identity) = (field(status, "token"), pem("clientCertificateData").zip(pem("clientKeyData")));
    ensure!(token.is_some() || identity.is_some(), "its output has neither a token nor a client certificate");
    // A time that is not in UTC is ignored: the server rejects the credential in the end.
    let expiry = field(status, "expirationTimestamp").and_then(|time| humantime::parse_rfc3339(time).ok());
    let now = std::time::UNIX_EPOCH + Duration::from_millis(now_ms);
    let lifetime =
        expiry.map_or(LIFETIME_MAX, |expiry| expiry.duration_since(now).unwrap_or_default() * 9 / 10);
    Ok(Credential { token: token.map(str::to_owned), identity, lifetime: lifetime.min(LIFETIME_MAX) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_renewed_before_it_expires() {
        let lifetime = |status: Value| {
            let parsed = parse(json!({ "status": status }).to_string().as_bytes(), 100_000);
            parsed.map(|credential| credential.lifetime.as_secs()).map_err(|error| error.to_string())
        };
        assert_eq!(lifetime(json!({ "token": "a", "expirationTimestamp": "1970-01-01T00:05:00Z" })), Ok(180));
        assert_eq!(lifetime(json!({ "token": "a", "expirationTimestamp": "1970-01-01T00:00:01Z" })), Ok(0));
        assert_eq!(lifetime(json!({ "clientCertificateData": "a", "clientKeyData": "b" })), Ok(3600));
        assert!(lifetime(json!({ "clientKeyData": "b" })).unwrap_err().contains("neither"));
    }

    #[tokio::test]
    async fn one_run_serves_all_targets_and_a_failure_says_why() {
        let (directory, credentials) = (tempfile::tempdir().unwrap(), Credentials::default());
        let get = async |exec: Value| {
            let plugin = Plugin::new(&exec, directory.path(), "https://a.test", None).unwrap();
            credentials
                .get(plugin)
                .await
                .map(|credential| credential.token.unwrap())
                .map_err(|error| error.to_string())
        };
        let script = r#"echo "{\"status\": {\"token\": \"$REGION $$\"}}""#;
        let exec =
            json!({ "command": "sh", "args": ["-c", script], "env": [{ "name": "REGION", "value": "fra" }] });
        let (one, other) = tokio::join!(get(exec.clone()), get(exec));
        assert!(one == other && one.as_ref().unwrap().starts_with("fra "), "{one:?} {other:?}");
        let failed = get(json!({ "command": "sh", "args": ["-c", "echo log in first >&2; exit 3"] })).await;
        assert_eq!(failed.unwrap_err(), "failed to get a credential from `sh`: exit status: 3: log in first");
        let missing = get(json!({ "command": "./absent", "installHint": "install\nit" })).await;
        assert!(missing.unwrap_err().ends_with("it was not found; install it"));
    }
}
