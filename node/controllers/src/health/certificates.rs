//! Reports health problems of certificates, one problem per affected certificate.

use std::collections::BTreeMap;

use flotilla_api::{
    health::{ProblemKind, Severity, list_names},
    v1::{self, HealthProblem},
};
use flotilla_raft_store::Timestamp;

use super::HealthInput;
use crate::certificates::{Expiry, expiry};

/// The name of an expired certificate for each app that serves one.
#[derive(Default)]
pub struct ExpiredCertificates<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> ExpiredCertificates<'a> {
    /// Finds the expired certificates among the listed ones. `now` is the wall-clock time.
    pub fn new(listed: &'a v1::ListCertificatesReply, now: Timestamp) -> Self {
        let expired = listed.certificates.iter().filter(|certificate| is_expired(certificate, now));
        Self(expired.flat_map(|one| one.apps.iter().map(|app| (app.as_str(), one.name.as_str()))).collect())
    }

    pub(super) fn of(&self, app: &str) -> Option<&'a str> {
        self.0.get(app).copied()
    }
}

fn is_expired(certificate: &v1::Certificate, now: Timestamp) -> bool {
    (1..now.0).contains(&certificate.not_after_ms)
}

/// Returns the health problems of the listed certificates, such as expiry. `now` is the wall-clock time.
pub(crate) fn certificate_problems(listed: &v1::ListCertificatesReply, now: Timestamp) -> Vec<HealthProblem> {
    listed.certificates.iter().filter_map(|certificate| problem(certificate, now)).collect()
}

/// Returns the problems of the certificates that nodes serve from files and secrets, which only their reports reveal.
pub(super) fn file_problems(input: &HealthInput<'_>) -> Vec<HealthProblem> {
    let is_stored = |name: &str| input.certificates.certificates.iter().any(|stored| stored.name == name);
    let mut holders = BTreeMap::<_, Vec<String>>::new();
    for (node, member) in input.fleet.current_members() {
        let report = input.observed.and_then(|observed| observed.recent_report(node));
        for one in
            report.iter().flat_map(|report| report.load.expiring.iter()).filter(|one| !is_stored(&one.name))
        {
            holders
                .entry((&one.name, one.not_before_ms, one.not_after_ms))
                .or_default()
                .push(member.name.clone());
        }
    }
    let now = input.fleet.wall_time(input.now);
    let problem = |((name, from, until), nodes): ((&String, u64, u64), Vec<String>)| {
        let Expiry { text, is_critical } = expiry(from..until, now)?;
        let kind =
            if until < now.0 { ProblemKind::CertificateExpired } else { ProblemKind::CertificateExpiring };
        let severity = if is_critical { Severity::Critical } else { Severity::Warning };
        let message = format!("certificate {name} {text} on {}", list_names("node", &nodes));
        Some(HealthProblem {
            hint: "replace its file or secret; the nodes reload it automatically".to_owned(),
            nodes,
            since_ms: if until < now.0 { until } else { 0 },
            ..HealthProblem::new(kind, severity, name, message)
        })
    };
    holders.into_iter().filter_map(problem).collect()
}

fn problem(certificate: &v1::Certificate, now: Timestamp) -> Option<HealthProblem> {
    let v1::Certificate { name, not_before_ms, not_after_ms, problem: error, apps, .. } = certificate;
    let is_issued = *not_after_ms != 0;
    let is_expired = is_expired(certificate, now);
    let expiry = expiry(*not_before_ms..*not_after_ms, now).filter(|_| is_issued);
    let message = match (&expiry, error.as_str()) {
        (None, "") => return None,
        (None, _) if is_issued => format!("failed to renew certificate {name}: {error}"),
        (None, _) => format!("failed to get a certificate for {name}: {error}"),
        (Some(expiry), "") => format!("certificate {name} {}", expiry.text),
        (Some(expiry), _) => format!("certificate {name} {}, and its renewal failed: {error}", expiry.text),
    };
    let kind = match (is_expired, error.is_empty()) {
        (true, _) => ProblemKind::CertificateExpired,
        (false, true) => ProblemKind::CertificateExpiring,
        (false, false) => ProblemKind::CertificateError,
    };
    let severity = match expiry {
        Some(_) if apps.is_empty() => Severity::Info,
        Some(Expiry { is_critical: true, .. }) => Severity::Critical,
        Some(_) | None => Severity::Warning,
    };
    Some(HealthProblem {
        hint: format!("flotilla cert inspect {name}"),
        apps: apps.clone(),
        since_ms: if is_expired { *not_after_ms } else { 0 },
        ..HealthProblem::new(kind, severity, name, message)
    })
}
