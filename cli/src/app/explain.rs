//! `flotilla app explain`: shows how an app handles a request.

use std::{net::IpAddr, time::Duration};

use anyhow::Context as _;
use flotilla_api::v1::AppDescription;
use flotilla_node::proxy::explain::{Explanation, Outcome, PoolRequest, Request, SkippedRoute};
use flotilla_spec::{AppSpec, EffectiveSetting, Level};
use serde_json::{Value, json};

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize, spec_file,
    style::Style,
};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Show how an app handles a request, without sending it
///
/// Prints the normalised path, the matching route and why earlier routes do not match, the policies that apply, and the
/// pool with the request that its targets receive. Authentication, rate limits and filters are listed but not run.
/// For a TCP or UDP session, it prints the policies and the pool.
#[derive(Debug, clap::Args)]
#[command(
    allow_missing_positional = true,
    after_help = "Examples:
  flotilla app explain web 'GET http://web.example//admin?x=1'
  flotilla app explain -f web.toml 'POST http://web.example/login' -H 'x-canary: 1' --client 10.0.0.7
  flotilla app explain postgres tcp://db.example:5432"
)]
pub(crate) struct Args {
    /// Name of the app; optional if --file has only one
    app: Option<String>,
    /// Method and URL of the request; the default method is GET. For a session, tcp://HOST:PORT or udp://HOST:PORT
    request: String,
    /// Read the app from a spec file, a directory or - for stdin, instead of the fleet; may be repeated
    #[arg(short, long, value_name = "FILE|DIR|-")]
    file: Vec<String>,
    /// Request header; may be repeated
    #[arg(short = 'H', long, value_name = "NAME: VALUE", value_parser = parse_header)]
    header: Vec<(String, String)>,
    /// Address of the client; without it, allow and deny lists are not evaluated
    #[arg(long, value_name = "IP")]
    client: Option<IpAddr>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let app = load(&args, globals).await?;
    let (method, url) = args.request.trim().split_once(' ').unwrap_or(("GET", args.request.trim()));
    let request = Request {
        method: method.to_ascii_uppercase(),
        url: url.trim().to_owned(),
        headers: args.header,
        client: args.client,
    };
    let explanation = flotilla_node::explain(&app, &request).map_err(|error| {
        Failure::new(Exit::Usage, format!("failed to explain the request for app `{}`: {error}", app.name))
            .help(
                "write 'GET https://HOST/PATH', with a scheme and a host that the app serves, or 'tcp://HOST:PORT' for a session",
            )
    })?;
    globals.output.emit(
        "Explanation",
        || document(&app, &explanation),
        |style| render(&app, &explanation, style),
    )?;
    Ok(Exit::Done)
}

fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once(':').ok_or("expected `NAME: VALUE`")?;
    Ok((name.to_owned(), value.trim().to_owned()))
}

async fn load(args: &Args, globals: &GlobalArgs) -> Result<AppSpec, Failure> {
    if args.file.is_empty() {
        let missing = || {
            Failure::new(Exit::Usage, "no app was given")
                .help("name an app before the request, or pass `-f FILE`")
        };
        let description = super::describe(&globals.client(), args.app.as_ref().ok_or_else(missing)?).await?;
        let spec = AppSpec::from_json(serving_spec(globals, &description));
        return Ok(spec.context("failed to parse the spec returned by the node")?);
    }
    let mut apps = spec_file::read(&args.file, &globals.output)?;
    let names = apps.iter().map(|app| app.name.as_str()).collect::<Vec<_>>().join(", ");
    apps.retain(|app| args.app.as_ref().is_none_or(|name| app.name.as_str() == name));
    let message = match (apps.pop(), &args.app) {
        (Some(app), _) if apps.is_empty() => return Ok(app),
        (_, Some(name)) => format!("the files have no app `{name}`"),
        (_, None) => "the files do not have exactly one app".to_owned(),
    };
    Err(Failure::new(Exit::Usage, message).help(format!("name one of these before the request: {names}")))
}

/// Returns the spec of the app version that last completed a rollout, or the app's latest spec if no rollout has
/// completed. Prints a note if the app has a newer version than the one returned.
fn serving_spec<'a>(globals: &GlobalArgs, description: &'a AppDescription) -> &'a [u8] {
    let outdated = description.app.as_ref().filter(|app| app.serving != 0 && app.serving != app.wanted);
    let Some(app) = outdated else { return super::get::current_spec(globals, description) };
    let Some(serving) = description.history.iter().find(|entry| entry.generation == app.serving) else {
        if app.failed_apply.is_none() {
            globals
                .output
                .note(format!("this explains version {}, whose rollout has not completed", app.version));
        }
        return super::get::current_spec(globals, description);
    };
    let (name, old, new) = (&app.name, serving.version, app.version);
    globals.output.note(format!(
        "this explains version {old}, the last that completed a rollout; for version {new}: \
         flotilla app get {name} --version {new} | flotilla app explain -f - REQUEST"
    ));
    &serving.spec
}

