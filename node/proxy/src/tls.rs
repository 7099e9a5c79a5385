//! TLS termination: selects the certificate by SNI, and reloads certificates when their files change.
//!
//! New certificates apply from the next handshake; established sessions are not affected. Session tickets are shared by
//! all workers, and stay valid when certificates or generations change. The control thread reads the files; a worker
//! only loads one pointer per handshake.

use std::{
    net::IpAddr,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use flotilla_net::{
    certificate::{
        provider,
        select::{HandshakeRank, Request, Strictness},
        store::{Entry, Store},
    },
    config_files::{
        trust,
        watch::{ChangeDetector, FileStamp},
    },
    metrics,
    secret::Secret,
};
use flotilla_rules::model::{CertificateSource, TlsSettings};
use flotilla_spec::{ClientAuth, TlsVersion, tls_algorithms::Algorithms};
use rustls::{
    NamedGroup, ServerConfig, SupportedProtocolVersion, crypto::CryptoProvider,
    server::NoServerSessionStorage,
};
use sha2::{Digest as _, Sha256};

use crate::limit::lock;

pub(crate) mod client_auth;
mod client_verifier;
pub(crate) mod error;
pub(crate) mod failure;
mod files;
mod load;
mod no_verification;
mod resolver;
pub(crate) mod tickets;
pub(crate) mod upstream;

use client_auth::{ClientPolicy, Policy};
use resolver::{AddressResolver, Resolver};
use tickets::{TicketScope, Ticketer};

/// The TLS settings of one port.
pub(crate) struct Tls {
    pub(crate) config: TlsSettings,
    tickets: TicketScope,
    current: ArcSwap<Settings>,
    /// The id of the port's current mTLS client certificate policy. Every request checks it to detect a policy change.
    policy_id: AtomicU64,
    /// Whether the files are reloaded. That ends while the process drains after a binary upgrade, when the new process
    /// sends it the client CAs and CRLs instead. Locked to replace `current`.
    follows_files: Mutex<bool>,
    /// Separate from the certificates, so that an invalid certificate delays no revocation.
    client_ca_changes: ChangeDetector,
    /// The metadata of the certificate files at the last load.
    certificate_stamps: Mutex<Vec<FileStamp>>,
    failed_reload: flotilla_net::concern::Concern,
    /// A digest of the first key file: a secret that survives a restart, and that a worker gets without reading a file.
    pub(crate) key_digest: Option<Secret<[u8; 32]>>,
}

/// The server config, certificates and client policy loaded from the TLS files of a port.
pub(crate) struct Settings {
    server: Arc<ServerConfig>,
    /// For clients that offer one of its groups. Where it may, rustls chooses P-384 over x25519 and P-256, which is slow, and
    /// costs most clients a round trip for its key share.
    without_p384: Option<Arc<ServerConfig>>,
    resolver: Arc<Resolver>,
    pub(crate) policy: Arc<Policy>,
}

impl Tls {
    /// Loads the TLS files named in `config`. `previous` is the port's TLS state under an earlier version of the app's
    /// configuration. Session tickets that were issued with that state stay valid.
    pub(crate) fn load(
        config: &TlsSettings,
        tickets: &TicketScope,
        previous: Option<&Tls>,
    ) -> Result<Tls, String> {
        // Taken before the files are read, so that a change in between is detected by the next refresh.
        let stamps = files::certificate_stamps(config);
        let client_ca_changes = ChangeDetector::new(files::client_ca_stamps(config));
        let current = Settings::load(config, tickets, previous.map(Tls::current).as_deref())?;
        client_ca_changes.concern.set(current.policy.fault());
        let tls = Tls {
            config: config.clone(),
            tickets: tickets.clone(),
            policy_id: AtomicU64::new(current.policy.id),
            current: ArcSwap::from_pointee(current),
            follows_files: Mutex::new(true),
            client_ca_changes,
            certificate_stamps: Mutex::new(stamps),
            failed_reload: flotilla_net::concern::Concern::default(),
            key_digest: files::first_key(config).map(|key| Secret::new(Sha256::digest(key).into())),
        };
        tls.failed_reload.set(tls.current().directory().fault());
        Ok(tls)
    }

    /// Returns the port's current TLS settings, to be used for a new handshake.
    pub(crate) fn current(&self) -> Arc<Settings> {
        self.current.load_full()
    }

    pub(crate) fn strictness(&self) -> Strictness {
        let TlsSettings { client_ca, spec, .. } = &self.config;
        Strictness::new(
            client_ca.is_some() && spec.client_auth == ClientAuth::Require,
            spec.min_version,
            &spec.alpn,
        )
    }

    pub(crate) fn covers(&self, host: &str) -> bool {
        self.current.load().resolver.best(host).is_some()
    }

    pub(crate) fn listed_hosts(&self) -> Vec<String> {
        self.current.load().resolver.listed_hosts().cloned().collect()
    }

    pub(crate) fn handshake_rank(&self, host: &str) -> HandshakeRank {
        let source = self.config.certificates.first();
        let is_internal =
            matches!(source, Some(CertificateSource::ByHost { request: Request::Internal, .. }));
        HandshakeRank::new(self.current.load().resolver.best(host), is_internal, self.strictness())
    }

    /// Returns the settings for a handshake that must suit the clients of all of `policies`.
    pub(crate) fn for_policies(&self, policies: &[Arc<Policy>]) -> Result<Arc<Settings>, String> {
        let own = self.current();
        if policies.iter().all(|other| other.source == own.policy.source) {
            return Ok(own);
        }
        let policy = Arc::new(Policy::deferred(policies.iter().chain([&own.policy]))?);
        Settings::new(&self.config, &self.tickets, Arc::clone(&own.resolver), policy, None).map(Arc::new)
    }

    pub(crate) fn policy_id(&self) -> u64 {
        self.policy_id.load(Relaxed)
    }

    /// Returns the certificates that this port currently serves to clients. `scanned` records the certificate stores
    /// already read; pass the same list for all ports, so that each store is read only once.
    pub(crate) fn served(&self, scanned: &mut Vec<Store>) -> Vec<Arc<Entry>> {
        self.current().resolver.served(scanned)
    }

    /// Reloads the port's TLS files if they have changed.
    pub(crate) fn refresh(&self) {
        if !*lock(&self.follows_files) {
            return;
        }
        if let Err(error) = self.refresh_policy() {
            tracing::error!(error, "failed to apply the client CAs");
        }
        self.refresh_certificates();
    }

    fn refresh_policy(&self) -> Result<(), String> {
        let (changes, previous) = (&self.client_ca_changes, self.current());
        let load = || Policy::load(&self.config, Some(&previous.policy));
        let Some(loaded) = changes.reload(files::client_ca_stamps(&self.config), load) else { return Ok(()) };
        metrics::certificates_reloaded(if loaded.is_ok() { "ok" } else { "failed" });
        let policy = match loaded {
            Ok(policy) => {
                tracing::info!("client CAs and CRLs reloaded");
                changes.concern.set(policy.fault());
                policy
            }
            Err(error) => {
                changes.concern.raise(&trust::invalid("client CAs and CRLs", &error));
                Policy::without_cas(&self.config)?
            }
        };
        self.publish_from_files(None, Some(policy))
    }

    /// If the files are invalid, the old certificates stay in use.
    fn refresh_certificates(&self) {
        let latest = files::certificate_stamps(&self.config);
        // Stored even if the files are invalid, so that a bad file is reported only once.
        if std::mem::replace(&mut *lock(&self.certificate_stamps), latest.clone()) == latest {
            return;
        }
        self.failed_reload.clear();
        let resolver = Resolver::load(&self.config, Some(&self.current().resolver));
        match resolver.and_then(|resolver| self.publish_from_files(Some(Arc::new(resolver)), None)) {
            Ok(()) => {
                let fault = self.current().directory().fault();
                metrics::certificates_reloaded(if fault.is_some() { "failed" } else { "ok" });
                tracing::info!("certificates reloaded");
                self.failed_reload.set(fault);
            }
            Err(error) => {
                metrics::certificates_reloaded("failed");
                self.failed_reload
                    .raise(&format!("failed to reload certificates; keeping the previous ones: {error}"));
            }
        }
    }

    /// Replaces the port's client certificate policy (CAs and CRLs) with the given one, and stops reloading the port's
    /// TLS files.
    pub(crate) fn enforce(&self, source: &Arc<ClientPolicy>) -> Result<(), String> {
        let mut follows_files = lock(&self.follows_files);
        if self.current().policy.source.as_ref() != Some(source) {
            let policy = match source.ca.is_empty() {
                true => Policy::without_cas(&self.config),
                false => {
                    Policy::new(Some(Arc::clone(source)), Path::new("client_ca"), Path::new("client_crl"))
                }
            };
            self.publish(None, Some(policy?))?;
        }
        *follows_files = false;
        Ok(())
    }

    fn publish_from_files(
        &self,
        resolver: Option<Arc<Resolver>>,
        policy: Option<Arc<Policy>>,
    ) -> Result<(), String> {
        let follows_files = lock(&self.follows_files);
        if *follows_files { self.publish(resolver, policy) } else { Ok(()) }
    }

    /// Replaces the parts that are given.
    fn publish(&self, resolver: Option<Arc<Resolver>>, policy: Option<Arc<Policy>>) -> Result<(), String> {
        let previous = self.current();
        let resolver = resolver.unwrap_or_else(|| Arc::clone(&previous.resolver));
        let policy = policy.unwrap_or_else(|| Arc::clone(&previous.policy));
        let policy_id = policy.id;
        self.current.store(Arc::new(Settings::new(
            &self.config,
            &self.tickets,
            resolver,
            policy,
            Some(&previous),
        )?));
        self.policy_id.store(policy_id, Relaxed);
        Ok(())
    }
}

impl Settings {
    pub(crate) fn groups(&self) -> &[&'static dyn rustls::crypto::SupportedKxGroup] {
        &self.server.crypto_provider().kx_groups
    }

    /// Returns the cipher suites and groups that a handshake of TLS 1.3 may choose from.
    pub(crate) fn tls13_algorithms(&self) -> Algorithms {
        let suites = self.server.crypto_provider().cipher_suites.iter();
        let suites = suites.filter(|suite| suite.tls13().is_some()).map(|suite| suite.suite().into());
        Algorithms::of(suites.chain(self.groups().iter().map(|group| group.name().into())))
    }

    pub(crate) fn directory(&self) -> &load::DirectoryFiles {
        &self.resolver.directory
    }

    fn load(
        config: &TlsSettings,
        tickets: &TicketScope,
        previous: Option<&Settings>,
    ) -> Result<Settings, String> {
        let resolver = Arc::new(Resolver::load(config, previous.map(|previous| &*previous.resolver))?);
        let policy = Policy::load(config, previous.map(|previous| &previous.policy))?;
        Settings::new(config, tickets, resolver, policy, previous)
    }

    fn new(
        config: &TlsSettings,
        tickets: &TicketScope,
        resolver: Arc<Resolver>,
        policy: Arc<Policy>,
        previous: Option<&Settings>,
    ) -> Result<Settings, String> {
        let (allowed, mut provider) =
            (Algorithms::allowed_by(&config.spec), Arc::unwrap_or_clone(provider()));
        provider.cipher_suites.retain(|suite| allowed.includes(Algorithms::of([suite.suite().into()])));
        provider.kx_groups.retain(|group| allowed.includes(Algorithms::of([group.name().into()])));
        // A resumed session skips client verification, so tickets must not outlive the policy.
        let ticketer = match previous.filter(|previous| previous.policy.id == policy.id) {
            Some(previous) => Arc::clone(&previous.server.ticketer),
            None => {
                Arc::new(Ticketer::new(tickets, policy.source.as_deref()).map_err(|error| error.to_string())?)
            }
        };
        let build = |provider: CryptoProvider| {
            let builder = ServerConfig::builder_with_provider(provider.into())
                .with_protocol_versions(versions(config.spec.min_version))
                .map_err(|error| error.to_string())?;
            let builder = match &policy.verifier {
                None => builder.with_no_client_auth(),
                Some(verifier) => builder.with_client_cert_verifier(Arc::clone(verifier)),
            };
            let mut server = builder.with_cert_resolver(Arc::clone(&resolver) as _);
            server.alpn_protocols = alpn(config);
            // The client's ticket holds everything that a resumption needs, so nothing has to be stored here.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.ticketer = Arc::clone(&ticketer);
            Ok::<_, String>(Arc::new(server))
        };
        let server = build(provider.clone())?;
        provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        // That fails if no group is left.
        let without_p384 = build(provider).ok();
        Ok(Settings { server, without_p384, resolver, policy })
    }

    /// Returns the rustls server configuration for the handshake of a client that has `offered` these groups. `address` is
    /// the local IP address that a client without a server name (SNI) has connected to.
    pub(crate) fn server(&self, offered: &[NamedGroup], address: Option<IpAddr>) -> Arc<ServerConfig> {
        let is_enough = |server: &&Arc<ServerConfig>| {
            let mut groups = server.crypto_provider().kx_groups.iter().map(|group| group.name());
            // TLS 1.2 cannot use the post-quantum group.
            groups.any(|group| !group.post_quantum_secure() && offered.contains(&group))
        };
        let server = self.without_p384.as_ref().filter(is_enough).unwrap_or(&self.server);
        let address = address.map(|address| address.to_string());
        let Some(address) = address.filter(|address| self.resolver.best(address).is_some()) else {
            return Arc::clone(server);
        };
        let mut server = ServerConfig::clone(server);
        server.cert_resolver = Arc::new(AddressResolver { resolver: Arc::clone(&self.resolver), address });
        Arc::new(server)
    }
}

/// Returns the ALPN protocols of a port. `http/1.1` implies `http/1.0`, because some clients offer only that.
fn alpn(config: &TlsSettings) -> Vec<Vec<u8>> {
    let implied = config.spec.alpn.iter().any(|name| name == "http/1.1").then_some("http/1.0");
    config.spec.alpn.iter().map(String::as_str).chain(implied).map(|name| name.as_bytes().to_vec()).collect()
}

fn versions(min: TlsVersion) -> &'static [&'static SupportedProtocolVersion] {
    const V13_ONLY: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];
    match min {
        TlsVersion::V12 => rustls::ALL_VERSIONS,
        TlsVersion::V13 => V13_ONLY,
    }
}
