//! Formats events and audit entries with the wording of versions 0.1 and 0.2, while the cluster has members of those
//! versions.
//!
//! The texts are part of the replicated state. Using the old wording keeps that state identical on all members of a
//! mixed-version cluster, and makes a Raft log written by a released version replay to its original state. Only this
//! module has the old wording.

use crate::{Fleet, FormatLevel, Rejection};

const RULES: &str = include_str!("wording.txt");
/// Maximum recursion depth when an event or audit message, which may contain other messages, is translated to the
/// wording of an older release. The translation makes all replicas of a mixed-version cluster store identical text. The
/// limit bounds the work for user-supplied text.
const DEPTH_MAX: u8 = 6;

impl Fleet {
    /// Rewrites the text of an event or audit entry in the wording of the oldest Flotilla version in the cluster, so
    /// that all Raft replicas store the same text.
    pub(crate) fn worded_for_members(&self, text: String) -> String {
        if self.supported_level() >= FormatLevel::V0_3 { text } else { translate(&text, DEPTH_MAX) }
    }

    /// Rewrites the error message of a rejected Raft command to the wording used by the oldest Flotilla version in the
    /// cluster. The results of recent commands, including their error messages, are part of the replicated state, so
    /// nodes of all versions must store identical text.
    pub(crate) fn rejection_for_members(&self, mut rejection: Rejection) -> Rejection {
        if let Rejection::CannotShare { why, .. }
        | Rejection::NoPlacement { why, .. }
        | Rejection::CannotSteer { why, .. }
        | Rejection::InvalidBalancer { why }
        | Rejection::Untrusted { why }
        | Rejection::Team { why }
        | Rejection::QuotaExceeded { why }
        | Rejection::Stale { why } = &mut rejection
        {
            *why = self.worded_for_members(std::mem::take(why));
        }
        rejection
    }
}

fn translate(text: &str, depth: u8) -> String {
    let rules = RULES
        .lines()
        .filter(|line| depth > 0 && !line.starts_with('#'))
        .filter_map(|line| line.split_once(" => "));
    for (current, released) in rules {
        if let Some(values) = wildcard_values(current, text) {
            let values = values.into_iter().map(|value| translate(value, depth - 1)).chain([String::new()]);
            return released
                .split('*')
                .zip(values)
                .map(|(literal, value)| literal.to_owned() + &value)
                .collect();
        }
    }
    text.to_owned()
}

/// Matches `text` against the wildcard `pattern`, and returns the substring that each `*` matched; `None` if the text
/// does not match.
fn wildcard_values<'a>(pattern: &str, text: &'a str) -> Option<Vec<&'a str>> {
    let Some((first, pattern)) = pattern.split_once('*') else { return (pattern == text).then(Vec::new) };
    let mut literals = pattern.split('*');
    let mut rest = text.strip_prefix(first)?.strip_suffix(literals.next_back()?)?;
    let mut values = Vec::new();
    for literal in literals {
        let (value, after) = rest.split_once(literal)?;
        values.push(value);
        rest = after;
    }
    values.push(rest);
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_gives_its_released_text() {
        let rules =
            RULES.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(" => "));
        for (current, released) in rules {
            assert_eq!(translate(&current.replace('*', "7"), DEPTH_MAX), released.replace('*', "7"));
        }
    }

    #[test]
    fn nested_texts_are_translated() {
        for (current, released) in [
            (
                "version 3 accepted: rollback to version 1; preparing generation 9 on n1, n2",
                "version 3 accepted: back to version 1; generation 9 prepares on n1, n2",
            ),
            (
                "generation 9 receives 10 % of the traffic on n1; fully rolled out on n2 (baked)",
                "generation 9 takes 10 % on n1; is done on n2 (baked)",
            ),
            ("node n1 is releasing its apps", "node n1 gives its apps back"),
            ("target a:80 manually drained", "target a:80 drained by hand"),
            ("give user ann the role deployer in team shop", "make ann deployer in team shop"),
            (
                "generation 9 failed: node n1: no target is healthy",
                "generation 9 failed: node n1: no target is healthy",
            ),
        ] {
            assert_eq!(translate(current, DEPTH_MAX), released);
        }
    }
}
