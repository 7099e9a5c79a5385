//! `flotilla app …`: manages the apps that the fleet serves.

pub(crate) mod apply;
mod compare;
mod delete;
mod describe;
mod edit;
mod explain;
pub(crate) mod failed_apply;
pub(crate) mod get;
mod history;
mod list;
mod maintenance;
pub(crate) mod modules;
mod pause;
pub(crate) mod plan;
pub(crate) mod ports;
pub(crate) mod prune;
mod rollback;
mod scale;
pub(crate) mod schema;
mod suspension;
mod validate;

use clap::Subcommand;
use flotilla_api::v1::{AppDescription, DescribeAppRequest, ListAppsRequest};

use crate::{
    client::{Client, fleet},
    convert,
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

#[derive(Debug, Subcommand)]
pub(crate) enum AppCommand {
    Validate(validate::Args),
    Schema(schema::Args),
    Convert(convert::Args),
    Compare(compare::Args),
    Apply(apply::Args),
    Plan(plan::Args),
    Explain(explain::Args),
    List(list::Args),
    Describe(describe::Args),
    History(history::Args),
    Get(get::Args),
    Edit(edit::Args),
    Rollback(rollback::Args),
    Scale(scale::Args),
    Pause(pause::PauseArgs),
    Resume(pause::ResumeArgs),
    Maintenance(maintenance::Args),
    Delete(delete::Args),
    Ports(ports::Args),
}

pub(crate) fn run(command: AppCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        AppCommand::Validate(args) => validate::run(&args, globals),
        AppCommand::Schema(args) => schema::run(&args, globals),
        AppCommand::Convert(args) => convert::run(&args, globals),
        AppCommand::Compare(args) => globals.block_on(compare::run(args, globals)),
        AppCommand::Apply(args) => globals.block_on(apply::run(args, globals)),
        AppCommand::Plan(args) => globals.block_on(plan::run(args, globals)),
        AppCommand::Explain(args) => globals.block_on(explain::run(args, globals)),
        AppCommand::List(args) => globals.block_on(list::run(args, globals)),
        AppCommand::Describe(args) => globals.block_on(describe::run(args, globals)),
        AppCommand::History(args) => globals.block_on(history::run(args, globals)),
        AppCommand::Get(args) => globals.block_on(get::run(args, globals)),
        AppCommand::Edit(args) => globals.block_on(edit::run(args, globals)),
        AppCommand::Scale(args) => globals.block_on(scale::run(args, globals)),
        AppCommand::Pause(args) => globals.block_on(pause::pause(args, globals)),
        AppCommand::Resume(args) => globals.block_on(pause::resume(args, globals)),
        AppCommand::Maintenance(args) => globals.block_on(maintenance::run(args, globals)),
        AppCommand::Rollback(args) => globals.block_on(rollback::run(args, globals)),
        AppCommand::Delete(args) => globals.block_on(delete::run(args, globals)),
        AppCommand::Ports(args) => globals.block_on(ports::run(args, globals)),
    }
}

/// Fetches the full description of one app. If the app does not exist, the error suggests another name.
pub(crate) async fn describe(client: &Client, app: &str) -> Result<AppDescription, Failure> {
    let request = DescribeAppRequest { app: app.to_owned() };
    let result = client.read(async |channel| fleet(channel).describe_app(request.clone()).await).await;
    match result {
        Ok(mut description) => {
            description.nodes.sort_by(|one, other| one.node.cmp(&other.node));
            Ok(description)
        }
        Err(failure) => Err(with_suggestion(client, app, failure).await),
    }
}

/// Adds a hint with existing app names to a "not found" failure. Returns other failures unchanged.
pub(crate) async fn with_suggestion(client: &Client, app: &str, failure: Failure) -> Failure {
    if failure.exit != Exit::NotFound {
        return failure;
    }
    let result = client.read(async |channel| fleet(channel).list_apps(ListAppsRequest {}).await).await;
    let Ok(reply) = result else { return failure };
    let names: Vec<&str> = reply.apps.iter().map(|app| app.name.as_str()).collect();
    match suggestion(app, &names) {
        Some(help) => failure.help(help),
        None => failure,
    }
}

/// Returns a hint for an unknown app: the closest name, or else the first ten existing names. Returns `None` if `app`
/// itself exists, because then the error is about something else.
fn suggestion(app: &str, names: &[&str]) -> Option<String> {
    const LISTED_MAX: usize = 10;
    if names.contains(&app) {
        return None;
    }
    if names.is_empty() {
        return Some("no apps yet: create one with `flotilla app apply -f FILE`".to_owned());
    }
    let nearest = names.iter().map(|name| (strsim::damerau_levenshtein(app, name), name)).min()?;
    // Allow one typo per three characters.
    if let (distance, name) = nearest
        && distance <= app.chars().count() / 3
    {
        return Some(format!("did you mean `{name}`?"));
    }
    let listed = names.iter().take(LISTED_MAX).copied().collect::<Vec<_>>().join(", ");
    let more = names.len().saturating_sub(LISTED_MAX);
    Some(if more > 0 {
        format!("existing apps: {listed} and {more} more")
    } else {
        format!("existing apps: {listed}")
    })
}

#[cfg(test)]
mod tests {
    use super::suggestion;

    #[test]
    fn a_similar_name_is_suggested_and_otherwise_all_names_are_listed() {
        for (input, names, help) in [
            ("wbe", &["mail", "web"][..], Some("did you mean `web`?")),
            ("shop", &["mail", "web"], Some("existing apps: mail, web")),
            ("web", &["mail", "web"], None),
            ("web", &[], Some("no apps yet: create one with `flotilla app apply -f FILE`")),
        ] {
            assert_eq!(suggestion(input, names).as_deref(), help, "{input} in {names:?}");
        }
        let many: Vec<String> = (0..12).map(|number| format!("app-{number}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert!(suggestion("zzz", &many).unwrap().ends_with("app-9 and 2 more"));
    }
}
