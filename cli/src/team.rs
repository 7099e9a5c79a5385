//! `flotilla team …`: manages the teams that share the fleet, with their grants and quotas.

use clap::Subcommand;
use flotilla_api::v1::{
    AssignToTeamRequest, Grant, ListTeamsRequest, Quotas, RemoveTeamRequest, Team, UpdateTeamRequest,
    teams_client::TeamsClient,
};
use serde_json::json;

use self::flags::{BUNDLE_QUOTA, GrantArgs, ObjectArgs, QuotaArgs};
use crate::{
    client::Client,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json,
};

mod flags;
mod render;

#[derive(Debug, Subcommand)]
pub(crate) enum TeamCommand {
    /// Create a team; if it exists, add the grants and set the quotas
    #[command(after_help = "Examples:
  flotilla team add shop --host '*.shop.example' --port 443 --target-net 10.1.0.0/16 --max-apps 50")]
    Add(UpdateArgs),
    /// Add grants to a team, or set its quotas
    #[command(after_help = "Examples:
  flotilla team grant shop --host shop.example --secret backend-ca --max-connections 10000")]
    Grant(UpdateArgs),
    /// Remove grants from a team
    #[command(after_help = "Examples:
  flotilla team revoke shop --secret backend-ca")]
    Revoke {
        /// Name of the team
        name: String,
        #[command(flatten)]
        grants: GrantArgs,
        /// Revoke grants even if apps of the team still use them; only target networks are blocked immediately
        #[arg(long)]
        force: bool,
    },
    /// List the teams
    #[command(after_help = "Examples:
  flotilla team list")]
    List,
    /// Show the grants, quotas and members of a team, and what it owns
    #[command(after_help = "Examples:
  flotilla team describe shop")]
    Describe {
        /// Name of the team
        name: String,
    },
    /// Make a team the owner of existing apps, secrets and imported certificates
    #[command(after_help = "Examples:
  flotilla team assign shop --app shop-web")]
    Assign(ObjectArgs),
    /// Release apps, secrets and certificates from a team, leaving them without an owner
    #[command(after_help = "Examples:
  flotilla team release shop --app shop-web")]
    Release(ObjectArgs),
    /// Remove a team that has no members and owns nothing
    #[command(after_help = "Examples:
  flotilla team remove shop")]
    Remove {
        /// Name of the team
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArgs {
    /// Name of the team
    name: String,
    #[command(flatten)]
    grants: GrantArgs,
    #[command(flatten)]
    quotas: QuotaArgs,
    /// Add a node label even if apps of the team do not require it yet
    #[arg(long)]
    force: bool,
}

impl From<UpdateArgs> for UpdateTeamRequest {
    fn from(UpdateArgs { name, grants, quotas, force }: UpdateArgs) -> Self {
        let mut grant = Vec::from(grants);
        grant.extend(
            quotas
                .max_bundle_size
                .map(|bytes| Grant { kind: BUNDLE_QUOTA.to_owned(), value: bytes.to_string() }),
        );
        Self { name, grant, quotas: Some(Quotas::from(quotas)), force, ..Self::default() }
    }
}

pub(crate) async fn run(command: TeamCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (client, is_read) = (globals.client(), matches!(command, TeamCommand::Describe { .. }));
    let team = match command {
        TeamCommand::Add(args) => {
            update(globals, &client, UpdateTeamRequest { create: true, ..args.into() }).await?
        }
        TeamCommand::Grant(args) => update(globals, &client, args.into()).await?,
        TeamCommand::Revoke { name, grants, force } => {
            update(
                globals,
                &client,
                UpdateTeamRequest { name, revoke: grants.into(), force, ..Default::default() },
            )
            .await?
        }
        TeamCommand::Assign(objects) => assign(globals, &client, objects.into()).await?,
        TeamCommand::Release(objects) => {
            assign(globals, &client, AssignToTeamRequest { release: true, ..objects.into() }).await?
        }
        TeamCommand::Describe { name } => describe(&client, &name).await?,
        TeamCommand::List => return list(globals, &client).await,
        TeamCommand::Remove { name } => return remove(globals, &client, name).await,
    };
    team.warnings.iter().for_each(|warning| globals.output.eprint(&format!("warning: {warning}")));
    let (json, text) = (|| render::json(&team), |_| render::describe(&team));
    match is_read {
        true => globals.output.emit("Team", json, text)?,
        false => globals.output.emit_change(client.has_changed(), "Team", json, text)?,
    }
    Ok(Exit::Done)
}

/// Fetches a team. Fails if it does not exist, or if the node is too old to support teams.
pub(crate) async fn describe(client: &Client, name: &str) -> Result<Team, Failure> {
    let teams = fetch(client, name).await?;
    teams
        .into_iter()
        .find(|team| team.name == name)
        .ok_or_else(|| Failure::usage("the name of the team is empty"))
}

async fn fetch(client: &Client, name: &str) -> Result<Vec<Team>, Failure> {
    let call = async |channel| {
        TeamsClient::new(channel).list_teams(ListTeamsRequest { name: name.to_owned() }).await
    };
    Ok(client.read(call).await?.teams)
}

async fn update(globals: &GlobalArgs, client: &Client, request: UpdateTeamRequest) -> Result<Team, Failure> {
    let request = UpdateTeamRequest { request: Some(client.request_id()), ..request };
    client
        .write(globals.request_timeout(), async |channel| {
            TeamsClient::new(channel).update_team(request.clone()).await
        })
        .await
}

async fn assign(
    globals: &GlobalArgs,
    client: &Client,
    request: AssignToTeamRequest,
) -> Result<Team, Failure> {
    let request = AssignToTeamRequest { request: Some(client.request_id()), ..request };
    let call = async |channel| TeamsClient::new(channel).assign_to_team(request.clone()).await;
    client.write(globals.request_timeout(), call).await
}

async fn list(globals: &GlobalArgs, client: &Client) -> Result<Exit, Failure> {
    let teams = fetch(client, "").await?;
    globals.output.emit(
        "TeamList",
        || json!({ "items": json::list(&teams, render::json) }),
        |style| render::table(style, globals.output.headers, &teams),
    )?;
    Ok(Exit::Done)
}

async fn remove(globals: &GlobalArgs, client: &Client, name: String) -> Result<Exit, Failure> {
    let request = RemoveTeamRequest { request: Some(client.request_id()), name: name.clone() };
    client
        .write(globals.request_timeout(), async |channel| {
            TeamsClient::new(channel).remove_team(request.clone()).await
        })
        .await?;
    globals.output.emit_change(
        client.has_changed(),
        "TeamRemoved",
        || json!({ "name": name }),
        |style| format!("{} removed team {name}", style.green("✓")),
    )?;
    Ok(Exit::Done)
}
