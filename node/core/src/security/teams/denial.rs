//! Authorization errors: why a change to the cluster state was denied, and a hint on how to resolve it.

use std::collections::BTreeSet;

use flotilla_raft_store::{Grant, Object};
use flotilla_spec::{Reference, Resource};
use tonic::{Code, Status};

use crate::error::status;

/// Maximum number of a team's missing permissions that one authorization error lists.
const LISTED_MAX: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The error code of an authorization denial for a team, which users can look up with `flotilla explain`.
    pub code: &'static str,
    pub message: String,
    pub help: String,
}

/// A resource that a team's app spec refers to, but that the team is not authorized to use.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MissingGrant {
    /// The resource that the team is not permitted to use, with the app spec field that refers to it.
    pub(super) resource: String,
    /// The permission that the team would have to be granted to use the denied resource; `None` if the app spec has to
    /// change instead.
    pub(super) grant: Option<Grant>,
    /// A hint on how the team can proceed without the permission (grant) that it lacks, for example by changing the app
    /// spec.
    pub(super) hint: Option<String>,
}

impl MissingGrant {
    pub(super) fn new(Reference { field, resource }: &Reference<'_>, grant: Option<Grant>) -> Self {
        let hint = match resource {
            Resource::AnyCertificate => Some("set the app's `hosts`".to_owned()),
            Resource::CertificateOfHosts(_) => Some(
                "no certificate of the fleet covers the app's hosts: import one, set `tls.acme` or `tls.internal`, or name \
                 one in `tls.certificate`"
                    .to_owned(),
            ),
            Resource::Secret(..) => Some(
                "a team owns the secrets that its members create, and those that it gets with `flotilla team assign --secret`"
                    .to_owned(),
            ),
            Resource::Port(_)
            | Resource::Host(_)
            | Resource::DefaultHost(_)
            | Resource::Certificate(..)
            | Resource::CaBundle(_)
            | Resource::File(..)
            | Resource::Address(_)
            | Resource::UnixSocket(_)
            | Resource::Containers(_) | Resource::KubernetesService(_) | Resource::ConsulService(_)
            | Resource::Command(_)
            | Resource::LogOutput(_)
            | Resource::Module(_)
            | Resource::Extension(_)
            | Resource::Nodes(_) => None,
        };
        Self { resource: format!("{resource} (`{field}`)"), grant, hint }
    }
}

impl Denial {
    /// Creates the authorization error for a caller who may not change an app, secret or certificate at all.
    pub(super) fn not_owner(message: String, help: &str) -> Self {
        Self { code: "E0604", message, help: help.to_owned() }
    }

    /// Creates the authorization error for an API call that would take over or use a resource of another team or app.
    pub(super) fn conflict(message: String, help: &str) -> Self {
        Self { code: "E0621", message, help: help.to_owned() }
    }

    /// Fails unless `missing` is empty.
    pub(super) fn if_missing(
        team: &str,
        subject: &Object,
        missing: &BTreeSet<MissingGrant>,
    ) -> Result<(), Self> {
        if missing.is_empty() {
            return Ok(());
        }
        let listed = || missing.iter().take(LISTED_MAX);
        let list = listed().map(|entry| entry.resource.as_str()).collect::<Vec<_>>().join(", ");
        let more = missing.len().saturating_sub(LISTED_MAX);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let flags: BTreeSet<_> = listed().filter_map(|entry| entry.grant.as_ref()).collect();
        let flags = flags.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let command = (!flags.is_empty())
            .then(|| format!("an admin can allow it with: flotilla team grant {team} {flags}"));
        let hints: BTreeSet<_> = listed().filter_map(|entry| entry.hint.clone()).collect();
        Err(Self {
            code: "E0620",
            message: format!("{subject}: team {team} has no grant for {list}{more}"),
            help: hints.into_iter().chain(command).collect::<Vec<_>>().join("; "),
        })
    }
}

impl From<Denial> for Status {
    fn from(Denial { code, message, help }: Denial) -> Status {
        status(Code::PermissionDenied, &message, code, &help)
    }
}
