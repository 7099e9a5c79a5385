//! Finds the Kubernetes API server and the credentials for it, in a kubeconfig file or in the service account of the
//! node's pod. No error quotes a credential.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_node_core::config::KubernetesSection;
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::exec::{Credentials, Plugin};
use crate::client::{Client, TlsSettings, read_file, read_text};

/// The directory in which the kubelet keeps the token and the CA of a pod's service account.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The fields of a kubeconfig user that select an unsupported kind of authentication, or impersonation.
const UNSUPPORTED_USER_FIELDS: [&str; 3] = ["auth-provider", "username", "as"];

/// The settings for the API server, and the credential that all `k8s:` targets of a process share.
pub(crate) struct KubernetesApi {
    settings: KubernetesSection,
    credentials: Credentials,
}

struct Access {
    server: String,
    tls: TlsSettings,
    token: Option<String>,
    plugin: Option<Plugin>,
}

impl KubernetesApi {
    pub(crate) fn new(settings: KubernetesSection) -> Self {
        Self { settings, credentials: Credentials::default() }
    }

    /// Creates a client from the files as they are now.
    pub(super) async fn client(&self) -> anyhow::Result<Client> {
        let settings = self.settings.clone();
        let Access { server, mut tls, mut token, plugin } =
            spawn_blocking(move || access(&settings)).await??;
        if let Some(plugin) = plugin {
            let credential = self.credentials.get(plugin).await?;
            (token, tls.identity) = (credential.token.or(token), credential.identity.or(tls.identity));
        }
        // As in kubectl, the token is never sent without TLS.
        let token = token.filter(|_| server.starts_with("https://"));
        spawn_blocking(move || Client::new(&server, tls, token)).await?
    }

    /// Makes the next client get a new credential, because the server has rejected the current one.
    pub(super) async fn forget_credential(&self) {
        self.credentials.forget().await;
    }
}

/// Blocks while it reads files.
fn access(settings: &KubernetesSection) -> anyhow::Result<Access> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(path) = settings.kubeconfig.clone().or_else(|| variable("KUBECONFIG").map(PathBuf::from)) {
        let directory = path.parent().unwrap_or(Path::new(""));
        return from_kubeconfig(&read_text(&path)?, directory, settings.context.as_deref())
            .with_context(|| format!("failed to use the kubeconfig {}", path.display()));
    }
    let host = variable("KUBERNETES_SERVICE_HOST").filter(|_| settings.context.is_none()).context(
        "Kubernetes is not configured on this node: set `[kubernetes] kubeconfig` in node.toml or KUBECONFIG, or run \
         the node in a pod",
    )?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let port = variable("KUBERNETES_SERVICE_PORT").unwrap_or_else(|| "443".to_owned());
    let directory = Path::new(SERVICE_ACCOUNT);
    let token = read_text(&directory.join("token")).context("the pod has no service account token")?;
    let tls = TlsSettings { ca: Some(read_file(&directory.join("ca.crt"))?), ..TlsSettings::default() };
    Ok(Access { server: format!("https://{host}:{port}"), tls, token: Some(token), plugin: None })
}

/// Reads the text of a kubeconfig file, whose relative paths start at `directory`.
fn from_kubeconfig(text: &str, directory: &Path, context: Option<&str>) -> anyhow::Result<Access> {
    let file = flotilla_spec::parse_untyped_yaml(text)
        .map_err(|line| anyhow!("invalid or unsupported YAML in line {line}"))?;
    let context = context.or(field(&file, "current-context"));
    let context = context.context("it has no `current-context`: set `[kubernetes] context` in node.toml")?;
    let context = find(&file, "context", context)?;
    let cluster = find(&file, "cluster", field(context, "cluster").unwrap_or_default())?;
    let user = field(context, "user").map_or(Ok(&Value::Null), |name| find(&file, "user", name))?;

    if let Some(name) =
        UNSUPPORTED_USER_FIELDS.iter().find(|name| !user[**name].is_null() && user[**name] != "")
    {
        bail!(
            "`{name}` is not supported: give the user an `exec` plugin, a `token`, a `tokenFile` or a client certificate"
        );
    }
    ensure!(
        field(cluster, "insecure-skip-tls-verify").is_none_or(|value| value.eq_ignore_ascii_case("false")),
        "`insecure-skip-tls-verify` is not supported: set `certificate-authority`"
    );
    ensure!(field(cluster, "proxy-url").is_none(), "`proxy-url` is not supported");

    let pem = |table: &Value, name: &str| match (field(table, &format!("{name}-data")), field(table, name)) {
        (Some(data), _) => {
            let data: String = data.split_whitespace().collect();
            STANDARD.decode(data).map(Some).map_err(|_| anyhow!("`{name}-data` is not base64"))
        }
        (None, path) => path.map(|path| read_file(&directory.join(path))).transpose(),
    };
    let (certificate, key) = (pem(user, "client-certificate")?, pem(user, "client-key")?);
    ensure!(
        certificate.is_some() == key.is_some(),
        "the user needs both `client-certificate` and `client-key`"
    );
    let tls = TlsSettings {
        ca: pem(cluster, "certificate-authority")?,
        identity: certificate.zip(key),
        server_name: field(cluster, "tls-server-name").map(str::to_owned),
    };
    let token = match field(user, "tokenFile") {
        Some(path) => Some(read_text(&directory.join(path))?),
        None => field(user, "token").map(str::to_owned),
    };
    let server = field(cluster, "server").context("the cluster has no `server`")?;
    let plugin = Some(&user["exec"]).filter(|exec| !exec.is_null());
    let plugin = plugin.map(|exec| Plugin::new(exec, directory, server, tls.ca.as_deref())).transpose()?;
    Ok(Access { server: server.to_owned(), tls, token, plugin })
}

