//! Suggests the current name of a command or a flag that an earlier release had, and translates the replies of 0.5 nodes.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, Error};
use flotilla_api::{
    state::NodeRole,
    v1::{Format, GetFormatRequest, ListNodesRequest, Node, upgrades_client::UpgradesClient},
};
use flotilla_spec::{AppSpec, MalformedSpec};

use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
};

/// The command that had the name, the name, and its replacement.
const RENAMED: [(Option<&str>, &str, &str); 4] = [
    (None, "lb", "flotilla balancer"),
    (Some("rollout"), "events", "flotilla events APP"),
    (Some("node"), "check", "flotilla check --pre"),
    (Some("init"), "--open", "--insecure"),
];

/// Adds a hint to the usage error for `arguments`. clap itself suggests only similar names.
pub(crate) fn suggest_new_name(mut error: Error, arguments: &[OsString]) -> Error {
    let unknown = error.get(ContextKind::InvalidSubcommand).or_else(|| error.get(ContextKind::InvalidArg));
    let Some(ContextValue::String(unknown)) = unknown else { return error };
    let is_given = |command: &str| arguments.iter().any(|argument| argument == command);
    let renamed =
        RENAMED.into_iter().find(|(command, old, _)| old == unknown && command.is_none_or(is_given));
    if let Some((_, _, new)) = renamed {
        let hint = format!("did you mean `{new}`?");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    }
    error
}

/// Returns the id in the error of a removed 0.5 node, which has it only in the message.
pub(crate) fn removed_node(message: &str) -> Option<u64> {
    message.strip_prefix("this node (id ")?.split_once(") was removed")?.0.parse().ok()
}

/// Fails if the responding node runs 0.5, which describes the upgrade from 0.4.
pub(crate) async fn fetch_format(client: &Client) -> Result<Format, Failure> {
    let call = async |channel| UpgradesClient::new(channel).get_format(GetFormatRequest {}).await;
    let format = client.read(call).await?;
    if format.previous_release != "0.4" {
        return Ok(format);
    }
    Err(Failure::new(Exit::Failed, "the node runs 0.5, and this command needs a fleet of this CLI's version")
        .code("E0310")
        .help("upgrade all nodes first, or use the CLI of 0.5"))
}

/// Fails if the responding node runs 0.5, which would not merge the tables of a spec. A later one refuses by itself
/// while versions are mixed.
pub(crate) async fn check_may_send_specs(client: &Client) -> Result<(), Failure> {
    fetch_format(client).await.map(drop)
}

pub(crate) type SpecParser = fn(&[u8]) -> Result<AppSpec, MalformedSpec>;

/// Returns the parser for the specs that the leader describes. One of 0.5 sends them in the stored form.
pub(crate) async fn spec_parser(client: &Client) -> SpecParser {
    let listed = client.read(async |channel| fleet(channel).list_nodes(ListNodesRequest {}).await).await;
    let is_old_leader = |node: &Node| node.role() == NodeRole::Leader && node.version.starts_with("0.5.");
    match listed.is_ok_and(|listed| listed.nodes.iter().any(is_old_leader)) {
        true => AppSpec::from_stored,
        false => AppSpec::from_json,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_removed_0_5_node_is_read_from_its_message() {
        assert_eq!(removed_node("this node (id 12) was removed from its cluster"), Some(12));
        assert_eq!(removed_node("this node belongs to no cluster yet"), None);
    }
}
