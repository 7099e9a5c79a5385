//! Serves ACME challenge responses.
//!
//! The proxy responds to challenges on the ports of all apps. If no app listens on the port that the CA connects to,
//! this module opens it; [`challenge::ports`] decides which ports, and with what settings.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_proxy::{AcmeChallenges, App, NodeSettings, Proxy};
use flotilla_raft_store::{Challenge, Fleet, NodeId, Order};
use flotilla_spec::{AppSpec, Certificate, ChallengeKind, Listen, SECRET_PREFIX, Tls};
use imbl::OrdMap;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use sha2::{Digest as _, Sha256};
use tracing::{info, warn};

use crate::{certificates::challenge, security::DecryptedSecrets};

/// The reserved name of the internal app that owns the ports for ACME `http-01` challenges in the proxy. Each challenge
/// type has its own internal app, so that a failure to bind the port of one does not keep the port of the other closed.
const HTTP_APP: &str = "@acme";
const TLS_APP: &str = "@acme-tls";
/// The placeholder host name that the ACME challenge listeners claim on their port. No client or app uses this name, so
/// the listeners never conflict with apps on the same port.
const HOST: &str = "acme.invalid";

type CertificateAndKey = (CertificateDer<'static>, PrivateKeyDer<'static>);

/// The ACME challenge responses that this node serves, and the ports that it serves them on.
#[derive(Default)]
pub(super) struct ChallengeResponder {
    /// The ACME orders whose challenge responses this node serves.
    orders: OrdMap<String, Arc<Order>>,
    of_domains: OrdMap<Arc<str>, Challenge>,
    /// Certificates for ACME `tls-alpn-01` challenges, keyed by the challenge's key authorization.
    certificates: BTreeMap<String, CertificateAndKey>,
    http: ChallengePorts,
    tls: ChallengePorts,
}

/// The ports that are open only to serve ACME challenges of one type.
#[derive(Default)]
struct ChallengePorts {
    /// The listeners that are open only to serve ACME challenges; `None` (unknown) until this list is first updated. It
    /// cannot start out empty, because such listeners may still be open from before a restart of the node's control
    /// plane, during which the proxy keeps running.
    open: Option<Vec<Listen>>,
    failure: flotilla_proxy::Concern,
}

impl ChallengeResponder {
    /// Configures this node's proxy to respond to the challenges of the cluster's ACME orders, and opens the ports for
    /// them. Call it before applying any other part of a new cluster state. Once the node reports that it has applied
    /// an order's Raft log entry, the leader may request validation from the CA.
    pub(super) async fn update(
        &mut self,
        fleet: &Fleet,
        me: NodeId,
        proxy: &Proxy,
        settings: &NodeSettings,
        secrets: &DecryptedSecrets,
    ) {
        if !self.orders.ptr_eq(&fleet.orders) || self.of_domains != *fleet.domains.challenges() {
            (self.orders, self.of_domains) = (fleet.orders.clone(), fleet.domains.challenges().clone());
            if let Err(error) = self.install_responses(fleet, proxy) {
                warn!(error = format!("{error:#}"), "failed to install the ACME challenge responses");
            }
        }
        for (ports, name, kind) in
            [(&mut self.http, HTTP_APP, ChallengeKind::Http), (&mut self.tls, TLS_APP, ChallengeKind::Tls)]
        {
            let wanted = challenge::ports(fleet, me, kind);
            if ports.open.as_ref() == Some(&wanted) {
                ports.failure.clear();
                continue;
            }
            match open_ports(name, kind, &wanted, proxy, settings, secrets).await {
                Ok(()) => *ports = ChallengePorts { open: Some(wanted), ..ChallengePorts::default() },
                Err(error) => {
                    ports.failure.raise(&format!("failed to open the port for ACME challenges: {error:#}"));
                }
            }
        }
    }

    fn install_responses(&mut self, fleet: &Fleet, proxy: &Proxy) -> anyhow::Result<()> {
        let mut responses = AcmeChallenges::default();
        let mut certificates = BTreeMap::new();
        for (host, challenge_response) in challenge::pending(fleet) {
            match challenge_response.kind {
                ChallengeKind::Http => drop(
                    responses
                        .http
                        .insert(challenge_response.token.clone(), challenge_response.answer.clone()),
                ),
                ChallengeKind::Tls => {
                    let certified = match self.certificates.remove(&challenge_response.answer) {
                        Some(cached) => cached,
                        None => tls_alpn_certificate(host, &challenge_response.answer)?,
                    };
                    let (certificate, key) = &certified;
                    responses.tls.insert(host.to_owned(), (certificate.clone(), key.clone_key()));
                    certificates.insert(challenge_response.answer.clone(), certified);
                }
                ChallengeKind::Dns => {}
            }
        }
        self.certificates = certificates;
        Ok(proxy.set_acme_challenges(responses)?)
    }
}

/// Opens the given ports for ACME challenges and closes any other challenge ports. The ports are opened as listeners of
/// an internal app with the reserved name `name`. If a user's app later listens on one of them, that port stays open
/// without interruption.
async fn open_ports(
    name: &str,
    kind: ChallengeKind,
    ports: &[Listen],
    proxy: &Proxy,
    settings: &NodeSettings,
    secrets: &DecryptedSecrets,
) -> anyhow::Result<()> {
    let previous: Vec<u64> = proxy.status_of([name]).iter().map(|status| status.generation).collect();
    if let Some(first) = ports.first() {
        let tls = (kind == ChallengeKind::Tls).then(|| self_signed_tls(secrets)).transpose()?;
        let mut spec = AppSpec::from_json(br#"{"name":"acme"}"#)?;
        let listener =
            |listen: &Listen| Listen { tls: tls.clone(), hosts: vec![HOST.to_owned()], ..listen.clone() };
        spec.listen = ports.iter().map(listener).collect();
        let generation = previous.iter().max().map_or(1, |last| last + 1);
        let app = App::from_spec(&spec, generation, settings).with_name(name);
        proxy.prepare_compiled(proxy.compile_app(app)?).await?;
        proxy.serve(name, generation)?;
        info!(port = first.port, proxy_protocol = ?first.proxy_protocol, "opened a port for ACME challenges");
    }
    for generation in previous {
        // This fails only if the generation has been removed already.
        let _removed = proxy.remove(name, generation, Some(Duration::ZERO));
    }
    Ok(())
}

/// Returns self-signed TLS settings for a port that serves only ACME challenges.
fn self_signed_tls(secrets: &DecryptedSecrets) -> anyhow::Result<Tls> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = CertificateParams::new([HOST.to_owned()])?.self_signed(&key)?;
    let both = certificate.pem() + &key.serialize_pem();
    secrets.add_file(TLS_APP, both.into_bytes());
    Ok(Tls { certificate: vec![Certificate::Named(format!("{SECRET_PREFIX}{TLS_APP}"))], ..Tls::default() })
}

/// Creates the self-signed certificate for a `tls-alpn-01` challenge (RFC 8737 §3).
fn tls_alpn_certificate(host: &str, key_authorization: &str) -> anyhow::Result<CertificateAndKey> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&Sha256::digest(key_authorization))];
    let certificate = params.self_signed(&key)?;
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    Ok((certificate.der().clone(), key))
}
