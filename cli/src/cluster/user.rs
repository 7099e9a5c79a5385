//! `flotilla cluster user …`: manages the users and roles of a secured (mTLS) cluster.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use flotilla_api::v1::{ListUsersRequest, PutUserRequest, RemoveUserRequest, User};
use serde_json::json;

use super::token::print;
use crate::{
    client::cluster,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json, table, team,
};

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    Add(AddArgs),
    /// List the users and their roles
    #[command(after_help = "Examples:
  flotilla cluster user list")]
    List,
    /// Revoke a user's access immediately on all nodes
    #[command(after_help = "Examples:
  flotilla cluster user remove ann")]
    Remove {
        /// Name of the user
        name: String,
    },
}

/// Add a user, or change the role of an existing user
///
/// Prints a token that the user exchanges once for a certificate, with `flotilla context add`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster user add ann --role admin
  flotilla cluster user add ci --role deployer --app web --app 'shop-*'
  flotilla cluster user add bob --role deployer --app team=shop
  flotilla cluster user add ci --role deployer --uses 1000 --ttl 30d > ci.token      then set FLOTILLA_TOKEN_FILE=ci.token

A viewer reads everything, a deployer changes apps, an operator also nodes and balancers, and an admin also users.")]
pub(crate) struct AddArgs {
    /// Name of the user
    name: String,
    /// Role of the user, which determines what the user may change
    #[arg(long, value_enum)]
    role: Role,
    /// App that a deployer may change: a name with optional `*` wildcards, or a KEY=VALUE label; may be repeated
    #[arg(long = "app", value_name = "APP")]
    apps: Vec<String>,
    /// Let a deployer who is limited to some apps change all of them; otherwise the limit stays
    #[arg(long, conflicts_with = "apps")]
    all_apps: bool,
    /// Restrict the user to a team: the user can see and change only its apps, secrets and certificates
    #[arg(long)]
    team: Option<String>,
    /// Remove the user from the team, so that the role applies to the whole fleet
    #[arg(long, conflicts_with = "team")]
    no_team: bool,
    /// How long the token is valid
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = humantime::parse_duration)]
    ttl: Duration,
    /// How many certificates the token can issue. More than one makes it a pipeline's token, whose certificates end
    /// when it expires or is revoked
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    uses: u32,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    Viewer,
    Deployer,
    Operator,
    Admin,
}

pub(crate) async fn run(command: UserCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        UserCommand::Add(args) => add(args, globals).await,
        UserCommand::List => list(globals).await,
        UserCommand::Remove { name } => remove(name, globals).await,
    }
}

async fn add(args: AddArgs, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let role = match args.role {
        Role::Viewer => "viewer",
        Role::Deployer => "deployer",
        Role::Operator => "operator",
        Role::Admin => "admin",
    };
    let client = globals.client();
    // Look the team up first: a node without team support would ignore the field and create an unrestricted user.
    let team = match &args.team {
        Some(name) => team::describe(&client, name).await?.name,
        None => String::new(),
    };
    let request = PutUserRequest {
        request: Some(client.request_id()),
        user: Some(User {
            name: args.name.clone(),
            role: role.to_owned(),
            apps: args.apps,
            team,
            ..User::default()
        }),
        ttl_ms: u64::try_from(args.ttl.as_millis()).unwrap_or(u64::MAX),
        uses: args.uses,
        leave_team: args.no_team,
        all_apps: args.all_apps,
    };
    let call = async |channel| cluster(channel).put_user(request.clone()).await;
    // The token must be printed even if this fails.
    let find_user = async || {
        let listed =
            client.read(async |channel| cluster(channel).list_users(ListUsersRequest {}).await).await;
        listed.map(|reply| reply.users.into_iter().find(|user| user.name == args.name))
    };
    let verb = if matches!(find_user().await, Ok(Some(_))) { "updated existing" } else { "added" };
    let reply = client.write(globals.request_timeout(), call).await?;
    let user = find_user().await.ok().flatten();
    let apps = user.filter(|user| !user.apps.is_empty()).map(|user| format!(" of {}", user.apps.join(", ")));
    let role = format!("{role}{}", apps.unwrap_or_default());
    let in_team = if reply.team.is_empty() { String::new() } else { format!(" in team {}", reply.team) };
    print(
        globals,
        &reply.token,
        &format!(
            "{verb} user {} ({role}{in_team}). The token is {} and expires in {}. To log in:  flotilla --addr {} context add {} --token-file FILE",
            args.name,
            if args.uses > 1 { "reusable" } else { "single-use" },
            crate::humanize::duration(Duration::from_millis(reply.ttl_ms)),
            client.first_address(),
            reply.cluster_name,
        ),
    )
}

async fn list(globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let reply = client.read(async |channel| cluster(channel).list_users(ListUsersRequest {}).await).await?;
    let user_json = |user: &User| {
        let team = Some(&user.team).filter(|team| !team.is_empty());
        json!({ "name": user.name, "role": user.role, "team": team, "apps": user.apps, "keys": user.keys })
    };
    globals.output.emit(
        "UserList",
        || json!({ "items": json::list(&reply.users, user_json) }),
        |style| {
            let rows = reply.users.iter().map(|user| {
                let apps = if user.apps.is_empty() { "all".to_owned() } else { user.apps.join(", ") };
                let apps = if user.team.is_empty() { apps } else { format!("{apps} in team {}", user.team) };
                vec![
                    table::text(&user.name),
                    table::text(&user.role),
                    table::text(apps),
                    table::number(user.keys.to_string()),
                ]
            });
            let head = ["USER", "ROLE", "APPS", "CERTIFICATES"];
            table::render(style, globals.output.headers.then_some(&head[..]), rows.collect())
                .trim_end()
                .to_owned()
        },
    )?;
    Ok(Exit::Done)
}

async fn remove(name: String, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    let request = RemoveUserRequest { request: Some(client.request_id()), name: name.clone() };
    let call = async |channel| cluster(channel).remove_user(request.clone()).await;
    client.write(globals.request_timeout(), call).await?;
    globals.output.emit_change(
        client.has_changed(),
        "UserRemoved",
        || json!({ "name": name }),
        |style| format!("{} {name} no longer has access", style.green("✓")),
    )?;
    Ok(Exit::Done)
}
