//! Refuses nodes that are older than the previous release, and translates the reports of that one. Performs no I/O.

use flotilla_api::v1::{self, generation_report::Obstacle, target_report::Failure};
use flotilla_raft_store::{PREVIOUS_RELEASE, is_supported_release};

use crate::error::ApiError;

/// Fails if `version` is too old to be a peer, or the other process of a hot restart. `who` runs that version.
pub fn check_version(who: &str, version: &str) -> Result<(), ApiError> {
    if is_supported_release(version) { Ok(()) } else { Err(too_old(&format!("{who} runs {version}"))) }
}

/// Fails if `report` is from a node that is too old. It names no version, but only 0.5 and later report their checks.
pub fn check_report(report: &v1::NodeReport) -> Result<(), ApiError> {
    let checks = report.rotation.as_ref().and_then(|rotation| rotation.checks.as_ref());
    checks.map(drop).ok_or_else(|| too_old("the reporting node runs 0.4 or older"))
}

/// Fails if `reply` is from a leader that is too old. Only 0.5 and later give advice on readiness.
pub fn check_report_reply(reply: &v1::ReportReply) -> Result<(), ApiError> {
    reply.advice.as_ref().map(drop).ok_or_else(|| too_old("the leader runs 0.4 or older"))
}

fn too_old(what: &str) -> ApiError {
    let own = env!("CARGO_PKG_VERSION");
    ApiError::TooOld(format!("{what}, but {own} works only with {PREVIOUS_RELEASE} or later"))
}

/// Derives the kind of an obstacle from the report of a 0.5 node, which has only a text.
pub(crate) fn obstacle_kind(detail: &str) -> Obstacle {
    if detail.is_empty() { Obstacle::None } else { Obstacle::Blocked }
}

/// Derives the kind of a target's failure from the report of a 0.5 node, which has only a text.
pub(crate) fn failure_kind(detail: &str) -> Failure {
    match detail {
        "" => Failure::None,
        "connection refused" => Failure::Refused,
        "it is a replica" | "it is a primary" => Failure::WrongRole,
        _ => Failure::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_previous_release_and_later_ones_are_accepted() {
        for version in ["0.5.0", "0.5.3-rc1", env!("CARGO_PKG_VERSION"), "0.10.0", "1.0.0"] {
            check_version("n2", version).unwrap();
        }
        for version in ["0.4.9", "0.1.0", "", "unknown"] {
            let message = check_version("n2", version).unwrap_err().to_string();
            assert!(message.starts_with(&format!("n2 runs {version}, but ")), "{message}");
        }
    }

    #[test]
    fn a_report_without_checks_is_from_a_node_that_is_too_old() {
        let report = |checks| {
            let rotation = Some(v1::Rotation { checks, ..v1::Rotation::default() });
            v1::NodeReport { rotation, ..v1::NodeReport::default() }
        };
        check_report(&report(Some(v1::Checks::default()))).unwrap();
        check_report(&report(None)).unwrap_err();
    }
}
