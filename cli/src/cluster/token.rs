//! `flotilla cluster token …`: manages join tokens, which admit nodes to a secured (mTLS) cluster without their
//! addresses being known in advance.

use std::time::Duration;

use clap::Subcommand;
use flotilla_api::v1::{CreateTokenRequest, Invitation, ListTokensRequest, RevokeTokenRequest};
use serde_json::json;

use crate::{
    client::cluster,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::{self, local_time},
    json, table,
};

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    Create(CreateArgs),
    /// List the tokens and invitations that are in force
    #[command(after_help = "Examples:
  flotilla cluster token list")]
    List,
    /// Revoke a token; one for several uses also ends the certificates that it has issued
    #[command(after_help = "Examples:
  flotilla cluster token revoke token-1f3a9c07")]
    Revoke {
        /// Id of the token, as `token list` shows it
        id: String,
    },
}

/// Create a join token for the `[join] token_file` of new nodes
///
/// The token pins the cluster's CA, so a node never sends it to another cluster. The cluster stores only a digest of
/// the token.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster token create > join.token
  flotilla cluster token create --uses 20 --ttl 12h")]
pub(crate) struct CreateArgs {
    /// How long the token is valid
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = humantime::parse_duration)]
    ttl: Duration,
    /// How many nodes may join with the token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    uses: u32,
}

pub(crate) async fn run(command: TokenCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        TokenCommand::Create(args) => create(&args, globals).await,
        TokenCommand::List => list(globals).await,
        TokenCommand::Revoke { id } => revoke(id, globals).await,
    }
}

async fn create(args: &CreateArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let ttl_ms = u64::try_from(args.ttl.as_millis()).unwrap_or(u64::MAX);
    let request = CreateTokenRequest { request: Some(client.request_id()), ttl_ms, uses: args.uses };
    let call = async |channel| cluster(channel).create_token(request.clone()).await;
    let reply = client.write(globals.request_timeout(), call).await?;
    let nodes = if args.uses == 1 { "one node" } else { "each node" };
    print(
        globals,
        &reply.token,
        &format!(
            "valid for {nodes} within {}: save it to the file that `[join] token_file` in node.toml points to",
            humanize::duration(Duration::from_millis(reply.ttl_ms))
        ),
    )
}

/// Prints a newly created cluster token to stdout, and a hint on how to use it to stderr, so that the token alone can
/// be redirected to a file.
pub(super) fn print(globals: &GlobalArgs, token: &str, usage_hint: &str) -> Result<Exit, Failure> {
    globals.output.note(usage_hint);
    if !token.is_empty() {
        globals.output.emit_change(true, "Token", || json!({ "token": token }), |_| token.to_owned())?;
    }
    Ok(Exit::Done)
}

async fn list(globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let reply = client.read(async |channel| cluster(channel).list_tokens(ListTokensRequest {}).await).await?;
    let invitation_json = |invitation: &Invitation| json!({ "id": invitation.id, "for": invitation.guest, "usesLeft": invitation.uses, "untilMs": invitation.until_ms, "by": invitation.by });
    globals.output.emit(
        "InvitationList",
        || json!({ "items": json::list(&reply.invitations, invitation_json) }),
        |style| {
            let rows = reply.invitations.iter().map(|invitation| {
                vec![
                    table::text(&invitation.id),
                    table::text(&invitation.guest),
                    table::number(invitation.uses.to_string()),
                    table::text(local_time(invitation.until_ms, &jiff::tz::TimeZone::system())),
                    table::text(&invitation.by),
                ]
            });
            let head = ["ID", "SUBJECT", "USES", "EXPIRES", "CREATED BY"];
            table::render(style, globals.output.headers.then_some(&head[..]), rows.collect())
                .trim_end()
                .to_owned()
        },
    )?;
    Ok(Exit::Done)
}

async fn revoke(id: String, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = RevokeTokenRequest { request: Some(client.request_id()), id: id.clone() };
    let call = async |channel| cluster(channel).revoke_token(request.clone()).await;
    client.write(globals.request_timeout(), call).await?;
    globals.output.emit_change(
        client.has_changed(),
        "TokenRevoked",
        || json!({ "id": id }),
        |style| format!("{} revoked {id}", style.green("✓")),
    )?;
    Ok(Exit::Done)
}
