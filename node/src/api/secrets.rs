//! Validates changes to the cluster's secrets. A secret takes effect on all nodes at once, without a rollout, so a
//! change that would prevent an app from starting is rejected here. `secret_files` provides the secrets to the data
//! plane.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_api::v1;
use flotilla_proxy::{App, NodeSettings, certificate, file_validation::validate_file};
use flotilla_raft_store::{Change, Fleet, TrustChange};
use flotilla_spec::{AppSpec, Certificate, Resource, Usage, resources, secrets};
use tonic::Status;

use crate::{
    certificates,
    error::{internal_error, status},
    host::clock,
    raft::replica::Replica,
    security::{
        Credentials, DataKey, PREFIX, app_certificates::acme_secrets, data_key, secret_files::StagingDir,
        tokens::require_mtls,
    },
};

/// Maximum size of a secret, in bytes. A certificate chain with its key has a few KiB, a password file rarely more.
const SECRET_BYTES_MAX: usize = 256 << 10;
/// Further unusable entries of a secret are not reported.
const WARNINGS_MAX: usize = 100;

/// Builds the Raft command that creates a secret or replaces its content. Fails if the new content is invalid for one
/// of the secret's existing uses, for example as a certificate of an app. Also returns a warning for each entry that
/// admits nobody: rejecting the content for it would keep the users valid that it removes.
pub(crate) async fn put_secret(
    credentials: Arc<Credentials>,
    fleet: Arc<Fleet>,
    request: v1::PutSecretRequest,
) -> Result<(Change, Vec<String>), Status> {
    // Thousands of apps may use the secret.
    let task = tokio::task::spawn_blocking(move || seal_checked(&credentials, &fleet, request));
    task.await.map_err(|error| internal_error(error.into()))?
}

fn seal_checked(
    credentials: &Credentials,
    fleet: &Fleet,
    request: v1::PutSecretRequest,
) -> Result<(Change, Vec<String>), Status> {
    require_mtls(fleet.trust.as_deref())?;
    let v1::PutSecretRequest { name, content, .. } = request;
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if name.is_empty() || name.len() > 64 || name.starts_with('.') || !name.bytes().all(is_valid) {
        return Err(invalid(
            "a secret name must have 1 to 64 letters, digits, `-`, `_` or `.`, and must not start with `.`",
        ));
    }
    if content.is_empty() || content.len() > SECRET_BYTES_MAX {
        return Err(invalid(&format!(
            "a secret must have 1 to {SECRET_BYTES_MAX} bytes, but this one has {}",
            content.len()
        )));
    }
    let identity = credentials.require_identity()?;
    let key = data_key(fleet, &identity).map_err(internal_error)?;
    let unusable = check_content(fleet, &key, &name, &content).map_err(|reason| {
        let help = match specs_using(fleet, &name).any(|spec| is_certificate_or_key(spec, &name)) {
            true => "nothing was changed; correct the content, or, to replace a certificate and a key that are separate \
                     secrets, first put the old and the new key together in the key's secret, then the new certificate",
            false => "nothing was changed; correct the content, or put it under a new name and apply the app with that",
        };
        status(tonic::Code::InvalidArgument, &reason, "E0612", help)
    })?;
    // Sealing is random, so only the stored bytes leave an equal secret unchanged.
    let stored = fleet.trust.as_ref().and_then(|trust| trust.secrets.get(&name));
    let equal = stored.filter(|sealed| key.open(sealed).is_ok_and(|stored| stored == content));
    let sealed = equal.map_or_else(|| key.seal(&content), Clone::clone);
    let warnings = unusable.iter().take(WARNINGS_MAX).map(|it| format!("an entry admits nobody: {it}"));
    Ok((Change::Trust(TrustChange::PutSecret { name, sealed }), warnings.collect()))
}

