//! Keeps `flotilla sync` from rolling out again a spec that a user or the gate has rolled back.
//!
//! Each version of a synced app has a label with the digest of the spec that sync had sent last. A rollback brings back
//! an older label, which then differs from that of the last apply. An edit records that difference in its own label, so
//! the hold outlasts the history. A label is readable at every format level.

use flotilla_api::sync::{OWNER_LABEL, Sender};
use flotilla_raft_store::{App, Cause, Fleet, RolloutState, spec_digest};
use flotilla_spec::AppSpec;

/// `DIGEST-VERSION` in the spec that sync has sent, and `DIGEST-edited` or `DIGEST-held` in later edits.
const LABEL: &str = "synced-spec";
const HELD: &str = "held";

/// Removes from the specs of a sync those that stay rolled back. An app that exchanges hosts with one that is sent is
/// sent too, because half of a move loses the host.
pub(super) fn remove_held<T>(fleet: &Fleet, changes: &mut Vec<(AppSpec, T)>) {
    let is_held_spec = |spec: &AppSpec| {
        fleet.live_app(&spec.name).is_ok_and(|app| is_held(fleet, app) && last_sent(app) == digest(spec))
    };
    let served =
        |spec: &AppSpec| fleet.live_app(&spec.name).ok().and_then(|app| fleet.serving_spec(app)).cloned();
    let gives = |one: &AppSpec, other: &AppSpec| {
        served(one).is_some_and(|old| {
            !flotilla_spec::handed_over((old.as_ref(), one), (served(other).as_deref(), other)).is_empty()
        })
    };
    let (mut held, mut sent): (Vec<_>, Vec<_>) = changes.drain(..).partition(|(spec, _)| is_held_spec(spec));
    while let Some(linked) =
        held.iter().position(|(one, _)| sent.iter().any(|(other, _)| gives(one, other) || gives(other, one)))
    {
        sent.push(held.remove(linked));
    }
    *changes = sent;
}

/// Sets the label of a spec that is about to be applied. It causes a new version only if sync's spec has changed.
pub(super) fn set_label(fleet: &Fleet, spec: &mut AppSpec, sender: Sender) {
    spec.labels.remove(LABEL);
    let label = match fleet.live_app(&spec.name).ok().filter(|app| sender == Sender::Sync || is_synced(app)) {
        None => (sender == Sender::Sync).then(|| format!("{}-1", digest(spec))),
        Some(app) => {
            let (new, sent) = (digest(spec), last_sent(app));
            let is_known = new == sent && !is_reverted(fleet, app);
            if (sender == Sender::User || is_known) && new == digest(&app.spec) {
                app.spec.labels.get(LABEL).cloned()
            } else if sender == Sender::Sync || new == sent {
                // The version makes the revert of a spec that is rolled back a change, although the same spec serves.
                Some(format!("{new}-{}", app.version + 1))
            } else {
                Some(format!("{sent}-{}", if is_held(fleet, app) { HELD } else { "edited" }))
            }
        }
    };
    spec.labels.extend(label.map(|label| (LABEL.to_owned(), label)));
}

/// Whether the spec that sync has sent last is rolled back.
fn is_held(fleet: &Fleet, app: &App) -> bool {
    // A spec that has failed in the hands of a user gets an attempt by sync.
    let has_failed = is_synced(app) && is_reverted(fleet, app);
    let in_effect = fleet.serving_spec(app).filter(|_| has_failed).unwrap_or(&app.spec);
    let is_marked = in_effect.labels.get(LABEL).is_some_and(|label| label.ends_with(HELD));
    // The usual case, which needs no digest.
    if !is_marked && **in_effect == *last_applied(app) {
        return false;
    }
    let sent = last_sent(app);
    (is_marked || origin(in_effect) != sent) && digest(in_effect) != sent
}

fn is_reverted(fleet: &Fleet, app: &App) -> bool {
    let rollout = fleet.rollouts.get(&(app.spec.name.clone(), app.wanted));
    fleet.has_failed_apply(app) || rollout.is_some_and(|rollout| rollout.state == RolloutState::RollingBack)
}

fn is_synced(app: &App) -> bool {
    [LABEL, OWNER_LABEL].iter().any(|key| last_applied(app).labels.contains_key(*key))
}

fn last_applied(app: &App) -> &AppSpec {
    app.history.iter().rfind(|entry| entry.cause == Cause::Applied).map_or(&*app.spec, |entry| &*entry.spec)
}

fn last_sent(app: &App) -> String {
    origin(last_applied(app))
}

/// The digest of the spec that sync had sent last when `spec` was applied.
fn origin(spec: &AppSpec) -> String {
    let label = spec.labels.get(LABEL).and_then(|label| label.split_once('-'));
    label.map_or_else(|| digest(spec), |(digest, _)| digest.to_owned())
}

