//! Collects files about this node for a bug report. They contain no keys, passwords or client data.

use flotilla_api::v1::{DumpFile, NodeDump};
use flotilla_spec::scrub;

use crate::{
    api::{context::NodeContext, scrape::scrape},
    telemetry::logging,
};

/// Maximum size of one file in a diagnostic dump, in bytes. A longer file is truncated at the start, because the latest
/// lines matter most.
const FILE_BYTES_MAX: usize = 8 << 20;

pub(crate) fn collect(shared: &NodeContext) -> NodeDump {
    let replica = shared.replica().ok();
    let raft = replica.as_ref().map(|replica| format!("{:#?}\n", replica.raft.metrics().borrow().clone()));
    let texts = [
        ("settings.txt", format!("{:#?}\n", shared.config)),
        ("log.txt", logging::recent()),
        ("metrics.txt", scrape(shared).render()),
        ("generations.txt", format!("{:#?}\n", shared.proxy.status())),
        ("raft.txt", raft.unwrap_or_default()),
    ];
    let file = |(name, text): (&str, String)| DumpFile {
        name: name.to_owned(),
        content: scrub(tail(&text, FILE_BYTES_MAX)).as_bytes().to_vec(),
    };
    NodeDump {
        node: shared.config.name.clone(),
        silent: String::new(),
        files: texts.into_iter().filter(|(_, text)| !text.is_empty()).map(file).collect(),
    }
}

/// Returns the last whole lines of a text, at most `max` bytes in total. Used to truncate the files of a debug dump.
fn tail(text: &str, max: usize) -> &str {
    let from = text.len().saturating_sub(max);
    if from == 0 {
        return text;
    }
    let line = text.as_bytes()[from..].iter().position(|byte| *byte == b'\n');
    line.and_then(|line| text.get(from + line + 1..)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::tail;

    #[test]
    fn the_tail_has_only_whole_lines() {
        assert_eq!(tail("one\ntwo\n", 9), "one\ntwo\n");
        assert_eq!(tail("one\ntwo\n", 6), "two\n");
        assert_eq!(tail("öne\ntwo\n", 8), "two\n");
        assert_eq!(tail("a long line", 4), "");
    }
}
