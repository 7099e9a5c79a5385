//! Transparency and independence: an app behaves the same with and without the features of these roles.

use super::{Finding, Property};
use crate::generated::{case::Case, observation::Observation};

pub(super) fn compare(
    property: Property,
    case: &Case,
    seen: &[Option<Observation>],
    reference: &[Option<Observation>],
) -> Vec<Finding> {
    let varies = case.features.iter().flat_map(|feature| &feature.varies).map(String::as_str).collect();
    let mut findings = Vec::new();
    for (number, (exchange, runs)) in case.script.iter().zip(seen.iter().zip(reference)).enumerate() {
        // How much of a failed response arrives is a matter of timing, and a cache may not need it at all.
        let ((Some(seen), Some(reference)), false) = (runs, exchange.is_cut) else { continue };
        let differences = seen.differences(reference, &varies).into_iter();
        findings
            .extend(differences.map(|one| {
                property.violated(one.symptom, format!("request {}: {}", number + 1, one.detail))
            }));
    }
    findings
}
