use openraft::CommittedLeaderId;

use super::*;

/// The voters are 1, 2 and 3, unless one of `words` names others, such as `voters=145`.
fn log(index: u64, words: &str) -> Option<LogState> {
    let voters = words.split(' ').find_map(|word| word.strip_prefix("voters=")).unwrap_or("123");
    let last = Some(LogId::new(CommittedLeaderId::new(3, NodeId(2)), index));
    Some(LogState {
        last,
        term: 3,
        voters: voters.bytes().map(|digit| NodeId((digit - b'0').into())).collect(),
    })
}

fn cluster(id: &str) -> ClusterRef {
    ClusterRef { id: ClusterId(id.to_owned()), name: "fra".to_owned() }
}

/// Builds the local node of a test: node 1 of the voters 1, 2 and 3 in cluster `b`, with a Raft log up to index 10.
fn me(words: &str) -> LocalNode {
    let has = |word| words.split(' ').any(|flag| flag == word);
    LocalNode {
        id: NodeId(1),
        name: "n1".to_owned(),
        cluster: cluster("b"),
        log: log(10, words).filter(|_| !has("no-store")),
        participation: match (has("stale"), has("resumed")) {
            (true, _) => Participation::Stale,
            (_, true) => Participation::Resumed { floor: None },
            (false, false) => Participation::Full,
        },
        leader: has("leads").then_some(NodeId(1)).or(has("follows").then_some(NodeId(2))),
        is_only_member: has("alone"),
        is_starting: has("starts"),
    }
}

/// Builds a test peer whose Raft log ends at index 20. `words` is the peer's node id followed by space-separated flags,
/// such as `leads` or `no-store`.
fn peer(words: &str) -> PeerState {
    let has = |word| words.split(' ').any(|flag| flag == word);
    let id = NodeId(words[..1].parse().unwrap());
    PeerState {
        id,
        recorded_id: Some(id),
        name: format!("n{id}"),
        log: log(if has("newest") { 30 } else { 20 }, words).filter(|_| !has("no-store")),
        has_former_voter: has("former-voter"),
        last_index: 20,
        leader: (has("leads") || has("follows")).then_some(NodeId(2)),
        is_leader: has("leads"),
        can_vote: !has("no-store") && !has("stale"),
        is_stale: has("stale"),
        high_water_mark: if has("remembers") { 11 } else { 10 },
        membership: match (has("removed"), has("replaced")) {
            (true, _) => MembershipStatus::Removed,
            (_, true) => MembershipStatus::Replaced,
            (false, false) => MembershipStatus::Current,
        },
        reports_duplicate: has("duplicate"),
        difference: has("forked")
            .then_some(Difference::History)
            .or(has("differs").then_some(Difference::Digest)),
        keeps_history: has("keeps"),
    }
}

/// Builds the test description of a node in another cluster that is related to this one through disaster recovery.
/// `words` holds that cluster's id, followed by space-separated flags such as `predecessor` or `sibling`.
fn related_node(words: &str) -> RelatedNode {
    let has = |word| words.split(' ').any(|flag| flag == word);
    RelatedNode {
        relation: match (has("predecessor"), has("sibling")) {
            (true, _) => ClusterRelation::Predecessor,
            (_, true) => ClusterRelation::Sibling,
            (false, false) => ClusterRelation::Successor,
        },
        cluster: cluster(&words[..1]),
        node: "n3".to_owned(),
        is_leader: has("leads"),
        is_read_only: has("read-only"),
        keeps_history: has("keeps"),
        has_removed_us: has("removed"),
        lacks_our_history: has("lacks-ours"),
        lacks_our_write: has("lacks-ours"),
        has_write_we_lack: has("wrote"),
        we_ran_after_recovery: has("outlived"),
    }
}

