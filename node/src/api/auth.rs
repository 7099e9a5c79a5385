//! Authenticates the callers of the gRPC and HTTP APIs, and enforces the roles that `security` defines.

mod accept;
mod access;
mod audit;
mod audit_queue;
mod authz;
mod http;
pub(crate) mod oidc;

pub(crate) use accept::incoming;
pub(crate) use audit::{append as append_denial, audit_denial, copy_to_log, who_and_what, with_command};
pub(crate) use audit_queue::AuditQueue;
#[cfg(any(test, fuzzing))]
pub(crate) use authz::fuzz_caller_header;
pub(crate) use authz::{AuthzLayer, AuthzService, check_rate_limit, propagate_caller};
pub(crate) use http::{AuthenticatedCaller, HttpAuthRequest};
