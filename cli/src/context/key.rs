//! The key of a user, made here, and what a cluster gives for it.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use flotilla_api::v1::EnrolRequest;
use rcgen::{KeyPair, PublicKeyData as _};
use tokio::time::{Duration, timeout};
use tracing::debug;

use super::store::{Context, Contexts};
use crate::{
    client::{Client, cluster, dial},
    exit::Failure,
};

const RENEW_TIMEOUT: Duration = Duration::from_secs(2);

/// The key of a user. It is made on this machine, and clusters see only its public half.
pub(crate) struct UserKey(KeyPair);

/// What a cluster answers to somebody who gets access.
pub(crate) struct IssuedCredentials<'a> {
    pub(crate) cluster: &'a str,
    /// What people call the cluster.
    pub(crate) name: &'a str,
    pub(crate) user: &'a str,
    /// Whether the cluster is still open, because its closing is not finished.
    pub(crate) is_insecure: bool,
    pub(crate) addresses: Vec<String>,
    /// The certificate of the cluster's authority (X.509, DER).
    pub(crate) ca_certificate: &'a [u8],
    pub(crate) certificate: &'a [u8],
}

impl UserKey {
    pub(crate) fn generate() -> Result<Self, Failure> {
        KeyPair::generate()
            .map(Self)
            .map_err(|err| Failure::new(crate::exit::Exit::Failed, format!("no key: {err}")))
    }

    fn from_context(context: &Context) -> Option<Self> {
        KeyPair::from_pem(&context.key).ok().map(Self)
    }

    /// SubjectPublicKeyInfo (RFC 5280).
    pub(crate) fn public_key_der(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// Keeps what was given for it. Returns the name under which it is kept.
    pub(crate) fn save_context(&self, credentials: &IssuedCredentials<'_>) -> Result<String, Failure> {
        let context = Context {
            cluster: credentials.cluster.to_owned(),
            user: credentials.user.to_owned(),
            is_open: credentials.is_insecure,
            addresses: credentials.addresses.clone(),
            authority: certificate_pem(credentials.ca_certificate),
            certificate: certificate_pem(credentials.certificate),
            key: self.0.serialize_pem(),
        };
        Contexts::load().save(credentials.name, &context)
    }
}

/// RFC 7468 §5.
fn certificate_pem(der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines: Vec<&str> = (0..text.len()).step_by(64).map(|at| &text[at..text.len().min(at + 64)]).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// Gets a newer certificate for the same key, where a node has shown that it is time. The command that was asked for is done, so
/// what goes wrong here waits for the next one.
pub(crate) async fn renew() {
    let Some(address) = dial::take_renewal_address() else { return };
    let renewal = async {
        let contexts = Contexts::load();
        let client = Client::new(std::slice::from_ref(&address));
        for (name, context) in contexts.all.iter().filter(|(_, context)| context.addresses.contains(&address))
        {
            let Some(key) = UserKey::from_context(context) else { continue };
            let request = EnrolRequest { secret: Vec::new(), public_key: key.public_key_der() };
            let reply = client.read(async |channel| cluster(channel).enrol(request.clone()).await).await?;
            let addresses = context.addresses.clone();
            key.save_context(&IssuedCredentials {
                cluster: &reply.cluster_id,
                name,
                user: &reply.user,
                is_insecure: context.is_open,
                addresses,
                ca_certificate: &reply.authority,
                certificate: &reply.certificate,
            })?;
        }
        Ok::<_, Failure>(())
    };
    match timeout(RENEW_TIMEOUT, renewal).await {
        Ok(Ok(())) => debug!(address, "certificate renewed"),
        Ok(Err(failure)) => debug!(address, error = failure.message, "certificate not renewed yet"),
        Err(_) => debug!(address, "certificate not renewed yet"),
    }
}
