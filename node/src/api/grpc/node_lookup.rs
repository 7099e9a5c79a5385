//! Resolves the name, id or name prefix with which an API request refers to a node. Performs no I/O.
//!
//! Only nodes can be referred to in these several ways. Apps, balancers, users, tokens, secrets, certificates, contexts
//! and targets must be given by their exact name.

use std::collections::BTreeSet;

use flotilla_api::v1::{SetNodeRequest, set_node_request::Action};
use flotilla_raft_store::{Availability, Fleet, Member, NodeId};

use crate::error::ApiError;

/// Maximum number of node names listed in the error for a name prefix that matches several nodes.
const MATCHES_SHOWN_MAX: usize = 5;

/// Finds a cluster member by its name, else by its id, else by a prefix that matches exactly one name.
///
/// Nodes that were removed from the cluster are searched too. Otherwise a repeated command, such as `node remove` with
/// a name prefix, could match a second node once the first is gone.
pub(crate) fn node<'a>(fleet: &'a Fleet, input: &str) -> Result<(NodeId, &'a Member), ApiError> {
    let all = || fleet.members.iter().map(|(node, member)| (*node, member.as_ref()));
    let is_member = |(_, member): &(NodeId, &Member)| member.availability != Availability::Left;
    // A node that rejoins gets a new id and keeps its name.
    let named = |name: &str| {
        let found = all().filter(is_member).find(|(_, member)| member.name == name);
        found.ok_or_else(|| ApiError::NodeRemoved(name.to_owned()))
    };
    if all().any(|(_, member)| member.name == input) {
        return named(input);
    }
    if let Some(found) = all().find(|(node, _)| node.to_string() == input) {
        return Some(found).filter(is_member).ok_or_else(|| ApiError::NodeRemoved(input.to_owned()));
    }
    let names = all().map(|(_, member)| member.name.as_str());
    let matching: BTreeSet<&str> =
        names.filter(|name| !input.is_empty() && name.starts_with(input)).collect();
    match Vec::from_iter(matching).as_slice() {
        [] => Err(ApiError::NoSuchNode(input.to_owned())),
        [name] => named(name),
        several => {
            let label = |name: &&str| match named(name) {
                Ok(_) => (*name).to_owned(),
                Err(_) => format!("{name} (removed)"),
            };
            let shown: Vec<String> = several.iter().take(MATCHES_SHOWN_MAX).map(label).collect();
            let more = if several.len() > shown.len() { ", …" } else { "" };
            Err(ApiError::AmbiguousNode { prefix: input.to_owned(), matches: shown.join(", ") + more })
        }
    }
}

/// Finds the cluster member named in a request to change or remove a node.
pub(crate) fn node_of<'a>(
    fleet: &'a Fleet,
    request: &SetNodeRequest,
) -> Result<(NodeId, &'a Member), ApiError> {
    if request.action() == Action::Remove {
        node_to_remove(fleet, &request.node)
    } else {
        node(fleet, &request.node)
    }
}

/// Finds the node to remove by name, id or name prefix, like [`node`] but more strictly, because a removal cannot be
/// undone.
///
/// A prefix that ends in a digit is rejected, such as `n1` for `n10` or `n1b`. The user may mean a different node that
/// was called `n1` before a rename or a restore from backup, and the cluster keeps no record of such former names.
fn node_to_remove<'a>(fleet: &'a Fleet, input: &str) -> Result<(NodeId, &'a Member), ApiError> {
    let (id, member) = node(fleet, input)?;
    let is_prefix = member.name != input && id.to_string() != input;
    if is_prefix && input.ends_with(|last: char| last.is_ascii_digit()) {
        return Err(ApiError::AmbiguousNode { prefix: input.to_owned(), matches: member.name.clone() });
    }
    Ok((id, member))
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::Change;

    use super::*;
    use crate::testing::{TestLog, member};

    #[test]
    fn input_that_matched_a_removed_node_matches_no_other_node() {
        let mut log = TestLog::new();
        // Ids are log indexes, from 2.
        for name in ["n3", "n3b", "fra-a1", "fra-a2", "4x", "3", "again", "ams-1", "8"] {
            log.apply(Change::AddMember { member: member(name) }).unwrap();
        }
        for id in [2, 4, 7, 8] {
            log.apply(Change::SetAvailability { node: NodeId(id), availability: Availability::Left })
                .unwrap();
        }
        log.apply(Change::AddMember { member: member("again") }).unwrap();
        for (input, expected) in [
            ("n3b", "n3b"),
            ("5", "fra-a2"),
            ("ams", "ams-1"),
            ("again", "again"),
            ("ag", "again"),
            // A name takes precedence over an id.
            ("8", "8"),
            ("n3", "there is no node `n3`: it was removed"),
            // The id of a removed node, and a prefix of `4x`.
            ("4", "there is no node `4`: it was removed"),
            // The name of a removed node, and the id of `n3b`.
            ("3", "there is no node `3`: it was removed"),
            ("fra", "there is no node `fra`: the prefix matches fra-a1 (removed), fra-a2"),
            ("n", "there is no node `n`: the prefix matches n1, n3 (removed), n3b"),
            ("x", "there is no node `x`"),
            ("", "there is no node ``"),
        ] {
            let found =
                node(&log.fleet, input).map_or_else(|err| err.to_string(), |(_, member)| member.name.clone());
            assert_eq!(found, expected, "{input}");
        }
    }

    #[test]
    fn removal_rejects_a_prefix_that_looks_like_a_full_name() {
        let mut log = TestLog::new();
        for name in ["n30", "spare"] {
            log.apply(Change::AddMember { member: member(name) }).unwrap();
        }
        assert!(node(&log.fleet, "n3").is_ok());
        for (input, id) in [("n3", None), ("n30", Some(2)), ("2", Some(2)), ("sp", Some(3))] {
            assert_eq!(node_to_remove(&log.fleet, input).ok().map(|(id, _)| id.0), id, "{input}");
        }
    }
}
