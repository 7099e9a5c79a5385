//! `[kubernetes]` and `[consul]`: how the node reaches its service discovery sources. The settings hold the paths of
//! credentials and never their content, so they are safe to print.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use super::Remote;

/// `[kubernetes]`: the API server for `k8s:` targets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KubernetesSection {
    /// Path of a kubeconfig file. Default: the variable `KUBECONFIG`, or else the service account of the node's pod.
    pub kubeconfig: Option<PathBuf>,
    /// The context to use in the kubeconfig file. Default: its `current-context`.
    pub context: Option<String>,
}

/// `[consul]`: the Consul agent for `consul:` targets. Without this section, the `CONSUL_*` variables apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConsulSection {
    /// `http://HOST:PORT`, `https://HOST:PORT` or `unix:///PATH` of the Consul agent.
    pub address: Option<String>,
    /// File with the Consul ACL token. It is read for each request, so the token can be rotated.
    pub token_file: Option<PathBuf>,
    /// PEM file with the CA certificates used to verify the Consul agent. Default: the system roots.
    pub ca: Option<PathBuf>,
    /// The name that the Consul agent's certificate must have. Default: the host of its address.
    pub server_name: Option<String>,
    /// PEM file with the client certificate for a Consul agent that requires mTLS.
    pub certificate: Option<PathBuf>,
    /// PEM file with the private key of the client certificate for the Consul agent.
    pub key: Option<PathBuf>,
}

impl ConsulSection {
    pub(super) fn validate(self) -> anyhow::Result<Self> {
        let Some(address) = &self.address else {
            ensure!(
                self == Self::default(),
                "[consul] has no address: set one, such as \"http://127.0.0.1:8500\""
            );
            return Ok(self);
        };
        ensure!(
            address.starts_with("unix:///") || !address.contains(['@', '?']),
            "[consul] address must not contain credentials or a query: use `token_file`"
        );
        if !address.starts_with("unix:///") {
            Remote::parse(address, None, None).context("invalid [consul] address")?;
        }
        ensure!(
            self.certificate.is_some() == self.key.is_some(),
            "[consul] needs both `certificate` and `key`"
        );
        ensure!(
            address.starts_with("https://")
                || self.ca.is_none() && self.server_name.is_none() && self.key.is_none(),
            "[consul] `ca`, `server_name`, `certificate` and `key` require an https address"
        );
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_consul_section_is_rejected_with_the_reason() {
        let validate = |text| toml::from_str::<ConsulSection>(text).unwrap().validate();
        for valid in ["", "address = 'unix:///run/consul.sock'", "address = 'https://c:8501'\nca = 'ca.pem'"]
        {
            validate(valid).unwrap();
        }
        for (text, reason) in [
            ("token_file = 'a'", "has no address"),
            ("address = 'c:8500'", "is not http://HOST:PORT"),
            ("address = 'http://c:8500?token=a'", "use `token_file`"),
            ("address = 'https://c'\nkey = 'a'", "needs both"),
            ("address = 'http://c'\nca = 'a'", "require an https address"),
        ] {
            let error = format!("{:#}", validate(text).unwrap_err());
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