fn policies(app: &AppSpec, explanation: &Explanation) -> Vec<EffectiveSetting> {
    app.route_settings(explanation.route.as_ref().map(|route| route.index))
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::App => "app",
        Level::Route => "route",
        Level::Pool => "pool",
    }
}

fn document(app: &AppSpec, explanation: &Explanation) -> Value {
    let settings = |settings: Vec<EffectiveSetting>| -> Value {
        let one = |EffectiveSetting { field, value, level }| json!({ "field": field, "value": value, "from": level_name(level) });
        settings.into_iter().map(one).collect()
    };
    let pool = |PoolRequest { pool, weight, head }: &PoolRequest| json!({ "name": pool, "weight": weight, "settings": settings(app.pool_settings(pool)), "request": head.lines().collect::<Vec<_>>() });
    let (pools, response) = match &explanation.outcome {
        Outcome::Forwarded(pools) => (pools.iter().map(pool).collect(), Value::Null),
        Outcome::Response { status, head, body } => (
            Vec::new(),
            json!({ "status": status, "headers": head.lines().collect::<Vec<_>>(), "body": body }),
        ),
    };
    let skipped = explanation
        .skipped
        .iter()
        .map(|SkippedRoute { name, unmet }| json!({ "name": name, "unmet": unmet }));
    json!({
        "app": app.name.as_str(),
        "port": explanation.port,
        "path": explanation.path,
        "skippedRoutes": skipped.collect::<Value>(),
        "route": explanation.route.as_ref().map(|route| &route.name),
        "policies": settings(policies(app, explanation)),
        "pools": pools,
        "response": response,
    })
}

fn render(app: &AppSpec, explanation: &Explanation, style: Style) -> String {
    let mut text = String::new();
    let mut section = |heading: &str, lines: Vec<String>| {
        for (index, line) in lines.iter().enumerate() {
            let heading = style.bold(&format!("{:10}", if index == 0 { heading } else { "" }));
            text.extend([&heading, line, "\n"]);
        }
    };
    let settings = |settings: Vec<EffectiveSetting>| {
        settings.into_iter().map(move |EffectiveSetting { field, value, level }| {
            // The canonical form writes 180 days as `5months27days19h12m`.
            let duration = value.as_str().and_then(|text| flotilla_spec::parse_duration(text).ok());
            let long = duration.filter(|duration| *duration > DAY);
            let value = long.map_or(value, |duration| humanize::duration(duration).into());
            format!("{field} = {value}  {}", style.dim(&format!("({})", level_name(level))))
        })
    };
    section("App", vec![format!("{}, port {}", app.name, explanation.port)]);
    let skipped = app.route.iter().zip(&explanation.skipped).map(|(route, SkippedRoute { name, unmet })| {
        let conditions = &json!(route)["match"];
        let unmet = conditions
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(field, _)| unmet.iter().any(|kind| field.starts_with(kind)));
        let unmet: Vec<_> = unmet.map(|(field, value)| format!("{field} = {value}")).collect();
        style.dim(&match (unmet.is_empty(), route.falls_through()) {
            (true, true) => format!("{name} matches only a GET or HEAD whose file exists"),
            (true, false) => format!("{name} leaves this request to a later route"),
            (false, _) => format!("{name} does not match: {}", unmet.join(", ")),
        })
    });
    let matched = explanation
        .route
        .as_ref()
        .map_or("no route matches".to_owned(), |route| format!("{} matches", route.name));
    if !explanation.path.is_empty() {
        section("Path", vec![explanation.path.clone()]);
        section("Route", skipped.chain([matched]).collect());
    }
    section("Policies", settings(policies(app, explanation)).collect());
    match &explanation.outcome {
        Outcome::Forwarded(pools) => {
            for PoolRequest { pool, weight, head } in pools {
                let name = weight.map_or_else(|| pool.clone(), |weight| format!("{pool}, weight {weight}"));
                section("Pool", [name].into_iter().chain(settings(app.pool_settings(pool))).collect());
                section("Request", head.lines().map(str::to_owned).collect());
            }
        }
        Outcome::Response { status: 0, body, .. } => section("Rejected", vec![body.clone()]),
        Outcome::Response { status, head, body } => {
            let lines = head.lines().chain(body.lines()).map(str::to_owned);
            section("Response", [format!("{status} from the proxy")].into_iter().chain(lines).collect());
        }
    }
    text
}
