//! Validates a single file, such as a certificate, by loading it with the same code that loads an app's files and
//! discarding the result.

use std::path::Path;

use flotilla_net::{
    certificate::{chain, pem::Pem},
    config_files::SecretValue,
};
use flotilla_rules::model::{
    AccessSettings, App, AppSettings, CertificateSource, RouteSettings, UpstreamTlsSettings,
};

use crate::{
    auth,
    tls::{client_auth, upstream::server_cas},
};

/// Checks that the app can load `file` for each purpose for which it names it, such as a certificate, a key or a CA
/// bundle. Returns the entries of the file that are unusable and admit nobody.
///
/// A certificate and its key are checked against each other if both are in the same directory. The same holds for a
/// client CA and its revocation lists. No other file is read, so the result does not depend on the machine that runs
/// the check.
///
/// # Errors
///
/// The error names the file's purpose and the problem. It contains no key or password.
pub fn validate_file(app: &App, file: &Path) -> Result<Vec<String>, String> {
    let (config, mut routes) = (AppSettings::new(app.clone()), app.routes.clone());
    let unusable = validate_tables(&config, file)?;
    let edits = config.access_configs().map(|access| &access.forward_headers);
    let headers = edits.flat_map(|edits| edits.set.iter().chain(&edits.add));
    let headers = headers.chain(config.pools.values().flat_map(|pool| &pool.check_headers));
    let of_routes = routes.iter_mut().flat_map(RouteSettings::values_mut).map(|value| &*value);
    let of_checks = config.pools.values().flat_map(|pool| pool.check.secret_values());
    let mut values = of_routes.chain(headers.map(|(_, value)| value)).chain(of_checks);
    if let Some(value) = values.find(|value| Path::new(value) == file) {
        SecretValue::resolve(value).map_err(|error| format!("as a header value: {error}"))?;
    }
    Ok(unusable)
}

fn validate_tables(config: &AppSettings, file: &Path) -> Result<Vec<String>, String> {
    let role = |role: &'static str| move |error: String| format!("as {role}: {error}");
    let ca = |path: Option<&Path>| match path == Some(file) {
        true => server_cas(file).map(|cas| cas.unusable),
        false => Ok(Vec::new()),
    };
    let mut unusable = Vec::new();
    for tls in config.ports.iter().filter_map(|port| port.tls.as_ref()) {
        for source in &tls.certificates {
            validate_source(source, file).map_err(role("a server certificate"))?;
        }
        unusable.extend(ca(tls.client_ca.as_deref()).map_err(role("the CA of clients"))?);
        if tls.client_crl.as_deref() == Some(file) {
            client_auth::validate_crls(file).map_err(role("a certificate revocation list"))?;
        }
        // Without `client_crl`, the CRLs are in the file of the CAs.
        if let Some(ca) = &tls.client_ca
            && let crl = tls.client_crl.as_ref().unwrap_or(ca)
            && (ca == file || crl == file)
            && ca.parent() == crl.parent()
        {
            let used_as = if ca == file { "the CA of clients" } else { "a certificate revocation list" };
            client_auth::Policy::load(tls, None).map_err(role(used_as))?;
        }
    }
    for tls in config.pools.values().flat_map(|pool| pool.tls_settings()) {
        let UpstreamTlsSettings { spec: _, ca: roots, identity } = tls;
        unusable.extend(ca(Some(roots)).map_err(role("the CA of upstream servers"))?);
        if let Some(source) = identity {
            validate_source(source, file).map_err(role("a client certificate"))?;
        }
    }
    for AccessSettings { spec, files, oidc, .. } in config.access_configs() {
        if let Some(oidc) = oidc {
            if oidc.client.client_secret == file {
                auth::load_client_secret(file).map_err(role("an OIDC client secret"))?;
            }
            unusable.extend(ca(oidc.client.ca.as_deref()).map_err(role("the CA of an OIDC provider"))?);
        }
        if files.api_keys.as_deref() == Some(file) {
            unusable.extend(auth::validate_api_keys(file).map_err(role("a list of API keys"))?);
        }
        if let Some(basic) = spec.basic.as_ref().filter(|_| files.passwords.as_deref() == Some(file)) {
            unusable.extend(auth::validate_passwords(basic, file).map_err(role("a password file"))?);
        }
        if let Some(jwt) = &spec.jwt {
            if Path::new(&jwt.jwks) == file {
                unusable.extend(auth::validate_key_set(file).map_err(role("a JWT key set"))?);
            }
            unusable.extend(ca(files.jwks_ca.as_deref()).map_err(role("the CA of a JWKS server"))?);
        }
    }
    Ok(unusable)
}

/// Checks that a file with a chain and its key can be loaded as a server or client certificate.
///
/// # Errors
///
/// The error describes the problem and contains no key material.
pub fn validate_certificate(file: &Path) -> Result<(), String> {
    let pem = Pem::read(file)?;
    chain::check(&pem, &pem).map(drop)
}

fn validate_source(source: &CertificateSource, file: &Path) -> Result<(), String> {
    match source {
        CertificateSource::Files { chain, key } if chain != file && key != file => Ok(()),
        CertificateSource::Files { chain, key } if chain.parent() == key.parent() => {
            chain::check(&Pem::read(chain)?, &Pem::read(key)?).map(drop)
        }
        CertificateSource::Files { chain, key: _ } if chain == file => chain::check_chain(&Pem::read(file)?),
        CertificateSource::Files { .. } => chain::check_key(&Pem::read(file)?),
        CertificateSource::FirstOf(sources) => {
            sources.iter().try_for_each(|source| validate_source(source, file))
        }
        CertificateSource::Named { .. }
        | CertificateSource::Directory(_)
        | CertificateSource::Stored { .. }
        | CertificateSource::ByHost { .. } => Ok(()),
    }
}
