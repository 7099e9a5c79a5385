//! `flotilla app get`: prints app specs in a form that can be applied again.

use anyhow::Context as _;
use flotilla_api::{
    state::AppState,
    v1::{App, AppDescription, ListAppsRequest},
};
use flotilla_spec::{AppSpec, Format, file_with_ports, to_toml, to_yaml};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::{describe, failed_apply};
use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    migration,
    output::OutputArg,
};

/// Maximum number of concurrent API requests with which `flotilla app get --all` fetches the app specs.
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// Print the spec of one app or of all apps, in a form that can be applied again
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app get web > web.toml
  flotilla app get --all > fleet.toml
  flotilla app get web --version 11
  flotilla app get web -o yaml
  flotilla app get web -o json | jq .limits.max_in_flight=500 | flotilla app apply -f -")]
pub(crate) struct Args {
    /// Name of the app
    #[arg(required_unless_present = "all")]
    app: Option<String>,
    /// Print all apps of the fleet, and the settings of its ports, as one file
    #[arg(long, conflicts_with_all = ["app", "version"])]
    all: bool,
    /// Print an earlier version, as listed by `flotilla app history`
    #[arg(long, value_name = "N")]
    version: Option<u64>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.current_client().await?;
    let Some(app) = &args.app else { return print_all(&client, globals).await };
    let description = describe(&client, app).await?;
    let canonical = match args.version {
        None => current_spec(globals, &description),
        Some(version) => {
            let entry = description.history.iter().find(|entry| entry.version == version);
            &entry.ok_or_else(|| no_such_version(&description, app, version))?.spec
        }
    };
    let parse = migration::spec_parser(&client).await;
    let spec = parse(canonical).context("failed to parse the spec returned by the node")?;
    let text = match globals.output_arg {
        // The bare spec without the JSON envelope, so that `app apply` can read it like the other formats.
        OutputArg::Json => String::from_utf8_lossy(&spec.to_json()).into_owned(),
        OutputArg::Yaml => to_yaml(&spec),
        OutputArg::Toml | OutputArg::Table | OutputArg::Wide | OutputArg::Short => to_toml(&spec),
    };
    globals.output.print_file(&text)?;
    Ok(Exit::Done)
}

/// Prints the specs of all apps, sorted by name. An app that is deleted in the meantime is skipped.
async fn print_all(client: &Client, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let listed = client.read(async |channel| fleet(channel).list_apps(ListAppsRequest {}).await).await?;
    let not_deleting = listed.apps.iter().filter(|app| app.state() != AppState::Deleting);
    let described =
        stream::iter(not_deleting.map(|app| describe(client, &app.name))).buffered(CONCURRENT_REQUESTS_MAX);
    let parse = migration::spec_parser(client).await;
    let parse_spec = async |described: Result<AppDescription, Failure>| match described {
        Ok(description) => {
            let spec = parse(current_spec(globals, &description));
            Ok(Some(spec.context("failed to parse a spec returned by the node")?))
        }
        Err(failure) if failure.exit == Exit::NotFound => Ok::<_, Failure>(None),
        Err(failure) => Err(failure),
    };
    let specs: Vec<Option<AppSpec>> = described.then(parse_spec).try_collect().await?;
    let specs: Vec<AppSpec> = specs.into_iter().flatten().collect();
    if specs.is_empty() {
        globals.output.note("the fleet has no apps");
        return Ok(Exit::Done);
    }
    print_file(&specs, &listed.ports, globals)?;
    Ok(Exit::Done)
}

/// Prints app specs and `[[port]]` tables as one file that `flotilla app apply` accepts.
pub(crate) fn print_file(specs: &[AppSpec], ports: &[u8], globals: &GlobalArgs) -> Result<(), Failure> {
    let format = match globals.output_arg {
        OutputArg::Json => Format::Json,
        OutputArg::Yaml => Format::Yaml,
        OutputArg::Toml | OutputArg::Table | OutputArg::Wide | OutputArg::Short => Format::Toml,
    };
    globals.output.print_file(&file_with_ports(specs, ports, format))
}

/// Returns an app's newest spec. If applying that spec failed, prints a warning and returns the spec that is serving
/// instead.
pub(super) fn current_spec<'a>(globals: &GlobalArgs, description: &'a AppDescription) -> &'a [u8] {
    if let Some(app) = description.app.as_ref().filter(|app| app.failed_apply.is_some()) {
        failed_apply::warn_of_failed_applies(&globals.output, [app]);
        if app.serving != 0 {
            let App { name, version, .. } = app;
            globals.output.note(format!(
                "this is the serving spec; for the failed one: flotilla app get {name} --version {version}"
            ));
        }
    }
    &description.spec
}

fn no_such_version(description: &AppDescription, app: &str, version: u64) -> Failure {
    let versions: Vec<String> = description.history.iter().map(|entry| entry.version.to_string()).collect();
    let message = format!("`{app}` has no version {version}");
    Failure::new(Exit::NotFound, message).code("E0303").help(format!("versions: {}", versions.join(", ")))
}
