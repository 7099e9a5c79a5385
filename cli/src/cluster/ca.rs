//! `flotilla cluster ca …`: rotates the cluster's CA.

use clap::Subcommand;
use flotilla_api::v1::{ListUsersRequest, RotateRequest};
use serde_json::json;

use crate::{
    client::{cluster, key::renew},
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Rotate the CA without downtime
    ///
    /// Nodes issue themselves new certificates immediately, and `flotilla` renews each user's certificate the next time
    /// that user runs it. The previous CA remains trusted until --finish.
    #[command(after_help = "Examples:
  flotilla cluster ca rotate
  flotilla cluster ca rotate --finish       once every user has run a command since")]
    Rotate {
        /// Trust only the new CA from now on
        #[arg(long)]
        finish: bool,
    },
}

pub(crate) async fn run(command: CaCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let CaCommand::Rotate { finish } = command;
    if finish {
        // Renew first: the user who retires the old CA needs a certificate from the new one.
        globals.client().read(async |channel| cluster(channel).list_users(ListUsersRequest {}).await).await?;
        renew().await;
    }
    let client = globals.client();
    let request = RotateRequest { finish, request: Some(client.request_id()) };
    let call = async |channel| cluster(channel).rotate(request.clone()).await;
    let reply = client.write(globals.request_timeout(), call).await?;
    globals.output.emit_change(
        !reply.unchanged,
        "AuthorityRotated",
        || json!({ "finished": finish }),
        |style| {
            let message = match (finish, reply.unchanged) {
                (true, true) => "no CA rotation is in progress; nothing changed",
                (true, false) => "only the new CA is trusted",
                (false, _) => "the cluster has a new CA",
            };
            format!("{} {message}", style.green("✓"))
        },
    )?;
    if !finish {
        globals.output.note("The previous CA is trusted until you run:  flotilla cluster ca rotate --finish");
    }
    Ok(Exit::Done)
}
