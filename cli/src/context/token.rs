//! Reads the CLI user's access token from a file or an environment variable. The CLI exchanges this token for a client
//! certificate for the cluster.

use std::{env, fs, path::PathBuf, sync::OnceLock};

use flotilla_api::{
    Token,
    v1::{ClusterStatusRequest, WhoAmIRequest},
};
use flotilla_spec::decode_text;

use super::{
    request_certificate,
    store::{self, Context, Contexts},
};
use crate::{
    client::{cluster, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// Environment variable with the path of the file that holds the token with which a user obtains a client certificate.
pub(super) const TOKEN_FILE_ENV: &str = "FLOTILLA_TOKEN_FILE";
/// Environment variable with the token that a user presents to obtain a client certificate. It is used if no token file
/// is set.
const TOKEN_ENV: &str = "FLOTILLA_TOKEN";

/// Returns the user's authentication token from the environment variables, which may hold the token or name its file;
/// `None` if neither is set.
pub(crate) fn from_environment() -> Result<Option<Token>, Failure> {
    // The file may be a pipe, which can be read only once.
    static TOKEN: OnceLock<Result<Option<Token>, Failure>> = OnceLock::new();
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let load = || match (variable(TOKEN_FILE_ENV), variable(TOKEN_ENV)) {
        (Some(file), _) => read(&file).map(Some),
        (None, Some(text)) => parse(TOKEN_ENV, text.as_bytes()).map(Some),
        (None, None) => Ok(None),
    };
    TOKEN.get_or_init(load).clone()
}

/// Records that the client certificate of a CLI context (a saved connection profile) was obtained with this access
/// token, by saving the token's fingerprint. Later commands with the same token then reuse the certificate. If the
/// record cannot be written, they request a new certificate.
pub(super) fn record_use(token: &Token, context: &str, user: &str) {
    if let Some(path) = record_path(context) {
        let _ignored = fs::write(path, format!("{} {user}", token.fingerprint()));
    }
}

/// Makes the CLI command authenticate with the access token from the environment, if one is set. Only a CLI context (a
/// saved cluster connection) that the user has named explicitly takes precedence.
///
/// If the token cannot be used, the command fails instead of falling back to a saved client certificate or to root's
/// local access on a node. Otherwise a job on a shared CI runner could get the permissions of an earlier job.
pub(crate) fn apply(globals: GlobalArgs) -> Result<GlobalArgs, Failure> {
    let Some(token) = from_environment().transpose() else { return Ok(globals) };
    if globals.has_regions() || globals.context().is_some() {
        let is_from_token = |name| {
            token.as_ref().is_ok_and(|token| recorded_context(token).is_some_and(|(own, _)| own == name))
        };
        if !globals.context().is_some_and(is_from_token) {
            let mark = globals.output.stderr.yellow("!");
            globals.output.eprint(&format!(
                "{mark} the token in the environment is not used, because a context was chosen"
            ));
        }
        return Ok(globals);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(authenticate(&token?, globals))
}

async fn authenticate(token: &Token, globals: GlobalArgs) -> Result<GlobalArgs, Failure> {
    let failed = |failure: Failure| {
        Failure { message: format!("failed to use the token: {}", failure.message), ..failure }
            .help(format!("get a new token from an admin, or unset {TOKEN_ENV} and {TOKEN_FILE_ENV}"))
    };
    let mut cached = store::load_for_token(token);
    if cached.is_none() && recorded_context(token).is_none() {
        // If the user has no certificate and needs one, this call makes the token's the user's context.
        let call = async |channel| fleet(channel).cluster_status(ClusterStatusRequest::default()).await;
        let is_insecure = match globals.client().read(call).await {
            Ok(status) => status.trust != "closed",
            // The saved certificate may be the reason.
            Err(_) if has_context_for(&globals) => false,
            Err(failure) => return Err(failure),
        };
        if is_insecure {
            return Ok(globals);
        }
        if recorded_context(token).is_none() {
            let issued = request_certificate(token, globals.addresses(), globals.request_timeout()).await;
            let (context, _) = issued.map_err(failed)?;
            store::save_for_token(token, &context)?;
            cached = Some(context);
        }
    }
    let (user, globals) = match (cached, recorded_context(token)) {
        (Some(context), _) => (context.user.clone(), globals.with_token_context(context)),
        (None, Some((name, context))) => (context.user, globals.with_context(name)),
        (None, None) => return Err(failed(Failure::new(Exit::Failed, "its context was removed".to_owned()))),
    };
    // A node treats root on its own machine as an admin if the certificate has been revoked.
    let call = async |channel| cluster(channel).who_am_i(WhoAmIRequest {}).await;
    match globals.client().read(call).await {
        Ok(identity) if identity.name != user => Err(failed(
            Failure::new(Exit::Failed, format!("the certificate of user {user} is no longer valid"))
                .code("E0602"),
        )),
        Err(failure) if failure.exit == Exit::Unreachable => Err(failure),
        // Nodes before version 0.3 do not have this call.
        Ok(_) | Err(_) => Ok(globals),
    }
}

/// Returns the client credentials that an earlier CLI command obtained in exchange for the access token `token`,
/// together with the cluster's name. Returns `None` if no credentials are saved, or if no node accepts them. Saved
/// credentials must be reused, because a single-use token cannot be exchanged twice.
pub(super) async fn saved_credentials(token: &Token, globals: &GlobalArgs) -> Option<(Context, String)> {
    let context =
        store::load_for_token(token).or_else(|| recorded_context(token).map(|(_, context)| context))?;
    let client = globals.clone().with_token_context(context.clone()).client();
    let identity =
        client.read(async |channel| cluster(channel).who_am_i(WhoAmIRequest {}).await).await.ok()?;
    (identity.name == context.user).then_some((context, identity.cluster_name))
}

fn has_context_for(globals: &GlobalArgs) -> bool {
    let contexts = Contexts::load();
    globals.addresses().iter().any(|address| contexts.contains_address(address))
}

/// Finds the saved CLI context (a cluster's addresses and a client certificate) that was created with `token`. Returns
/// the context's name and the context.
fn recorded_context(token: &Token) -> Option<(String, Context)> {
    Contexts::load().all.into_iter().find(|(name, context)| {
        let recorded = record_path(name).and_then(|path| fs::read_to_string(path).ok());
        recorded == Some(format!("{} {}", token.fingerprint(), context.user))
    })
}

fn record_path(context: &str) -> Option<PathBuf> {
    Some(store::directory()?.join(format!(".{context}.token-fingerprint")))
}

/// Reads a token file, which may have a byte order mark or be UTF-16.
pub(super) fn read(file: &str) -> Result<Token, Failure> {
    // The token itself must not appear in the error.
    if file.parse::<Token>().is_ok() {
        return Err(Failure::usage(format!(
            "expected the path of a token file, but got a token: put that in {TOKEN_ENV}"
        )));
    }
    parse(file, &fs::read(file).map_err(|err| Failure::usage(format!("{file}: {err}")))?)
}

/// Parses the token with which a user obtains a client certificate. `source` is the file or environment variable that
/// it came from, for error messages.
fn parse(source: &str, bytes: &[u8]) -> Result<Token, Failure> {
    let text = decode_text(bytes)
        .map_err(|diagnostic| Failure::usage(format!("{source}: {}", diagnostic.message)))?;
    text.parse().map_err(|err| Failure::usage(format!("{source}: {err}")))
}
