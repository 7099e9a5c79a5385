//! `flotilla cluster ca …`

use clap::Subcommand;
use flotilla_api::v1::{ListUsersRequest, RotateRequest};
use serde_json::json;

use crate::{
    args::GlobalArgs,
    client::cluster,
    context::key::renew,
    exit::{Exit, Failure},
};

#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Replace the authority, while the cluster serves
    ///
    /// Nodes make themselves new certificates at once, and `flotilla` gets a new one for each user when it is used next. The
    /// authority of before is believed until --finish.
    #[command(after_help = "Examples:
  flotilla cluster ca rotate
  flotilla cluster ca rotate --finish       when everybody has used it since")]
    Rotate {
        /// Trust only the new authority from now on
        #[arg(long)]
        finish: bool,
    },
}

pub(crate) async fn run(command: CaCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let CaCommand::Rotate { finish } = command;
    if finish {
        // The user who ends the old authority must know the new one.
        globals.client().read(async |channel| cluster(channel).list_users(ListUsersRequest {}).await).await?;
        renew().await;
    }
    let client = globals.client();
    let request = RotateRequest { finish, request: Some(client.request_id()) };
    let call = async |channel| cluster(channel).rotate(request.clone()).await;
    client.write(globals.request_timeout(), call).await?;
    globals.output.emit(
        "AuthorityRotated",
        || json!({ "finished": finish }),
        |style| {
            let message =
                if finish { "only the new authority is believed" } else { "the cluster has a new authority" };
            format!("{} {message}", style.green("✓"))
        },
    )?;
    if !finish {
        globals.output.note("The one of before is believed until:  flotilla cluster ca rotate --finish");
    }
    Ok(Exit::Done)
}
