//! `flotilla cache`: purges responses from the HTTP caches of the nodes.

use flotilla_api::v1::{PurgeCacheRequest, cache_client::CacheClient};
use serde_json::json;

use crate::{
    app::with_suggestion,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::plural,
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum CacheCommand {
    Purge(PurgeArgs),
}

/// Remove cached responses of an app on all nodes
///
/// Removes the responses that match any --url, --prefix or --tag, or all of the app's without these. Returns when every
/// node that can be reached has done so.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cache purge shop --url https://shop.example/products/7
  flotilla cache purge shop --prefix /assets/ --soft
  flotilla cache purge shop --tag product-7 --tag home
  flotilla cache purge shop")]
pub(crate) struct PurgeArgs {
    /// Name of the app
    app: String,
    /// URL as clients request it, with its query; a path alone applies to all hosts
    #[arg(long = "url", value_name = "URL")]
    urls: Vec<String>,
    /// Purge URLs that start with this prefix, written in the same form as --url
    #[arg(long = "prefix", value_name = "URL")]
    prefixes: Vec<String>,
    /// Purge responses with this value in their Cache-Tag or Surrogate-Key header
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Only mark the responses stale, so that they can be revalidated or served stale
    #[arg(long)]
    soft: bool,
}

pub(crate) async fn run(
    CacheCommand::Purge(args): CacheCommand,
    globals: &GlobalArgs,
) -> Result<Exit, Failure> {
    let (client, PurgeArgs { app, urls, prefixes, tags, soft }) = (globals.client(), args);
    let request = PurgeCacheRequest {
        request: Some(client.request_id()),
        app: app.clone(),
        urls,
        prefixes,
        tags,
        soft,
    };
    let call = async |channel| CacheClient::new(channel).purge_cache(request.clone()).await;
    let reply = match client.write(globals.request_timeout(), call).await {
        Ok(reply) => reply,
        Err(failure) => return Err(with_suggestion(&client, &app, failure).await),
    };
    globals.output.emit_change(
        client.has_changed(),
        "CachePurged",
        || json!({ "app": app, "nodes": reply.nodes, "unreachable": reply.unreachable }),
        |style| {
            format!("{} purged the cache of {app} on {}", style.green("✓"), plural(reply.nodes.len(), "node"))
        },
    )?;
    if !reply.unreachable.is_empty() {
        globals.output.note(format!(
            "! not confirmed by {}: until then, cached responses there are validated after 5 s",
            reply.unreachable.join(", ")
        ));
    }
    Ok(Exit::Done)
}