/// Identifies a spec as it is in its file.
fn digest(spec: &AppSpec) -> String {
    let mut spec = spec.clone();
    spec.labels.retain(|key, _| key != LABEL && key != OWNER_LABEL);
    let prefix = spec_digest(&spec)[..8].iter().fold(0_u64, |prefix, byte| (prefix << 8) | u64::from(*byte));
    format!("{prefix:016x}")
}

#[cfg(test)]
mod tests {
    use flotilla_api::v1::AppChange;
    use flotilla_raft_store::{ApplyApp, Change, Member, NodeId, Step, Transition};
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{
        api::grpc::apply::prepare_for_older_leader,
        testing::{TestLog, app, member, spec},
    };

    const NODE: NodeId = NodeId(1);

    struct Cluster(TestLog);

    impl Cluster {
        fn new() -> Self {
            let mut log = TestLog::new();
            log.take_control(NODE);
            Self(log)
        }

        /// Applies specs as the leader does, and returns the names of those that are not held.
        fn send(&mut self, sender: Sender, specs: Vec<AppSpec>) -> Vec<String> {
            let mut changes: Vec<_> = specs.into_iter().map(|spec| (spec, None)).collect();
            if sender == Sender::Sync {
                remove_held(&self.0.fleet, &mut changes);
            }
            let names = changes.iter().map(|(spec, _)| spec.name.to_string()).collect();
            let label = |(mut spec, if_version): (AppSpec, Option<u64>)| {
                set_label(&self.0.fleet, &mut spec, sender);
                ApplyApp { spec, if_version, placed: vec![NODE] }
            };
            let apps = changes.into_iter().map(label).collect();
            self.0.apply(Change::ApplyApps { apps }).unwrap();
            names
        }

        fn coordinate(&mut self, transition: Transition) {
            let term = self.0.fleet.cluster.controller.term;
            self.0.apply(Change::Coordinate { term, transition }).unwrap();
        }

        fn complete(&mut self, name: &str) {
            let generation = self.0.fleet.apps[&app(name)].wanted;
            if self.0.fleet.rollouts[&(app(name), generation)].state != RolloutState::Progressing {
                return;
            }
            for step in [Step::Shifting { since: self.0.now, percent: 100 }, Step::Done] {
                let (steps, why) = (vec![(NODE, step)], String::new());
                self.coordinate(Transition::Advance { app: app(name), generation, steps, why });
            }
            self.coordinate(Transition::Complete { app: app(name), generation });
        }

        fn abort(&mut self, name: &str) {
            let generation = self.0.fleet.apps[&app(name)].wanted;
            self.coordinate(Transition::RollBack { app: app(name), generation, reason: String::new() });
        }

        fn web(&self) -> &App {
            &self.0.fleet.apps[&app("web")]
        }

        fn serving(&self) -> &str {
            &self.0.fleet.serving_spec(self.web()).unwrap().description
        }

        /// Makes a version of `web` with this description, and returns whether it was sent.
        fn deploy(&mut self, sender: Sender, description: &str) -> bool {
            let is_sent = !self.send(sender, vec![web(description)]).is_empty();
            self.complete("web");
            is_sent
        }

        fn roll_back(&mut self, to: u64) {
            let (to, placed) = (Some(to), vec![NODE]);
            self.0.apply(Change::Rollback { app: app("web"), to, if_version: None, placed }).unwrap();
            self.complete("web");
        }
    }

