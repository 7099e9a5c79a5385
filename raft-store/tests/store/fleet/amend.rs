//! Property tests of amendments, on the states that random commands reach.

use flotilla_raft_store::*;
use proptest::{collection::vec, prelude::*};

use super::arbitrary::{amendment_of, arbitrary_intent, build_fleet};

fn apply(fleet: &mut Fleet, change: Change) -> ApplyResult {
    fleet.apply(fleet.index + 1, &Command { request: None, time: fleet.time, change })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn an_amendment_changes_targets_and_disturbs_no_rollout(intents in vec(arbitrary_intent(), 1..120)) {
        let mut before = build_fleet(&intents);
        let _result = apply(&mut before, Change::Finalize);
        for (name, app) in before.apps.iter().filter(|(name, _)| before.candidate(name).is_some()) {
            let (mut after, mut unamended) = (before.clone(), before.clone());
            prop_assert!(apply(&mut after, amendment_of(&before, name, "new:1")).is_ok());
            prop_assert_eq!(after.check(), Ok(()));
            prop_assert_eq!((&after.rollouts, &after.assignments), (&before.rollouts, &before.assignments));
            prop_assert!(after.apps_ended_since(&before).is_empty());
            for spec in after.specs_in_use(&after.apps[name]) {
                prop_assert!(spec.targets.iter().any(|target| target.address == "new:1"));
            }

            // Whoever has read the spec before the edit must read it again, but may still steer its rollout.
            let if_version = Some(app.version);
            let conflict = apply(&mut after.clone(), Change::DeleteApp { app: name.clone(), if_version });
            let is_conflict = matches!(conflict, Err(Rejection::VersionConflict { .. }));
            prop_assert!(is_conflict);
            let abort = || Change::Steer { app: name.clone(), if_version, steer: RolloutAction::Abort };
            prop_assert_eq!(apply(&mut after, abort()), apply(&mut unamended, abort()));
            prop_assert!(after.holds(&app.spec) || !unamended.holds(&app.spec), "sync would repeat an aborted spec");
        }
    }

    #[test]
    fn an_amendment_of_anything_but_targets_is_rejected(intents in vec(arbitrary_intent(), 1..40)) {
        let mut fleet = build_fleet(&intents);
        for (name, app) in fleet.apps.clone() {
            let spec = flotilla_spec::AppSpec { description: "amended".to_owned(), ..(*app.spec).clone() };
            let change = Change::AmendApp { app: name, if_version: app.version, specs: vec![(app.wanted, spec)] };
            prop_assert!(apply(&mut fleet, change).is_err());
        }
    }
}
