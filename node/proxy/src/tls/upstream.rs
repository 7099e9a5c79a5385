//! TLS with endpoints: which authorities are believed, and which certificate is shown. The files are read again when
//! they change; open connections keep what they agreed on.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use rustls::{ClientConfig, pki_types::ServerName};

use super::{
    certificates, files, no_verification::NoVerification, pem::Pem, provider, refusal, resolver::Resolver,
};
use crate::{
    accept::address,
    config::{CertificateSource, PoolConfig, TlsConfig, UpstreamProtocol, UpstreamTls},
    metrics,
    worker::file::{Known, Print},
};

/// How connections to the endpoints of a pool begin: with or without TLS, and in which version of HTTP.
pub(crate) struct Transport {
    /// The settings that this was made from. Two transports with the same settings are equal.
    tls_config: Option<UpstreamTls>,
    /// Whether any certificate is believed.
    accepts_any: bool,
    /// The version of HTTP that the pool asks for.
    pub(crate) protocol: UpstreamProtocol,
    /// The current TLS settings; `None`: no TLS.
    tls: Option<ArcSwap<ClientConfig>>,
    /// The protocols that are offered in the TLS handshake.
    alpn: Vec<Vec<u8>>,
    /// The state of the files that were read.
    known: Known,
    /// The name that an endpoint's certificate must have; `None`: the host of the target.
    server_name: Option<ServerName<'static>>,
    /// Whether a failed handshake has been reported since the files last changed.
    is_told: AtomicBool,
}

impl PartialEq for Transport {
    fn eq(&self, other: &Transport) -> bool {
        (&self.tls_config, self.accepts_any, self.protocol)
            == (&other.tls_config, other.accepts_any, other.protocol)
    }
}

impl Eq for Transport {}

impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} {:?}", self.protocol, self.tls_config)
    }
}

impl Transport {
    /// Creates the transport of a pool. `None`: HTTP/1.1 or plain bytes, without TLS.
    pub(crate) fn compile(pool: &PoolConfig, is_http: bool) -> Result<Option<Arc<Transport>>, String> {
        let PoolConfig { protocol, tls: tls_config, accepts_any_certificate, .. } = pool;
        if tls_config.is_none() && *protocol != UpstreamProtocol::Http2 {
            return Ok(None);
        }
        let alpn = alpn(*protocol, is_http);
        let known = Known::new(tls_config.as_ref().map(prints).unwrap_or_default());
        let accepts_any = *accepts_any_certificate;
        let tls = tls_config.as_ref().map(|tls| client(tls, accepts_any, &alpn)).transpose()?;
        let name = tls_config.as_ref().and_then(|tls| tls.server_name.as_ref());
        let server_name = name.map(|name| server_name(name)).transpose()?;
        Ok(Some(Arc::new(Transport {
            tls_config: tls_config.clone(),
            accepts_any,
            protocol: *protocol,
            tls: tls.map(ArcSwap::new),
            alpn,
            known,
            server_name,
            is_told: AtomicBool::new(false),
        })))
    }

    /// Reads the files again if they have changed. If they are not in order, the old settings stay.
    pub(crate) fn refresh(&self) {
        let (Some(config), Some(tls)) = (&self.tls_config, &self.tls) else { return };
        if !self.known.differ(prints(config)) {
            return;
        }
        match client(config, self.accepts_any, &self.alpn) {
            Ok(fresh) => {
                tls.store(fresh);
                self.is_told.store(false, Relaxed);
                metrics::certificates_reloaded("ok");
                tracing::info!("authorities of endpoints read again");
            }
            Err(error) => {
                metrics::certificates_reloaded("failed");
                tracing::error!(error, "authorities of endpoints not read again: the ones before stay");
            }
        }
    }

