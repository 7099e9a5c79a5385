//! The rules of the state machine that earlier releases lacked. Their logs replay without them.

use flotilla_spec::{
    Listen, TRUST_MISMATCH, Tls,
    migration::{acme_needs_level_4, needs_level_4},
    settings_mismatch,
};

use super::{Fleet, FormatLevel};
use crate::{CertificateChange, Change, OrderChange, Timestamp};

#[derive(Clone, Copy)]
pub(in crate::fleet) enum Rule {
    /// A command is never dated before the previous one.
    MonotonicClock,
    /// Apps on a port may differ in their TLS settings, and change its settings together.
    SharedPortChanges,
    /// Versions that conflict may share a port on a further node, if they already do on another.
    PortsFollowOtherNodes,
    /// The history keeps the last two completed versions.
    KeptVersions,
    /// An app is autoscaled by the version that serves, if a later one has failed.
    AutoscaleAfterFailure,
    /// The targets of auth services can be drained and weighted.
    AuthTargetOverrides,
    /// Ports that are granted to a team are allocated last.
    GrantedPortsLast,
    /// The state records who has written a team's secret or certificate.
    StoredWriters,
    /// A new version waits behind a candidate that has traffic.
    WaitingVersions,
    /// The listeners of a port take its settings, and need not repeat them.
    PortTrust,
}

impl Fleet {
    /// Whether the command that is being applied follows `rule`.
    pub(in crate::fleet) fn follows(&self, rule: Rule) -> bool {
        self.is_finalized()
            || match rule {
                Rule::MonotonicClock => self.supported_level() >= FormatLevel::V0_2,
                Rule::SharedPortChanges => self.supported_level() >= FormatLevel::V0_3,
                Rule::PortsFollowOtherNodes
                | Rule::KeptVersions
                | Rule::AutoscaleAfterFailure
                | Rule::AuthTargetOverrides => self.supported_level() >= FormatLevel::V0_5,
                Rule::GrantedPortsLast => self.has_level(FormatLevel::V0_5),
                Rule::StoredWriters | Rule::WaitingVersions | Rule::PortTrust => false,
            }
    }

    /// Records that a rule of 0.5 has made a difference. That release enters level 4 then, on which
    /// [`Rule::GrantedPortsLast`] depends.
    pub(in crate::fleet) fn record_rule_use(&mut self) {
        self.enter_level(FormatLevel::V0_5);
    }

    /// Translates what a command in an old form has stored, and enters level 4 after the same commands as version 0.5.
    pub(in crate::fleet) fn record_change(&mut self, change: &Change) {
        if matches!(change.inner(), Change::FoundCluster { .. } | Change::Trust(_)) {
            self.read_issuer_notes();
        }
        if !self.has_level(FormatLevel::V0_5) && enters_level_4(change.inner()) {
            self.enter_level(FormatLevel::V0_5);
        }
    }

    /// Gives all replicas the same clock when the last member leaves 0.1, whose snapshots have none.
    pub(in crate::fleet) fn start_clock(&mut self, now: Timestamp) {
        if self.follows(Rule::MonotonicClock) {
            self.time = self.latest_timestamp().max(now);
        }
    }

    /// Why two listeners cannot share a port. With [`Rule::PortTrust`], `resolve_port_trust` compares whom they trust.
    pub(in crate::fleet) fn listener_mismatch(&self, one: &Listen, other: &Listen) -> Option<&'static str> {
        let mismatch = settings_mismatch(one, other).filter(|reason| *reason != TRUST_MISMATCH);
        let is_proxy_header = |listen: &Listen| {
            listen
                .client_ip_header
                .as_ref()
                .is_some_and(|name| name.eq_ignore_ascii_case(Listen::PROXY_HEADER))
        };
        if mismatch.is_some() || self.follows(Rule::PortTrust) {
            mismatch
        } else if one.trust() != other.trust() {
            Some(TRUST_MISMATCH)
        } else {
            (!one.trusted_proxies.is_empty() && is_proxy_header(one) != is_proxy_header(other))
                .then_some("only one has `client_ip_header = \"proxy_protocol\"`")
        }
    }

    /// Why two listeners could not share a port without [`Rule::SharedPortChanges`].
    pub(in crate::fleet) fn tls_mismatch(one: &Listen, other: &Listen) -> Option<&'static str> {
        let settings = |tls: &Tls| Tls {
            certificate: Vec::new(),
            http3: false,
            acme: false,
            internal: false,
            ..tls.clone()
        };
        let is_same = one.tls.as_ref().map(settings) == other.tls.as_ref().map(settings);
        (!is_same).then_some("their TLS settings differ in more than the certificates")
    }

    /// The latest time from which the state measures a duration.
    pub(super) fn latest_timestamp(&self) -> Timestamp {
        let drains = self.members.values().filter_map(|member| member.drain).map(|drain| drain.since);
        let absences = self.absences.values().map(|absence| absence.since);
        let scales = self.apps.values().filter_map(|app| app.scale).map(|scale| scale.since);
        let assignments = self.assignments.values().flatten().map(|(_, assignment)| assignment.since);
        let rollouts = self.rollouts.values().flat_map(|rollout| {
            rollout.steps.values().filter_map(crate::Step::since).chain([rollout.started, rollout.progressed])
        });
        drains.chain(absences).chain(scales).chain(assignments).chain(rollouts).max().unwrap_or_default()
    }
}

fn enters_level_4(change: &Change) -> bool {
    match change {
        Change::Domain(_) | Change::Issuance(_) => true,
        Change::Certificate(CertificateChange::Order(
            OrderChange::Issuer { settings } | OrderChange::SwitchIssuer { settings },
        )) => acme_needs_level_4(settings),
        Change::ApplyApps { apps } => apps.iter().any(|app| needs_level_4(&app.spec)),
        Change::RestoreApps { apps } => apps.iter().any(|app| {
            needs_level_4(&app.apply.spec) || app.past.iter().any(|entry| needs_level_4(&entry.spec))
        }),
        _ => false,
    }
}
