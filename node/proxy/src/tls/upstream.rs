//! Upstream TLS: which CAs are trusted, and which client certificate is presented. The files are reloaded when they
//! change; open connections are not affected.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use flotilla_net::{
    address,
    certificate::{
        chain::{self, CaBundle},
        provider,
    },
    config_files::{
        trust::{self, Entries},
        watch::{self, ChangeDetector, FileStamp},
    },
    metrics,
};
use flotilla_rules::model::{PoolSettings, TlsSettings, UpstreamTlsSettings};
use flotilla_spec::UpstreamProtocol;
use rustls::{ClientConfig, RootCertStore, client::ResolvesClientCert, pki_types::ServerName};

use super::{error, files, no_verification::NoVerification, resolver::Resolver};

/// How to connect to the endpoints of a pool: with or without TLS, and with which HTTP version.
pub(crate) struct UpstreamTransport {
    /// The upstream TLS settings that this transport was built from. Two transports with the same settings are equal.
    tls_config: Option<UpstreamTlsSettings>,
    /// The HTTP version that the upstream pool is configured to use with its targets.
    pub(crate) protocol: UpstreamProtocol,
    /// The current TLS client config for upstream connections; `None` if they do not use TLS.
    tls: Option<ArcSwap<ClientConfig>>,
    /// The ALPN protocols offered in TLS handshakes with upstream endpoints.
    alpn: Vec<Vec<u8>>,
    changes: ChangeDetector,
    /// Raised while the client certificate has failed to reload.
    stale_identity: flotilla_net::concern::Concern,
    /// The metadata of the upstream TLS files at the time when the current TLS config was built from them.
    loaded_stamps: ArcSwap<Vec<FileStamp>>,
    /// The server name that an upstream endpoint's TLS certificate must match; `None` means the host name of the
    /// configured target.
    server_name: Option<ServerName<'static>>,
    /// Whether a failed upstream TLS handshake has been logged since the TLS files last changed.
    failure_logged: AtomicBool,
}

/// Identifies the upstream TLS settings of a pool, including the versions of the CA and certificate files in use.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct TlsFingerprint {
    config: UpstreamTlsSettings,
    alpn: Vec<Vec<u8>>,
    files: Arc<Vec<FileStamp>>,
}

impl TlsFingerprint {
    /// Whether the upstream TLS settings specify a server name, which replaces the target's host for SNI and
    /// certificate verification.
    pub(crate) fn has_server_name(&self) -> bool {
        self.config.spec.server_name.is_some()
    }
}

impl PartialEq for UpstreamTransport {
    fn eq(&self, other: &UpstreamTransport) -> bool {
        (&self.tls_config, self.protocol) == (&other.tls_config, other.protocol)
    }
}

impl Eq for UpstreamTransport {}

impl std::fmt::Debug for UpstreamTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} {:?}", self.protocol, self.tls_config)
    }
}

impl UpstreamTransport {
    /// Compiles a pool's TLS and HTTP version settings for upstream connections. Returns `None` if the pool uses
    /// plaintext HTTP/1.1 or raw TCP.
    pub(crate) fn compile(
        pool: &PoolSettings,
        is_http: bool,
    ) -> Result<Option<Arc<UpstreamTransport>>, String> {
        let (protocol, tls_config) = (&pool.upstream.protocol, &pool.tls);
        if tls_config.is_none() && *protocol != UpstreamProtocol::Http2 {
            return Ok(None);
        }
        let alpn = alpn(*protocol, is_http);
        let stamps = tls_config.as_ref().map(file_stamps).unwrap_or_default();
        let changes = ChangeDetector::new(stamps.clone());
        let load = |tls: &UpstreamTlsSettings| {
            let cas = target_cas(tls)?;
            changes.concern.set(cas.fault());
            client_config(tls, cas.usable, Identity::load(tls)?, &alpn).map(Arc::new)
        };
        let tls = tls_config.as_ref().map(load).transpose()?;
        let name = tls_config.as_ref().and_then(|tls| tls.spec.server_name.as_ref());
        let server_name = name.map(|name| server_name(name)).transpose()?;
        Ok(Some(Arc::new(UpstreamTransport {
            tls_config: tls_config.clone(),
            protocol: *protocol,
            tls: tls.map(ArcSwap::new),
            alpn,
            changes,
            stale_identity: flotilla_net::concern::Concern::default(),
            loaded_stamps: ArcSwap::from_pointee(stamps),
            server_name,
            failure_logged: AtomicBool::new(false),
        })))
    }

    /// Reloads the upstream TLS files if they have changed. If the client certificate is invalid, the old one stays in use.
    pub(crate) fn refresh(&self) {
        let (Some(config), Some(tls)) = (&self.tls_config, &self.tls) else { return };
        let stamps = file_stamps(config);
        let Some(cas) = self.changes.reload(stamps.clone(), || target_cas(config)) else { return };
        let identity = Identity::load(config);
        metrics::certificates_reloaded(if cas.is_ok() && identity.is_ok() { "ok" } else { "failed" });
        self.changes.concern.set(
            cas.as_ref().map_or_else(|error| Some(trust::invalid("CAs of targets", error)), Entries::fault),
        );
        self.stale_identity.set(identity.as_ref().err().map(|error| {
            format!("failed to reload the certificate for targets; keeping the previous one: {error}")
        }));
        let cas = cas.map_or_else(|_| RootCertStore::empty(), |cas| cas.usable);
        let identity = identity.unwrap_or_else(|_| Some(Arc::clone(&tls.load().client_auth_cert_resolver)));
        match client_config(config, cas, identity, &self.alpn) {
            Ok(fresh) => {
                tls.store(Arc::new(fresh));
                self.loaded_stamps.store(Arc::new(stamps));
                self.failure_logged.store(false, Relaxed);
                tracing::info!("upstream TLS certificates reloaded");
            }
            Err(error) => tracing::error!(error, "failed to apply the upstream TLS files"),
        }
    }