    /// The TLS settings and the expected name for an endpoint of `target`, as the user wrote it. `None`: no TLS.
    pub(crate) fn tls(
        &self,
        target: &str,
    ) -> Result<Option<(Arc<ClientConfig>, ServerName<'static>)>, String> {
        let Some(config) = &self.tls else { return Ok(None) };
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None if address::is_file(target) => {
                return Err(format!("`{target}` has no name to expect in a certificate: set `server_name`"));
            }
            None => {
                let host = target.rsplit_once(':').map_or(target, |(host, _)| host);
                server_name(host.trim_start_matches('[').trim_end_matches(']'))?
            }
        };
        Ok(Some((config.load_full(), name)))
    }

    /// Reports why a handshake failed, once until the files change. Without health checks, every request would
    /// otherwise fail without a message.
    pub(crate) fn tell(&self, target: &str, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData && !self.is_told.swap(true, Relaxed) {
            let error = refusal::why(error);
            tracing::warn!(endpoint = target, error, "TLS with an endpoint comes to nothing");
        }
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.tls.is_some()
    }
}

fn server_name(name: &str) -> Result<ServerName<'static>, String> {
    ServerName::try_from(name.to_owned()).map_err(|_| format!("`{name}` is not the name of a server"))
}

fn prints(tls: &UpstreamTls) -> Vec<Print> {
    let certificates = tls.identity.iter().cloned().collect();
    files::prints(&TlsConfig { certificates, client_ca: Some(watched(&tls.ca)), ..TlsConfig::default() })
}

/// The file by which a change of the trusted authorities shows.
pub(crate) fn watched(ca: &Path) -> PathBuf {
    // Where Debian and those after it keep what the machine trusts; elsewhere it counts as it was.
    if ca.as_os_str().is_empty() { "/etc/ssl/certs/ca-certificates.crt".into() } else { ca.to_owned() }
}

fn alpn(protocol: UpstreamProtocol, is_http: bool) -> Vec<Vec<u8>> {
    match (is_http, protocol) {
        (false, _) => Vec::new(),
        (true, UpstreamProtocol::Auto) => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
        (true, UpstreamProtocol::Http1) => vec![b"http/1.1".to_vec()],
        (true, UpstreamProtocol::Http2) => vec![b"h2".to_vec()],
    }
}

/// The TLS settings for a server whose certificate comes from one of the authorities in a PEM file. An empty path: from one
/// that the machine trusts.
pub(crate) fn client_for(ca: &Path) -> Result<Arc<ClientConfig>, String> {
    let tls = UpstreamTls { server_name: None, ca: ca.to_owned(), identity: None };
    client(&tls, false, &alpn(UpstreamProtocol::Http1, true))
}

fn client(tls: &UpstreamTls, accepts_any: bool, alpn: &[Vec<u8>]) -> Result<Arc<ClientConfig>, String> {
    let provider = provider();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match (accepts_any, tls.ca.as_os_str().is_empty()) {
        (true, _) => builder.dangerous().with_custom_certificate_verifier(Arc::new(NoVerification(provider))),
        (false, true) => builder.with_root_certificates(certificates::system_roots()?),
        (false, false) => {
            builder.with_root_certificates(certificates::roots(&Pem::read(&files::authorities(&tls.ca))?)?)
        }
    };
    let mut config = match &tls.identity {
        None => builder.with_no_client_auth(),
        Some(source) => builder.with_client_cert_resolver(Arc::new(Identity::load(source)?)),
    };
    config.alpn_protocols = alpn.to_vec();
    Ok(Arc::new(config))
}

/// A client certificate, presented to every server that asks for one.
#[derive(Debug)]
struct Identity(Resolver);

impl Identity {
    fn load(source: &CertificateSource) -> Result<Identity, String> {
        let config = TlsConfig { certificates: vec![source.clone()], ..TlsConfig::default() };
        Resolver::load(&config).map(Identity)
    }
}

impl rustls::client::ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<rustls::sign::CertifiedKey>> {
        self.0.find(None).iter().find_map(|entry| entry.key().cloned())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