    fn web(description: &str) -> AppSpec {
        spec("web", "80", &format!(r#","description":"{description}""#))
    }

    #[test]
    fn a_rollback_outlasts_edits_and_ends_when_the_file_changes() {
        for (edits, is_aborted) in [(0, false), (0, true), (1, true), (25, false)] {
            let mut cluster = Cluster::new();
            cluster.deploy(Sender::Sync, "good");
            cluster.send(Sender::Sync, vec![web("bad")]);
            if is_aborted {
                cluster.abort("web");
            } else {
                cluster.complete("web");
                cluster.roll_back(1);
            }
            for edit in 0..edits {
                cluster.deploy(Sender::User, &format!("edit {edit}"));
            }
            assert!(!cluster.deploy(Sender::Sync, "bad"), "{edits} {is_aborted}");
            for file in ["good", "bad"] {
                cluster.deploy(Sender::Sync, file);
                assert_eq!(cluster.serving(), file, "{edits} {is_aborted}");
            }
        }
    }

    #[test]
    fn a_follower_holds_and_labels_specs_for_an_older_leader() {
        let mut cluster = Cluster::new();
        cluster.deploy(Sender::Sync, "good");
        cluster.deploy(Sender::Sync, "bad");
        cluster.roll_back(1);
        let mut fleet = cluster.0.fleet.clone();
        for (node, version) in [(1, "0.4.0"), (2, env!("CARGO_PKG_VERSION"))] {
            let member = Member { binary_version: version.to_owned(), ..member(&format!("n{node}")) };
            fleet.members.insert(NodeId(node), member.into());
        }
        for (leader, file, expected) in [
            (Some(NodeId(1)), "bad", vec![]),
            (None, "bad", vec![]),
            (Some(NodeId(1)), "fixed", vec![true]),
            (Some(NodeId(2)), "bad", vec![false]),
        ] {
            let mut apps = vec![AppChange { spec: web(file).to_json(), if_version: None }];
            prepare_for_older_leader(&fleet, leader, &mut apps, Sender::Sync).unwrap();
            let has_label =
                |app: &AppChange| AppSpec::from_json(&app.spec).unwrap().labels.contains_key(LABEL);
            assert_eq!(Vec::from_iter(apps.iter().map(has_label)), expected, "{leader:?} {file}");
        }
    }

    #[test]
    fn the_label_makes_no_version_of_an_unchanged_spec() {
        for first in [Sender::User, Sender::Sync] {
            let mut cluster = Cluster::new();
            for sender in [first, Sender::Sync, Sender::User, Sender::Sync] {
                assert!(cluster.deploy(sender, "same"));
            }
            assert_eq!(cluster.web().version, 1);
            assert_eq!(cluster.web().spec.labels.is_empty(), first == Sender::User);
        }
    }

    #[test]
    fn sync_makes_one_attempt_with_a_spec_that_has_failed_for_a_user() {
        let mut cluster = Cluster::new();
        cluster.deploy(Sender::User, "good");
        for sender in [Sender::User, Sender::Sync] {
            assert_eq!(cluster.send(sender, vec![web("bad")]), ["web"]);
            cluster.abort("web");
        }
        assert!(!cluster.deploy(Sender::Sync, "bad"));
    }

    /// The model remembers what the cluster must work out from its labels.
    #[test]
    fn sync_holds_exactly_what_was_rolled_back_in_any_order_of_commands() {
        for seed in 0..5 {
            let (mut random, mut cluster) = (StdRng::seed_from_u64(seed), Cluster::new());
            let (mut file, mut is_held) = ("file 0".to_owned(), false);
            cluster.deploy(Sender::Sync, &file);
            for step in 0..60 {
                match random.random_range(0..8) {
                    0 | 1 => {
                        let next = format!("file {}", random.random_range(0..3));
                        is_held &= next == file;
                        file = next;
                        assert_eq!(cluster.deploy(Sender::Sync, &file), !is_held, "seed {seed}, step {step}");
                        assert_eq!(cluster.serving() == file, !is_held, "seed {seed}, step {step}");
                    }
                    2 if !is_held => {
                        let mut history = cluster.web().history.iter();
                        let other = history.rfind(|entry| {
                            entry.spec.description.starts_with("file") && entry.spec.description != file
                        });
                        if let Some(version) = other.map(|entry| entry.version) {
                            cluster.roll_back(version);
                            is_held = true;
                        }
                    }
                    3 if step % 4 == 0 => {
                        cluster.deploy(Sender::User, &file);
                        is_held = false;
                    }
                    _ => assert!(cluster.deploy(Sender::User, &format!("edit {step}"))),
                }
            }
        }
    }

    #[test]
    fn both_sides_of_a_move_are_held_or_sent() {
        let on = |(name, host): (&str, &str)| spec(name, r#""http:80""#, &format!(r#","hosts":["{host}"]"#));
        let before = [("old", "m.test"), ("new", "b.test"), ("other", "c.test")];
        let moved = [("old", "a.test"), ("new", "m.test"), ("other", "d.test")];
        for (changed, expected) in [("", ""), ("old", "old new"), ("new", "new old"), ("other", "other")] {
            let mut cluster = Cluster::new();
            for name in cluster.send(Sender::Sync, before.map(on).into()) {
                cluster.complete(&name);
            }
            for name in cluster.send(Sender::Sync, moved.map(on).into()) {
                if cluster.0.fleet.rollouts[&(app(&name), cluster.0.fleet.apps[&app(&name)].wanted)].state
                    == RolloutState::Progressing
                {
                    cluster.abort(&name);
                }
            }
            let commit = |mut spec: AppSpec| {
                if spec.name.as_str() == changed {
                    spec.description = "changed".to_owned();
                }
                spec
            };
            assert_eq!(cluster.send(Sender::Sync, moved.map(on).map(commit).into()).join(" "), expected);
        }
    }
}
