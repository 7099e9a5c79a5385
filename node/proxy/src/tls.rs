//! TLS with clients: finds the certificate for the name a client asks for, and reads certificates again when their
//! files change.
//!
//! New certificates count from the next handshake on; running sessions keep what they agreed on. Session tickets are
//! shared by all workers, and stay good when certificates or generations change. The control side reads the files; a
//! worker only loads one pointer per handshake.

use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use rustls::{
    ServerConfig, SupportedProtocolVersion,
    crypto::CryptoProvider,
    server::{NoServerSessionStorage, ProducesTickets, WebPkiClientVerifier},
};

use crate::{
    config::{TlsConfig, TlsVersion},
    metrics,
    secret::Secret,
    worker::file::{self, Print},
};

mod anybody;
pub(crate) mod certificates;
pub(crate) mod files;
pub(crate) mod pem;
pub(crate) mod refusal;
mod resolver;
pub(crate) mod upstream;

use pem::Pem;
use resolver::Resolver;

/// The TLS settings of one port.
pub(crate) struct Tls {
    pub(crate) config: TlsConfig,
    current: ArcSwap<ServerConfig>,
    loaded: Mutex<Loaded>,
}

/// The files and authorities that the current settings were made from.
struct Loaded {
    /// The files that were read, and in which state.
    prints: Vec<Print>,
    /// The authorities that clients are verified against; `None`: clients are not verified. A ticket vouches for that
    /// check, so it is not accepted when the authorities change.
    client_ca: Option<Secret<Vec<u8>>>,
    /// Makes and reads session tickets.
    tickets: Arc<dyn ProducesTickets>,
}

impl Tls {
    /// Reads the files that `config` names. `before`: the same port in an earlier generation, whose tickets stay good.
    pub(crate) fn load(config: &TlsConfig, before: Option<&Tls>) -> Result<Tls, String> {
        let before = before.map(|tls| tls.loaded.lock().unwrap_or_else(PoisonError::into_inner));
        let (current, loaded) = load(config, before.as_deref())?;
        Ok(Tls {
            config: config.clone(),
            current: ArcSwap::from_pointee(current),
            loaded: Mutex::new(loaded),
        })
    }

    /// The settings for a handshake that begins now.
    pub(crate) fn current(&self) -> Arc<ServerConfig> {
        self.current.load_full()
    }

    /// Reads the files again if they have changed. If they are not in order, the old certificates stay.
    pub(crate) fn refresh(&self) {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let now = files::prints(&self.config);
        if now == loaded.prints {
            return;
        }
        // Remembered even if the files are not in order, so that a bad file is reported only once.
        loaded.prints = now;
        match load(&self.config, Some(&loaded)) {
            Ok((current, fresh)) => {
                self.current.store(Arc::new(current));
                *loaded = fresh;
                metrics::certificates_reloaded("ok");
                tracing::info!("certificates read again");
            }
            Err(error) => {
                metrics::certificates_reloaded("failed");
                tracing::error!(error, "certificates not read again: the ones before stay");
            }
        }
    }
}

fn load(config: &TlsConfig, before: Option<&Loaded>) -> Result<(ServerConfig, Loaded), String> {
    // Taken before the files are read, so that a change in between is found the next time.
    let prints = files::prints(config);
    let provider = provider();
    let certificates = certificates::load(config, &provider)?;
    for certificate in &certificates {
        metrics::certificate(&certificate.name, certificate.not_before, certificate.not_after);
    }
    let ca_path = config.client_ca.as_deref().map(files::authorities);
    let client_ca = ca_path.as_deref().map(file::read).transpose()?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(versions(config.min_version))
        .map_err(|error| error.to_string())?;
    let builder = match ca_path.as_deref().zip(client_ca.as_ref()) {
        None => builder.with_no_client_auth(),
        Some((path, content)) => {
            let roots = Arc::new(certificates::roots(&Pem::parse(path, content)?)?);
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
            builder.with_client_cert_verifier(verifier.map_err(|error| format!("client_ca: {error}"))?)
        }
    };
    let mut server = builder.with_cert_resolver(Arc::new(Resolver::new(certificates)));
    server.alpn_protocols = config.alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    // The client's ticket holds everything that a resumption needs, so nothing has to be stored here.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    let tickets = match before {
        Some(before) if before.client_ca == client_ca => Arc::clone(&before.tickets),
        Some(_) | None => rustls::crypto::aws_lc_rs::Ticketer::new().map_err(|error| error.to_string())?,
    };
    server.ticketer = Arc::clone(&tickets);
    Ok((server, Loaded { prints, client_ca, tickets }))
}

/// The cryptography that all TLS here uses, whatever else the process has installed.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn versions(min: TlsVersion) -> &'static [&'static SupportedProtocolVersion] {
    const V13_ONLY: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];
    match min {
        TlsVersion::V12 => rustls::ALL_VERSIONS,
        TlsVersion::V13 => V13_ONLY,
    }
}
