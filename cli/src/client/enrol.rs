//! Reads the user's access token from a file or an environment variable, and exchanges it for a client certificate.

use std::{env, fs, sync::OnceLock, time::Duration};

use flotilla_api::{
    Token,
    v1::{EnrolReply, EnrolRequest},
};
use flotilla_spec::decode_text;

use super::{
    Client, cluster,
    key::{IssuedCredentials, UserKey},
    store::{self, Context, Contexts},
};
use crate::{
    exit::Failure,
    token_env::{TOKEN_ENV, TOKEN_FILE_ENV},
};

/// Returns the user's authentication token from the environment variables, which may hold the token or name its file;
/// `None` if neither is set.
pub(crate) fn from_environment() -> Result<Option<Token>, Failure> {
    // The file may be a pipe, which can be read only once.
    static TOKEN: OnceLock<Result<Option<Token>, Failure>> = OnceLock::new();
    // A pipeline sets a missing secret to the empty text, and must not fall back to another's credentials.
    let load = || match (env::var(TOKEN_FILE_ENV).ok(), env::var(TOKEN_ENV).ok()) {
        (Some(file), _) if !file.is_empty() => read(&file).map(Some),
        (_, Some(text)) => parse(TOKEN_ENV, text.as_bytes()).map(Some),
        (Some(_), None) => Err(Failure::usage(format!("{TOKEN_FILE_ENV} is set, but empty"))),
        (None, None) => Ok(None),
    };
    TOKEN.get_or_init(load).clone()
}

/// Reads a token file, which may have a byte order mark or be UTF-16.
pub(crate) fn read(file: &str) -> Result<Token, Failure> {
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

/// Generates a user key locally and obtains a client certificate for it from a node with `token`. Returns the name
/// under which the CLI saved the credentials (`name`, or else the cluster's name) and the node's reply.
pub(crate) async fn redeem_token(
    token: &Token,
    name: Option<&str>,
    addresses: &[String],
    timeout: Duration,
) -> Result<(String, EnrolReply), Failure> {
    let (context, reply) = request_certificate(token, addresses, timeout).await?;
    let saved_name = store::save(name.unwrap_or(&reply.cluster_name), &context)?;
    record_use(token, &saved_name, &reply.user);
    Ok((saved_name, reply))
}

/// Obtains a certificate that commands use only with this token, in place of any earlier one.
pub(crate) async fn issue_for_token(
    token: &Token,
    addresses: &[String],
    timeout: Duration,
) -> Result<Context, Failure> {
    let (context, _) = request_certificate(token, addresses, timeout).await?;
    store::save_for_token(token, &context)?;
    Ok(context)
}

pub(crate) async fn request_certificate(
    token: &Token,
    addresses: &[String],
    timeout: Duration,
) -> Result<(store::Context, EnrolReply), Failure> {
    // The token may be single-use, so it is not spent on a certificate that cannot be saved.
    store::writable_directory().map_err(|failure| Failure {
        message: format!("{} (the token was not used)", failure.message),
        ..failure
    })?;
    let key = UserKey::generate()?;
    let request = EnrolRequest { secret: token.secret(), public_key: key.public_key_der() };
    let client = Client::with_token(addresses, token)?;
    let call = async |channel| cluster(channel).enrol(request.clone()).await;
    // No retries: the token may be single-use.
    let reply = client.call_first_node(timeout, call).await?;
    let mut addresses = vec![client.first_address().to_owned()];
    addresses.extend(reply.addresses.iter().filter(|address| *address != client.first_address()).cloned());
    let context = key.to_context(&IssuedCredentials {
        cluster: &reply.cluster_id,
        name: &reply.cluster_name,
        user: &reply.user,
        is_insecure: false,
        addresses,
        ca_certificate: &reply.authority,
        certificate: &reply.certificate,
    });
    Ok((context, reply))
}

/// Records that the client certificate of a CLI context (a saved connection profile) was obtained with this access
/// token, by saving the token's fingerprint. Later commands with the same token then reuse the certificate. If the
/// record cannot be written, they request a new certificate.
pub(crate) fn record_use(token: &Token, context: &str, user: &str) {
    if let Some(path) = store::token_record(context) {
        let _ignored = fs::write(path, format!("{} {user}", token.fingerprint()));
    }
}

/// Finds the saved CLI context (a cluster's addresses and a client certificate) that was created with `token`. Returns
/// the context's name and the context.
pub(crate) fn recorded_context(token: &Token) -> Option<(String, Context)> {
    Contexts::load().all.into_iter().find(|(name, context)| {
        let recorded = store::token_record(name).and_then(|path| fs::read_to_string(path).ok());
        recorded == Some(format!("{} {}", token.fingerprint(), context.user))
    })
}
