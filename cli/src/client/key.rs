//! The user's key pair, and the client certificate that a cluster issues for it.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use flotilla_api::v1::EnrolRequest;
use rcgen::{KeyPair, PublicKeyData as _};
use tokio::time::{Duration, timeout};
use tracing::debug;

use super::store::{self, Context};
use crate::{
    client::{Client, cluster, dial},
    exit::Failure,
};

const RENEW_TIMEOUT: Duration = Duration::from_secs(2);

/// A user's key pair. It is generated on this machine, and only the public key is sent to clusters.
pub(crate) struct UserKey(KeyPair);

/// The client certificate and cluster details that a user receives when access is granted.
pub(crate) struct IssuedCredentials<'a> {
    pub(crate) cluster: &'a str,
    /// The cluster's display name, which is also the name of the CLI context (the saved connection settings) for that
    /// cluster.
    pub(crate) name: &'a str,
    pub(crate) user: &'a str,
    /// Whether the cluster still runs without mTLS, because enabling it has not finished.
    pub(crate) is_insecure: bool,
    pub(crate) addresses: Vec<String>,
    /// The cluster's CA certificate (X.509, DER).
    pub(crate) ca_certificate: &'a [u8],
    pub(crate) certificate: &'a [u8],
}

impl UserKey {
    pub(crate) fn generate() -> Result<Self, Failure> {
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map(Self).map_err(|err| {
            Failure::new(crate::exit::Exit::Failed, format!("failed to generate a key: {err}"))
        })
    }

    fn from_context(context: &Context) -> Option<Self> {
        KeyPair::from_pem(&context.key).ok().map(Self)
    }

    /// Returns the public key as a DER-encoded SubjectPublicKeyInfo (RFC 5280).
    pub(crate) fn public_key_der(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// Saves the user's private key and the credentials issued for it as a CLI context (the connection settings for one
    /// cluster). Returns the context's name.
    pub(crate) fn save_context(&self, credentials: &IssuedCredentials<'_>) -> Result<String, Failure> {
        store::save(credentials.name, &self.to_context(credentials))
    }

    pub(super) fn to_context(&self, credentials: &IssuedCredentials<'_>) -> Context {
        Context {
            cluster: credentials.cluster.to_owned(),
            user: credentials.user.to_owned(),
            is_open: credentials.is_insecure,
            addresses: credentials.addresses.clone(),
            authority: certificate_pem(credentials.ca_certificate),
            certificate: certificate_pem(credentials.certificate),
            key: self.0.serialize_pem(),
        }
    }
}

/// Encodes a DER certificate as PEM (RFC 7468 §5).
fn certificate_pem(der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines: Vec<&str> = (0..text.len()).step_by(64).map(|at| &text[at..text.len().min(at + 64)]).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// Renews the client certificate for the same key, if a connection to a node found that renewal is due. This runs after
/// the user's command has finished, so errors are only logged and the next command retries.
pub(crate) async fn renew() {
    let Some((name, address)) = dial::take_renewal() else { return };
    let Some((key, old)) = store::read(&name).and_then(|old| Some((UserKey::from_context(&old)?, old)))
    else {
        return;
    };
    let renewal = async {
        let client = Client::with_context(std::slice::from_ref(&address), Some(&name));
        let request = EnrolRequest { secret: Vec::new(), public_key: key.public_key_der() };
        let reply = client.read(async |channel| cluster(channel).enrol(request.clone()).await).await?;
        let new = key.to_context(&IssuedCredentials {
            cluster: &reply.cluster_id,
            name: &name,
            user: &reply.user,
            is_insecure: old.is_open,
            addresses: old.addresses.clone(),
            ca_certificate: &reply.authority,
            certificate: &reply.certificate,
        });
        store::replace(&name, &old, &new)
    };
    match timeout(RENEW_TIMEOUT, renewal).await {
        Ok(Ok(())) => debug!(address, "certificate renewed"),
        Ok(Err(failure)) => debug!(address, error = failure.message, "failed to renew the certificate"),
        Err(_) => debug!(address, "certificate renewal timed out"),
    }
}
