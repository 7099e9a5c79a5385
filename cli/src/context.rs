//! `flotilla context …`: manages the user's credentials for secured (mTLS) clusters.

pub(crate) mod token;

use clap::Subcommand;
use flotilla_api::Token;
use serde_json::json;

use crate::{
    client::{
        enrol,
        store::{self, Contexts, directory, is_valid_name, no_home_error, parse, path, to_toml},
    },
    exit::{Exit, Failure},
    globals::GlobalArgs,
    output::with_changed,
    table,
    token_env::TOKEN_FILE_ENV,
};

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List your contexts
    #[command(after_help = "Examples:
  flotilla context list")]
    List,
    /// Set the default context, used when neither --addr nor --context is given
    #[command(after_help = "Examples:
  flotilla context use fra
  flotilla context use")]
    Use {
        /// Name of the context, as `context list` shows it; omit it to use the local node again
        name: Option<String>,
    },
    /// Print a context, including its private key, for use on another machine
    #[command(after_help = "Examples:
  flotilla context export fra | ssh laptop flotilla context add fra

Anyone who has the output has your permissions: send it only over a secure channel.")]
    Export {
        /// Name of the context, as `context list` shows it
        name: String,
    },
    /// Get a certificate with a token from `cluster user add`, or import a context printed by `context export`
    #[command(after_help = "Examples:
  flotilla --addr 10.0.0.11 context add fra --token-file ann.token
  flotilla context add fra -f fra.toml
  ssh n1 flotilla context export fra | flotilla context add fra")]
    Add {
        /// Name of the context on this machine
        name: String,
        /// File with the token; the key is generated locally, and a node at --addr issues the certificate. The
        /// token itself may be in FLOTILLA_TOKEN instead
        #[arg(long, env = TOKEN_FILE_ENV, value_name = "FILE", conflicts_with = "file")]
        token_file: Option<String>,
        /// File with the exported context, or - for stdin [default: stdin, unless there is a token]
        #[arg(short, long)]
        file: Option<String>,
    },
    /// Remove a context and its private key
    #[command(after_help = "Examples:
  flotilla context remove fra")]
    Remove {
        /// Name of the context, as `context list` shows it
        name: String,
    },
}

pub(crate) fn run(command: ContextCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    match command {
        ContextCommand::List => list(globals)?,
        ContextCommand::Use { name } => {
            if let Some(name) = &name {
                find(name)?;
            }
            let is_changed = store::current() != name;
            store::set_current(name.as_deref())?;
            globals.output.json("ContextChosen", || with_changed(json!({ "name": name }), is_changed))?;
        }
        ContextCommand::Export { name } => print!("{}", to_toml(&find(&name)?)),
        ContextCommand::Add { name, token_file, file } => {
            let token = match (token_file, &file) {
                (Some(token_file), _) => Some(enrol::read(&token_file)?),
                (None, Some(_)) => None,
                (None, None) => enrol::from_environment()?,
            };
            match token {
                Some(token) => return globals.block_on(enrol(name, token, globals)),
                None => add(&name, file.as_deref().unwrap_or("-"), globals)?,
            }
        }
        ContextCommand::Remove { name } => {
            find(&name)?;
            std::fs::remove_file(path(&directory().ok_or_else(no_home_error)?, &name))?;
            if store::current().as_ref() == Some(&name) {
                store::set_current(None)?;
            }
            globals.output.note(format!(
                "removed context {name} from this machine; copies of its certificate remain valid"
            ));
        }
    }
    Ok(Exit::Done)
}

fn list(globals: &GlobalArgs) -> Result<(), Failure> {
    let (contexts, current) = (Contexts::load().all, store::current());
    globals.output.emit(
        "Contexts",
        || {
            let context_json = |(name, context): &(String, store::Context)| {
                json!({ "name": name, "cluster": context.cluster, "user": context.user, "addresses": context.addresses })
            };
            json!({ "contexts": contexts.iter().map(context_json).collect::<Vec<_>>() })
        },
        |style| {
            let rows = contexts.iter().map(|(name, context)| {
                let current_marker = if current.as_ref() == Some(name) { "*" } else { "" };
                vec![table::text(current_marker), table::text(name), table::text(&context.user), table::text(context.addresses.join(", "))]
            });
            let head = ["", "NAME", "USER", "ADDRESSES"];
            table::render(style, globals.output.headers.then_some(&head[..]), rows.collect()).trim_end().to_owned()
        },
    )
}

fn add(name: &str, file: &str, globals: &GlobalArgs) -> Result<(), Failure> {
    if !is_valid_name(name) {
        return Err(Failure::usage(format!(
            "invalid context name `{name}`: only letters, digits, `-`, `_` and `.` are allowed"
        )));
    }
    let contents =
        flotilla_spec::decode_text(&crate::secret::read(file)?).map_err(|diagnostic| diagnostic.message);
    let context = contents.and_then(|contents| parse(&contents)).map_err(|reason| {
        Failure::usage(format!("invalid context: {reason}")).help("`flotilla context export NAME` prints one")
    })?;
    let name = store::save(name, &context)?;
    globals
        .output
        .note(format!("saved as {name}: `flotilla --addr {} cluster status`", context.addresses.join(",")));
    Ok(())
}

async fn enrol(name: String, token: Token, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (addresses, timeout) = (globals.addresses(), globals.request_timeout());
    let before = find(&name).ok().map(|context| to_toml(&context));
    let (saved_name, user, cluster_name) = match enrol::redeem_token(&token, Some(&name), addresses, timeout)
        .await
    {
        Ok((saved_name, reply)) => (saved_name, reply.user, reply.cluster_name),
        Err(failure) if failure.exit == Exit::Unreachable => return Err(failure),
        // An earlier command may have used up the token, for example because it was in the environment.
        Err(failure) => {
            let (context, cluster_name) = token::saved_credentials(&token, globals).await.ok_or(failure)?;
            let saved_name = store::save(&name, &context)?;
            enrol::record_use(&token, &saved_name, &context.user);
            (saved_name, context.user, cluster_name)
        }
    };
    let is_new = saved_name != name || before != find(&name).ok().map(|context| to_toml(&context));
    globals.output.emit_change(
        is_new,
        "ContextAdded",
        || json!({ "name": saved_name, "user": user }),
        |style| {
            format!(
                "{} you are {user} of cluster {cluster_name}, saved as context {saved_name}",
                style.green("✓")
            )
        },
    )?;
    Ok(Exit::Done)
}

fn find(name: &str) -> Result<store::Context, Failure> {
    store::read(name).ok_or_else(|| not_found(name))
}

pub(crate) fn not_found(name: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no context `{name}`"))
        .help("`flotilla context list` lists the contexts")
}