    /// Returns the TLS client config and the expected server name for an endpoint of `target`, which is the target as
    /// configured. Returns `None` if the pool does not use TLS.
    pub(crate) fn tls(
        &self,
        target: &str,
    ) -> Result<Option<(Arc<ClientConfig>, ServerName<'static>)>, String> {
        let Some(config) = &self.tls else { return Ok(None) };
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None if address::is_unix_socket(target) => {
                return Err(format!(
                    "`{target}` has no host name for certificate verification: set `server_name`"
                ));
            }
            None => {
                let host = target.rsplit_once(':').map_or(target, |(host, _)| host);
                server_name(host.trim_start_matches('[').trim_end_matches(']'))?
            }
        };
        Ok(Some((config.load_full(), name)))
    }

    /// Logs why an upstream TLS handshake failed, only once until the TLS files change. Without health checks, every
    /// request would otherwise fail without a message.
    pub(crate) fn log_handshake_failure(&self, app: &str, target: &str, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData && !self.failure_logged.swap(true, Relaxed) {
            let error = error::describe(error);
            tracing::warn!(app, endpoint = target, error, "TLS handshake with the upstream failed");
        }
    }

    /// Returns the fingerprint of the TLS settings in use; `None` if the pool does not use TLS.
    pub(crate) fn tls_fingerprint(&self) -> Option<TlsFingerprint> {
        Some(TlsFingerprint {
            config: self.tls_config.clone()?,
            alpn: self.alpn.clone(),
            files: self.loaded_stamps.load_full(),
        })
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.tls.is_some()
    }
}

fn server_name(name: &str) -> Result<ServerName<'static>, String> {
    ServerName::try_from(name.to_owned()).map_err(|_| format!("`{name}` is not a valid server name"))
}

fn file_stamps(tls: &UpstreamTlsSettings) -> Vec<FileStamp> {
    let certificates = tls.identity.iter().cloned().collect();
    let mut stamps = files::certificate_stamps(&TlsSettings { certificates, ..TlsSettings::default() });
    stamps.push(FileStamp::from_path(watched_ca_path(&tls.ca)));
    stamps
}

/// Returns the file to watch for changes of the trusted CAs. An empty `ca` stands for the system trust store.
pub(crate) fn watched_ca_path(ca: &Path) -> PathBuf {
    // The system trust store of Debian and its derivatives; on other systems, changes are not detected.
    if ca.as_os_str().is_empty() { "/etc/ssl/certs/ca-certificates.crt".into() } else { files::ca_path(ca) }
}

fn alpn(protocol: UpstreamProtocol, is_http: bool) -> Vec<Vec<u8>> {
    match (is_http, protocol) {
        (false, _) => Vec::new(),
        (true, UpstreamProtocol::Auto) => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
        (true, UpstreamProtocol::Http1) => vec![b"http/1.1".to_vec()],
        (true, UpstreamProtocol::Http2) => vec![b"h2".to_vec()],
    }
}

/// Reads the CAs of a PEM file, or of the system trust store if the path is empty.
pub(crate) fn server_cas(ca: &Path) -> Result<Entries<RootCertStore>, String> {
    if ca.as_os_str().is_empty() {
        return chain::system_roots().map(Entries::all);
    }
    let path = files::ca_path(ca);
    let Entries { usable, unusable } = CaBundle::parse(&path, watch::read(&path)?.reveal())?;
    Ok(Entries { usable: usable.store, unusable })
}

fn target_cas(tls: &UpstreamTlsSettings) -> Result<Entries<RootCertStore>, String> {
    match tls.spec.insecure_accept_any_certificate {
        true => Ok(Entries::all(RootCertStore::empty())),
        false => server_cas(&tls.ca),
    }
}

/// Returns a TLS client config for HTTP/1.1 that trusts `cas`.
pub(crate) fn client_config_for(cas: RootCertStore) -> Result<ClientConfig, String> {
    client_config(&UpstreamTlsSettings::default(), cas, None, &alpn(UpstreamProtocol::Http1, true))
}

fn client_config(
    tls: &UpstreamTlsSettings,
    cas: RootCertStore,
    identity: Option<Arc<dyn ResolvesClientCert>>,
    alpn: &[Vec<u8>],
) -> Result<ClientConfig, String> {
    let provider = provider();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match tls.spec.insecure_accept_any_certificate {
        true => builder.dangerous().with_custom_certificate_verifier(Arc::new(NoVerification(provider))),
        false => builder.with_root_certificates(cas),
    };
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => builder.with_client_cert_resolver(identity),
    };
    config.alpn_protocols = alpn.to_vec();
    Ok(config)
}

/// The proxy's client certificate for upstream mTLS, presented to every server that requests one.
#[derive(Debug)]
struct Identity(Resolver);

impl Identity {
    fn load(tls: &UpstreamTlsSettings) -> Result<Option<Arc<dyn ResolvesClientCert>>, String> {
        let Some(source) = &tls.identity else { return Ok(None) };
        let config = TlsSettings { certificates: vec![source.clone()], ..TlsSettings::default() };
        Ok(Some(Arc::new(Identity(Resolver::load(&config, None)?))))
    }
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        self.0.find(None).iter().find_map(|entry| entry.key().cloned())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
