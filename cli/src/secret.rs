//! `flotilla secret …`: manages keys and passwords stored in the fleet. Secrets are write-only for users; only nodes
//! decrypt them.

use std::io::Read as _;

use clap::Subcommand;
use flotilla_api::v1::{ListSecretsRequest, PutSecretReply, PutSecretRequest, RemoveSecretRequest};
use serde_json::json;

use crate::{
    client::cluster,
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum SecretCommand {
    /// Add or replace a secret; apps that use it pick up the new value automatically
    #[command(after_help = "Examples:
  flotilla secret put shop -f shop.pem
  htpasswd -nB ann | flotilla secret put users")]
    Put {
        /// Name of the secret; specs use it as secret:NAME. TEAM/NAME replaces one that belongs to a team
        name: String,
        /// File that contains the secret (not the secret itself), or - for stdin
        #[arg(short, long, default_value = "-")]
        file: String,
    },
    /// List the names of the secrets, never their content
    #[command(after_help = "Examples:
  flotilla secret list")]
    List,
    /// Remove a secret that no app uses
    #[command(after_help = "Examples:
  flotilla secret remove shop")]
    Remove {
        /// Name of the secret, as `secret list` shows it
        name: String,
    },
}

pub(crate) async fn run(command: SecretCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    match command {
        SecretCommand::Put { name, file } => {
            let content = read(&file)?;
            let request =
                PutSecretRequest { request: Some(client.request_id()), name: name.clone(), content };
            let call = async |channel| cluster(channel).put_secret(request.clone()).await;
            let PutSecretReply { team, warnings } = client.write(globals.request_timeout(), call).await?;
            warnings.iter().for_each(|warning| globals.output.eprint(&format!("warning: {warning}")));
            let name = name.rsplit('/').next().unwrap_or_default();
            if !team.is_empty() {
                globals.output.note(format!("secret {name} belongs to team {team}, whose apps can use it"));
            }
            globals.output.emit_change(
                client.has_changed(),
                "SecretPut",
                || json!({ "name": name, "warnings": warnings }),
                |style| format!("{} secret stored; refer to it in specs as secret:{name}", style.green("✓")),
            )?;
        }
        SecretCommand::List => {
            let call = async |channel| cluster(channel).list_secrets(ListSecretsRequest {}).await;
            let names = client.read(call).await?.names;
            globals.output.emit("SecretList", || json!({ "items": names }), |_| names.join("\n"))?;
        }
        SecretCommand::Remove { name } => {
            let request = RemoveSecretRequest { request: Some(client.request_id()), name: name.clone() };
            let call = async |channel| cluster(channel).remove_secret(request.clone()).await;
            client.write(globals.request_timeout(), call).await?;
            globals.output.emit_change(
                client.has_changed(),
                "SecretRemoved",
                || json!({ "name": name }),
                |style| format!("{} removed secret {name}", style.green("✓")),
            )?;
        }
    }
    Ok(Exit::Done)
}

pub(crate) fn read(file: &str) -> Result<Vec<u8>, Failure> {
    if file == "-" {
        let mut content = Vec::new();
        std::io::stdin().read_to_end(&mut content)?;
        return Ok(content);
    }
    std::fs::read(file).map_err(|err| Failure::usage(format!("failed to read {file}: {err}")))
}
