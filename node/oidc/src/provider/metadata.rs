//! The OpenID provider's discovery document (OpenID Connect Discovery 1.0 §3).

use openidconnect::{
    AdditionalProviderMetadata, EndSessionUrl, ProviderMetadata,
    core::{
        CoreAuthDisplay, CoreClaimName, CoreClaimType, CoreClientAuthMethod, CoreGrantType, CoreJsonWebKey,
        CoreJweContentEncryptionAlgorithm, CoreJweKeyManagementAlgorithm, CoreResponseMode, CoreResponseType,
        CoreSubjectIdentifierType,
    },
};
use serde::{Deserialize, Serialize};

/// The OpenID provider's discovery document, and the keys with which it signs tokens.
pub(crate) type Metadata = ProviderMetadata<
    Extensions,
    CoreAuthDisplay,
    CoreClientAuthMethod,
    CoreClaimName,
    CoreClaimType,
    CoreGrantType,
    CoreJweContentEncryptionAlgorithm,
    CoreJweKeyManagementAlgorithm,
    CoreJsonWebKey,
    CoreResponseMode,
    CoreResponseType,
    CoreSubjectIdentifierType,
>;

/// The fields of an OpenID provider's discovery document that are defined by extensions, rather than by OpenID Connect
/// Discovery itself.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Extensions {
    /// The URL of the provider's logout page (RP-Initiated Logout 1.0 §2.1).
    pub(crate) end_session_endpoint: Option<EndSessionUrl>,
    /// Whether the provider's authorization responses have the `iss` parameter (RFC 9207 §3).
    pub(super) authorization_response_iss_parameter_supported: Option<bool>,
}

impl AdditionalProviderMetadata for Extensions {}