/// Checks that `content`, the new value of the secret `name`, is valid wherever that secret is used: in apps and in the
/// ACME settings. Returns its unusable entries.
fn check_content(
    fleet: &Fleet,
    key: &DataKey,
    name: &str,
    content: &[u8],
) -> Result<BTreeSet<String>, String> {
    if let Some(issuer) = &fleet.issuer {
        certificates::check_secret(&issuer.settings, name, content)
            .map_err(|reason| format!("`[acme]` cannot use the new content of secret `{name}` {reason}"))?;
    }
    let specs: Vec<_> = specs_using(fleet, name).collect();
    let stored = |name: &str| key.open(fleet.trust.as_ref()?.secrets.get(name)?).ok();
    let updated = |other: &str| if other == name { Some(content.to_vec()) } else { stored(other) };
    let versions = |it: &Certificate| Some([certificate_info(it, stored)?, certificate_info(it, updated)?]);
    let staging = StagingDir::create();
    // A certificate and its key may be separate secrets.
    for other in specs.iter().flat_map(|spec| secrets(spec)).collect::<BTreeSet<_>>() {
        if let Some(content) = stored(&other) {
            staging.write(&other, content);
        }
    }
    let file = staging.write(name, content.to_vec());
    let settings = NodeSettings::with_secrets(staging.path());
    let mut unusable = BTreeSet::new();
    for spec in specs {
        let entries = validate_file(&App::from_spec(spec, 0, &settings), &file).map_err(|reason| {
            format!(
                "app {} cannot use the new content of secret `{name}` {}",
                spec.name,
                staging.describe(&reason)
            )
        })?;
        unusable.extend(entries.iter().map(|entry| staging.describe(entry)));
        certificates::check_replacement(spec, &[], versions, clock::unix_seconds())?;
    }
    Ok(unusable)
}

fn is_certificate_or_key(spec: &AppSpec, name: &str) -> bool {
    resources(spec).iter().any(|reference| {
        matches!(
            reference.resource,
            Resource::Secret(used, Usage::ServeHosts | Usage::ServeAnyHost | Usage::ClientIdentity) if used == name
        )
    })
}

/// Returns `None` unless the chain and the key are in secrets, whose content `read` returns.
fn certificate_info(
    source: &Certificate,
    read: impl Fn(&str) -> Option<Vec<u8>>,
) -> Option<certificate::CertificateInfo> {
    let [chain, key] = match source {
        Certificate::Named(name) => [name, name],
        Certificate::Files(files) => [&files.cert, &files.key],
    }
    .map(|name| read(name.strip_prefix(PREFIX)?));
    Some(certificate::check(chain?, key?).ok()?.facts)
}

/// Returns the app specs that refer to the named secret, among the config generations that are serving or being rolled
/// out.
fn specs_using<'a>(fleet: &'a Fleet, name: &'a str) -> impl Iterator<Item = &'a AppSpec> {
    let specs = fleet.live_generations().map(|(_, generation)| &*generation.spec);
    specs.filter(move |spec| secrets(spec).contains(name))
}

/// Builds the Raft command that removes a secret. Fails if an app uses the secret, because nodes could not load that
/// app after a restart.
pub(crate) fn remove_secret(replica: &Replica, name: String) -> Result<Change, Status> {
    let fleet = replica.fleet();
    require_mtls(fleet.trust.as_deref())?;
    let current = fleet.apps.values().flat_map(|app| fleet.specs_in_use(app)).map(|spec| &**spec);
    let in_use = |user: &str, help: &str| {
        Err(status(tonic::Code::FailedPrecondition, &format!("{user} uses secret `{name}`"), "E0612", help))
    };
    if let Some(spec) = current.chain(specs_using(&fleet, &name)).find(|spec| secrets(spec).contains(&name)) {
        return in_use(
            &format!("app {}", spec.name),
            "apply the app without it first, and wait for the rollout",
        );
    }
    if acme_secrets(&fleet).any(|used| used == name) {
        return in_use("`[acme]`", "apply `[acme]` without it first");
    }
    Ok(Change::Trust(TrustChange::RemoveSecret { name }))
}

pub(crate) fn list_secrets(replica: &Replica) -> Result<Vec<String>, Status> {
    Ok(require_mtls(replica.fleet().trust.as_deref())?.secrets.keys().cloned().collect())
}

fn invalid(reason: &str) -> Status {
    status(tonic::Code::InvalidArgument, reason, "E0612", "see `flotilla secret put --help`")
}

/// Fails if a spec refers to a secret that does not exist.
pub(crate) fn check_secrets(fleet: &Fleet, spec: &AppSpec) -> Result<(), Status> {
    let none = BTreeMap::new();
    let stored = fleet.trust.as_ref().map_or(&none, |trust| &trust.secrets);
    let referenced = secrets(spec);
    match referenced.iter().find(|name| !stored.contains_key(*name)) {
        None => Ok(()),
        Some(name) => Err(status(
            tonic::Code::FailedPrecondition,
            &format!("secret `{name}` does not exist"),
            "E0612",
            "create it with `flotilla secret put NAME -f FILE`, which requires a secured (mTLS) cluster",
        )),
    }
}
