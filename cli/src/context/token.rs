//! Makes a command authenticate with the access token from the environment.

use flotilla_api::{
    Token,
    state::TrustState,
    v1::{ClusterStatusRequest, WhoAmIRequest},
};

use crate::{
    client::{
        cluster,
        enrol::{from_environment, issue_for_token, recorded_context},
        fleet,
        store::{self, Context, Contexts},
    },
    exit::{Exit, Failure},
    globals::GlobalArgs,
    token_env::{TOKEN_ENV, TOKEN_FILE_ENV},
};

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
            Ok(status) => status.trust() != TrustState::Closed,
            // The saved certificate may be the reason.
            Err(_) if has_context_for(&globals) => false,
            Err(failure) => return Err(failure),
        };
        if is_insecure {
            return Ok(globals);
        }
        if recorded_context(token).is_none() {
            cached = Some(
                issue_for_token(token, globals.addresses(), globals.request_timeout())
                    .await
                    .map_err(failed)?,
            );
        }
    }
    match (cached, recorded_context(token)) {
        (Some(context), _) => Ok(globals.with_token_context(context)),
        (None, Some((name, _))) => Ok(globals.with_context(name)),
        (None, None) => Err(failed(Failure::new(Exit::Failed, "its context was removed".to_owned()))),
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
