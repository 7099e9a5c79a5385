//! Transparency and independence: an app behaves the same with and without the features of these roles.

use super::{Finding, Property};
use crate::generated::{case::Case, catalog::Role, observation::Observation};

/// `reference` is of an app that lacks features of the role `removed`.
pub(super) fn compare(
    removed: Role,
    case: &Case,
    seen: &[Option<Observation>],
    reference: &[Option<Observation>],
) -> Vec<Finding> {
    let property = if removed == Role::Transparent { Property::Transparency } else { Property::Independence };
    let documented =
        case.features.iter().filter(|feature| feature.role == removed).flat_map(|feature| &feature.varies);
    let unsteady = case.features.iter().flat_map(|feature| &feature.unsteady);
    let ignored = documented.chain(unsteady).map(String::as_str).collect();
    let mut findings = Vec::new();
    for (position, (exchange, runs)) in case.script.iter().zip(seen.iter().zip(reference)).enumerate() {
        // How much of a failed response arrives is a matter of timing, and a cache may not need it at all.
        let ((Some(seen), Some(reference)), false) = (runs, exchange.is_cut) else { continue };
        findings.extend(
            seen.differences(reference, &ignored).into_iter().map(|one| {
                property.violated(one.symptom, format!("request {}: {}", position + 1, one.detail))
            }),
        );
    }
    findings
}
