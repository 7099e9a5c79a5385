//! Leaves out of a sync the specs that a user or the gate has rolled back.

use flotilla_api::v1::Sender;
use flotilla_raft_store::{ApplyApp, Change, Fleet};
use flotilla_spec::AppSpec;

/// Turns the specs of a request into those that are proposed.
pub(super) fn prepare<T>(fleet: &Fleet, changes: &mut Vec<(AppSpec, T)>, sender: Sender) {
    if sender == Sender::Sync {
        remove_held(&fleet.finalized(), changes);
    }
    changes.iter_mut().for_each(|(spec, _)| fleet.carry_sync_label(spec));
}

pub(super) fn command(apps: Vec<ApplyApp>, sender: Sender) -> Change {
    match sender {
        Sender::User => Change::ApplyApps { apps },
        Sender::Sync => Change::SyncApps { apps },
    }
}

/// An app that exchanges hosts with one that is sent is sent too, because half of a move loses the host.
fn remove_held<T>(fleet: &Fleet, changes: &mut Vec<(AppSpec, T)>) {
    let served =
        |spec: &AppSpec| fleet.live_app(&spec.name).ok().and_then(|app| fleet.serving_spec(app)).cloned();
    let gives = |one: &AppSpec, other: &AppSpec| {
        served(one).is_some_and(|old| {
            !flotilla_spec::handed_over((old.as_ref(), one), (served(other).as_deref(), other)).is_empty()
        })
    };
    let (mut held, mut sent): (Vec<_>, Vec<_>) = changes.drain(..).partition(|(spec, _)| fleet.holds(spec));
    while let Some(linked) =
        held.iter().position(|(one, _)| sent.iter().any(|(other, _)| gives(one, other) || gives(other, one)))
    {
        sent.push(held.remove(linked));
    }
    *changes = sent;
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{App, NodeId, RolloutState, Step, Transition};
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{TestLog, app, spec};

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
            prepare(&self.0.fleet, &mut changes, sender);
            let names = changes.iter().map(|(spec, _)| spec.name.to_string()).collect();
            let place = |(spec, if_version)| ApplyApp { spec, if_version, placed: vec![NODE] };
            self.0.apply(command(changes.into_iter().map(place).collect(), sender)).unwrap();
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
    fn sync_makes_no_version_of_an_unchanged_spec() {
        for first in [Sender::User, Sender::Sync] {
            let mut cluster = Cluster::new();
            for sender in [first, Sender::Sync, Sender::User, Sender::Sync] {
                assert!(cluster.deploy(sender, "same"));
            }
            assert_eq!(cluster.web().version, 1);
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
