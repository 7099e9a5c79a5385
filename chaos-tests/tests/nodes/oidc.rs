//! Tests the OpenID Connect login of apps on real nodes, against a real provider.

pub(crate) mod provider;
pub(crate) mod user_agent;