/// Asserts the decision that a node takes after comparing its Raft state with that of other nodes. `local` describes
/// the node itself, and each string in `others` describes another node: a peer in the same cluster if the string begins
/// with a digit, otherwise a node of a cluster that was split off by disaster recovery. `restored=3` is a restored
/// cluster at the address of node 3.
#[track_caller]
fn check(local: &str, others: &[&str], expected: &str) {
    let (peers, related): (Vec<&str>, Vec<&str>) =
        others.iter().partition(|words| words.starts_with(|first: char| first.is_ascii_digit()));
    let (restored, related): (Vec<&str>, Vec<&str>) =
        related.into_iter().partition(|words| words.starts_with("restored="));
    let displaced = restored.into_iter().map(|words| peer(words.trim_start_matches("restored=")));
    let view = ClusterView {
        me: me(local),
        peers: peers.into_iter().map(peer).collect(),
        related_nodes: related.into_iter().map(related_node).collect(),
        displaced: displaced.map(|member| (member.id, member.name)).collect(),
        addresses: Vec::new(),
    };
    let decision = decide(&view);
    let action = match &decision.action {
        Action::None => String::new(),
        Action::Resume { floor, term } => format!("resume at {} in term {term}", floor.unwrap().index),
        Action::StepDown { .. } => "step down".to_owned(),
        Action::Rejoin(to) if to.has_diverged => format!("rejoin {} diverged", to.cluster.id),
        Action::Rejoin(to) => format!("rejoin {}", to.cluster.id),
        Action::Removed => "removed".to_owned(),
        Action::Duplicate => "duplicate".to_owned(),
    };
    let has_no_action = decision.action == Action::None;
    let flags = [
        (decision.is_stale, "stale"),
        (decision.is_read_only, "read-only"),
        (!decision.alarms.is_empty(), "alarm"),
    ];
    let flags = flags.into_iter().filter(|(is_set, _)| *is_set && has_no_action).map(|(_, word)| word);
    assert_eq!(action + &flags.collect::<Vec<_>>().join(" "), expected, "{local} {others:?}");
}

#[test]
fn a_stale_store_is_set_aside_only_for_a_live_quorum() {
    check("starts", &["2 leads", "3 follows"], "");
    check("starts", &["2 leads", "3 follows remembers"], "rejoin b");
    check("starts", &["2 leads replaced"], "rejoin b");
    check("follows", &["2 leads remembers"], "rejoin b");
    check("starts", &["2 remembers"], "stale alarm");
    check("stale", &[], "stale alarm");
    check("stale", &["2 leads"], "rejoin b");
}

#[test]
fn stale_voters_elect_the_newest_log_once_all_voters_are_present() {
    check("stale", &["2 stale", "3 newest"], "resume at 30 in term 4");
    check("stale", &["2", "3 no-store"], "stale alarm");
    check("stale", &["2", "3 forked"], "stale alarm");
    // Only a learner has the newest log.
    check("stale", &["2", "3", "4 newest"], "stale alarm");
    check("resumed", &["2 leads remembers"], "");
}

#[test]
fn a_live_quorum_is_not_disturbed_by_a_node_with_a_newer_disk() {
    check("leads", &["2", "3 remembers"], "");
    check("follows", &["2 leads", "3 remembers removed"], "");
    check("starts", &["2", "3 forked remembers removed"], "");
}

#[test]
fn only_the_minority_counts_as_diverged() {
    check("starts", &["2 leads forked", "3 follows"], "rejoin b diverged");
    check("starts", &["2 leads forked"], "rejoin b diverged");
    check("follows", &["2 leads differs", "3 follows differs"], "rejoin b diverged");
    check("leads", &["2 differs", "3 differs"], "step down");
    check("follows", &["2 leads differs", "3 follows"], "");
    check("", &["2 leads forked", "3"], "");
    check("", &["2 forked", "3 forked"], "");
}

#[test]
fn a_minority_that_was_restored_with_earlier_voters_never_wins() {
    check("starts", &["2 leads forked voters=2"], "");
    check("stale", &["2 leads forked voters=2"], "stale alarm");
    check("voters=12345", &["2 leads forked", "3 follows forked"], "");
    check("voters=145", &["2 leads forked", "3 follows forked"], "");
    check("voters=12345", &["2 leads forked", "3 follows", "4 follows"], "rejoin b diverged");
    check("leads voters=1", &["2 forked"], "step down");
    check("leads voters=1", &["2 remembers"], "step down");
    check("stale voters=1", &["2 forked"], "stale alarm");
    check("leads voters=1", &["2 leads forked"], "rejoin b diverged");
    check("leads", &["2 leads forked voters=12345", "3"], "rejoin b diverged");
    // The peer has only missed the demotions.
    check("leads voters=1", &["2"], "");
}

