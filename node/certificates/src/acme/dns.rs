//! Runs the operator's DNS hook for `dns-01` challenges: `PROGRAM set|unset _acme-challenge.HOST VALUE`.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_raft_store::{Challenge, OpenOrder};
use flotilla_spec::ChallengeKind;
use sha2::{Digest as _, Sha256};
use tracing::warn;

use super::{AcmeClient, Cause, Failure, failure::sanitize_line};

/// Timeout for the program that sets the DNS record of an ACME `dns-01` challenge, including the time that it waits for
/// the record to propagate.
const TIMEOUT: Duration = Duration::from_secs(600);

impl AcmeClient {
    pub(super) async fn set_record(&self, host: &str, challenge: &Challenge) -> Result<(), Failure> {
        self.run_dns_command("set", host, challenge)
            .await
            .map_err(|reason| Failure::new(Cause::DnsCommand, reason))
    }

    /// Removes the TXT record of a finished `dns-01` challenge (RFC 8555 §8.4). Does nothing for other challenge types.
    pub(crate) async fn unset_record(&self, host: &str, order: &OpenOrder) {
        let Some(challenge) = order.proof.as_ref().filter(|challenge| challenge.kind == ChallengeKind::Dns)
        else {
            return;
        };
        if let Err(error) = self.run_dns_command("unset", host, challenge).await {
            warn!(host, error, "failed to remove the TXT record of an ACME challenge");
        }
    }

    async fn run_dns_command(&self, action: &str, host: &str, challenge: &Challenge) -> Result<(), String> {
        let program = self.config.dns_command.as_ref();
        let program = program.ok_or_else(|| format!("node {} has no `dns_command`", self.config.name))?;
        let name = format!("_acme-challenge.{}", host.trim_start_matches("*."));
        let value = URL_SAFE_NO_PAD.encode(Sha256::digest(&challenge.answer));
        let mut command = tokio::process::Command::new(program);
        let run = flotilla_node_core::host::program::output(command.args([action, &name, &value]));
        let reason = match tokio::time::timeout(TIMEOUT, run).await {
            Ok(Ok(output)) if output.status.success() => return Ok(()),
            Ok(Ok(output)) => {
                format!("{}: {}", output.status, sanitize_line(&String::from_utf8_lossy(&output.stderr)))
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        Err(format!("`{} {action} {name}` failed: {reason}", program.display()))
    }
}