/// Returns a string field of a kubeconfig table, unless it is absent or empty.
pub(super) fn field<'a>(table: &'a Value, name: &str) -> Option<&'a str> {
    table[name].as_str().filter(|value| !value.is_empty())
}

/// Returns the context, cluster or user (`kind`) with this name in a kubeconfig file.
fn find<'a>(file: &'a Value, kind: &str, name: &str) -> anyhow::Result<&'a Value> {
    let mut entries = file[format!("{kind}s")].as_array().into_iter().flatten();
    let entry = entries.find(|entry| entry["name"] == name);
    entry.map(|entry| &entry[kind]).with_context(|| format!("it has no {kind} named `{name}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(cluster: &str, user: &str, context: Option<&str>) -> Result<String, String> {
        let text = format!(
            "current-context: a\npreferences: {{}}\n\
             contexts:\n- name: a\n  context: {{ cluster: a, user: a }}\n- name: b\n  context: {{ cluster: b }}\n\
             clusters:\n- name: a\n  cluster: {{ server: 'http://a.test:1/k8s', {cluster} }}\n\
             - name: b\n  cluster: {{ server: 'http://[::1]:2' }}\n\
             users:\n- name: a\n  user: {{ token: s3cret, {user} }}\n"
        );
        let client = from_kubeconfig(&text, Path::new("/nonexistent"), context);
        client.map(|access| access.server).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn the_context_selects_the_server() {
        assert_eq!(
            load("insecure-skip-tls-verify: false", "exec: null", None).unwrap(),
            "http://a.test:1/k8s"
        );
        assert_eq!(load("", "exec: { command: aws }", Some("b")).unwrap(), "http://[::1]:2");
        assert_eq!(load("", "", Some("c")).unwrap_err(), "it has no context named `c`");
    }

    #[test]
    fn an_error_names_the_field_and_quotes_no_credential() {
        for (cluster, user, reason) in [
            ("", "exec: { args: [s3cret] }", "`exec` has no `command`"),
            ("", "auth-provider: { name: oidc }", "`auth-provider` is not supported"),
            ("", "username: a, password: s3cret", "`username` is not supported"),
            ("insecure-skip-tls-verify: true", "", "`insecure-skip-tls-verify` is not supported"),
            ("proxy-url: 'http://a:s3cret@b'", "", "`proxy-url` is not supported"),
            ("", "client-key-data: s3cret!", "`client-key-data` is not base64"),
            ("", "client-key-data: YQ==", "needs both"),
            ("", "tokenFile: token", "failed to read /nonexistent/token"),
            ("", "a: ]s3cret", "YAML in line 15"),
        ] {
            let error = load(cluster, user, None).unwrap_err();
            assert!(error.contains(reason) && !error.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn aliases_and_merge_keys_are_resolved_up_to_a_size_limit() {
        let text = "current-context: &name a\n\
                    defaults: [&one { server: 'http://one.test:1' }, &two { server: 'http://two.test:2' }]\n\
                    contexts: [{ name: *name, context: { cluster: *name } }]\n";
        let load = |cluster: &str| {
            let text = format!("{text}clusters: [{{ name: a, cluster: {cluster} }}]\n");
            let client = from_kubeconfig(&text, Path::new(""), None);
            client.map_or_else(|error| error.to_string(), |access| access.server)
        };
        assert_eq!(load("*one"), "http://one.test:1");
        assert_eq!(load("{ <<: [*two, *one] }"), "http://two.test:2");
        assert_eq!(load("{ server: 'http://own.test:3', <<: *one }"), "http://own.test:3");
        assert_eq!(load("&loop [*loop]"), "invalid or unsupported YAML in line 4");
        let doubling: String = (1..40).map(|n| format!(", &a{n} [*a{0}, *a{0}]", n - 1)).collect();
        assert_eq!(load(&format!("[&a0 x{doubling}]")), "invalid or unsupported YAML in line 4");
    }
}