#[test]
fn a_cluster_that_has_shrunk_does_not_yield_to_its_former_voters() {
    check("leads voters=1", &["2 forked former-voter"], "");
    check("leads voters=1", &["2 leads forked former-voter", "3 follows forked former-voter"], "");
    check("starts voters=1", &["2 leads forked former-voter"], "");
    let restored = "2 leads forked former-voter voters=12345";
    check("leads", &[restored, "3"], "");
    check("starts", &[restored], "");
    // A majority of the remaining voters was restored too.
    check("starts", &[restored, "3 follows forked former-voter voters=12345"], "rejoin b diverged");
}

#[test]
fn a_removed_or_duplicated_node_stops() {
    check("starts", &["2 removed"], "removed");
    check("starts", &["c leads removed"], "removed");
    check("starts no-store", &["2 leads removed"], "removed");
    check("starts", &["2 leads remembers duplicate"], "duplicate");
    check("", &["2 leads replaced duplicate"], "duplicate");
    check("follows", &["2 leads duplicate"], "");
}

#[test]
fn a_node_stops_only_if_a_restored_cluster_leaves_no_quorum() {
    check("starts", &["restored=3"], "alarm");
    check("", &["2", "restored=3"], "alarm");
    check("starts", &["restored=3", "restored=4"], "alarm");
    check("starts", &["restored=2", "restored=3"], "removed");
    check("starts voters=12", &["restored=2"], "removed");
    // Node 2 has moved to another address.
    check("starts", &["2", "restored=2", "restored=3"], "alarm");
    check("follows", &["restored=2", "restored=3"], "alarm");
}

#[test]
fn members_without_a_quorum_join_a_recovered_cluster() {
    check("starts", &["c leads"], "rejoin c");
    check("stale", &["c leads wrote", "2 stale"], "rejoin c");
    check("no-store", &["c leads"], "rejoin c");
    check("starts", &["c leads lacks-ours"], "rejoin c diverged");
    check("starts", &["c leads read-only"], "alarm");
}

#[test]
fn a_quorum_that_accepted_writes_never_joins_a_recovered_cluster() {
    check("leads", &["c leads lacks-ours wrote"], "alarm");
    check("leads", &["c leads"], "alarm");
    check("starts", &["c leads wrote", "2 leads"], "alarm");
    // A node of the original cluster restarts.
    check("", &["c leads lacks-ours outlived"], "alarm");
    check("starts", &["c leads", "2 keeps"], "alarm");
    // The recovered cluster has every write of the original, and more.
    check("leads", &["c leads wrote"], "rejoin c");
}

#[test]
fn a_recovered_cluster_rejoins_or_turns_read_only_if_the_original_has_a_quorum() {
    check("leads alone", &["a predecessor leads"], "rejoin a diverged");
    check("leads alone", &["a predecessor leads wrote lacks-ours"], "rejoin a diverged");
    check("leads", &["a predecessor leads wrote lacks-ours"], "read-only alarm");
    check("leads alone", &["a predecessor leads wrote removed"], "read-only alarm");
    check("leads alone", &["a predecessor leads lacks-ours"], "");
    check("leads alone", &["a predecessor"], "");
    check("leads alone", &["a predecessor keeps"], "alarm");
}

#[test]
fn exactly_one_of_two_recovered_clusters_accepts_changes() {
    check("leads alone", &["a sibling leads"], "read-only alarm");
    check("leads alone", &["c sibling leads"], "alarm");
}

#[test]
fn a_node_rejoins_on_request_only_if_a_quorum_remains_without_it() {
    for (peers, rejoins) in [
        (&["2 leads", "3 follows"][..], true),
        (&["2 leads"], false),
        (&["2 leads", "3 no-store"], false),
        (&["2 leads", "4 follows"], false),
        (&["2", "3"], false),
    ] {
        let view = ClusterView {
            me: me("follows"),
            peers: peers.iter().copied().map(peer).collect(),
            ..ClusterView::default()
        };
        assert_eq!(view.manual_destination().is_some(), rejoins, "{peers:?}");
    }
}
