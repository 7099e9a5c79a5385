//! The certificates that earlier releases have stored, or have not. Performs no I/O.

use flotilla_node_core::security::app_certificates::{client_identity, targets_need_identity};
use flotilla_proxy::certificate::CertificateInfo;
use flotilla_raft_store::Origin;
use flotilla_spec::AppSpec;

/// The internal CA of 0.2 omitted the Authority Key Identifier, which strict verifiers require.
pub(crate) fn needs_reissue(origin: Origin, info: &CertificateInfo) -> bool {
    origin == Origin::Internal && info.lacks_authority_key_id
}

/// Whether a version of an app may have served without a certificate for `hosts`. Up to 0.4, an app got no identity for
/// auth services alone.
pub(crate) fn may_have_served_without(spec: &AppSpec, hosts: &[String]) -> bool {
    *hosts == [client_identity(&spec.name)] && !targets_need_identity(spec)
}
