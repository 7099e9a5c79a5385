//! Decides which of two Redis servers that both claim to be the primary has replaced the other.
//!
//! Only what the servers report counts. A series of checks cannot tell a promotion from a restart between two of them.

/// How a server has become a primary.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Lineage {
    /// `master_replid`, which is new after each promotion and restart.
    id: String,
    /// `master_replid2`: the `id` of the primary whose data it continues.
    previous_id: Option<String>,
    /// Whether the running process has been a replica.
    is_promoted: bool,
}

impl Lineage {
    /// `info` has the sections `replication` and `stats` of a primary's `INFO`.
    pub(super) fn parse(info: &str) -> Option<Self> {
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let previous_id = field("master_replid2").filter(|id| id.bytes().any(|digit| digit != b'0'));
        // Since Redis 7, which has this counter, a start from an RDB file also sets `master_replid2`.
        let is_promoted =
            field("total_net_repl_input_bytes").map_or(previous_id.is_some(), |bytes| bytes != "0");
        Some(Self {
            id: field("master_replid")?.to_owned(),
            previous_id: previous_id.map(str::to_owned),
            is_promoted,
        })
    }

    /// A promoted replica supersedes its former primary, and any server that has only started as a primary.
    pub(super) fn supersedes(&self, other: &Self) -> bool {
        self.is_promoted && (!other.is_promoted || self.previous_id.as_ref() == Some(&other.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_promotion_supersedes_another_primary() {
        let parse = |text: &str| {
            let names = ["master_replid", "master_replid2", "total_net_repl_input_bytes"];
            let lines =
                names.iter().zip(text.split(' ')).map(|(name, value)| [name, ":", value, "\r\n"].concat());
            Lineage::parse(&String::from_iter(lines)).unwrap()
        };
        for (case, one, other, expected) in [
            ("unrelated", "b 00 0", "a 00 0", false),
            ("first promotion", "b a 9", "a 00 0", true),
            ("second promotion", "c b 9", "b a 9", true),
            ("restart without data", "b a 9", "c 00 0", true),
            ("restart from a replica's file", "b a 9", "c b 0", true),
            ("two replicas of one primary", "b a 9", "c a 9", false),
            ("expired backlog", "b a 9", "d 00 9", false),
            ("Redis 6", "b a", "c 00", true),
        ] {
            let (one, other) = (parse(one), parse(other));
            assert_eq!((one.supersedes(&other), other.supersedes(&one)), (expected, false), "{case}");
        }
    }
}
