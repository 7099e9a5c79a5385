//! Simulated users. Each changes apps one write at a time, and retries a write until it gets a response.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_node::simulated::Member;
use flotilla_raft_store::{Change, Rejection, RequestId, RolloutAction};
use flotilla_spec::{AppName, AppSpec};

use super::{
    history::{History, RarePath},
    random::Random,
};

pub(super) const APPS: [&str; 3] = ["one", "two", "three"];

/// The simulated cluster members that are currently running.
pub(super) type RunningMembers = Arc<Mutex<Vec<Arc<Member>>>>;

fn leader(running: &RunningMembers) -> Option<Arc<Member>> {
    let running = running.lock().unwrap_or_else(PoisonError::into_inner);
    running
        .iter()
        .filter(|member| member.leader_term().is_some())
        .max_by_key(|member| member.leader_term())
        .cloned()
}

/// Proposes a simulated user's change to the Raft leader, with retries. Returns the result, or `None` if no attempt got
/// a response.
pub(super) async fn write(
    running: &RunningMembers,
    history: &History,
    request: RequestId,
    change: Change,
    attempts: u32,
) -> Option<flotilla_raft_store::ApplyResult> {
    for _ in 0..attempts {
        if let Some(leader) = leader(running) {
            if let Change::Steer { app, steer: RolloutAction::Abort, .. } = &change
                && let Some(why) = leader.rollback_obstacle(app)
            {
                history.reach(RarePath::HeldRollback);
                return Some(Err(Rejection::CannotSteer { app: app.clone(), why }));
            }
            if let Some(result) = leader.propose(request.clone(), change.clone()).await {
                history.acknowledge(&request.client, request.sequence, leader.fleet().index);
                return Some(result);
            }
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    None
}

pub(super) async fn run_user(running: RunningMembers, history: History, random: Random, client: String) {
    let mut sequence = 0;
    loop {
        tokio::time::sleep(random.duration_up_to(2_500)).await;
        let Some(member) = leader(&running) else { continue };
        sequence += 1;
        let change = random_change(&member, &random);
        drop(member);
        let request = RequestId { client: client.clone(), sequence };
        let description = format!("{client} {sequence}: {}", describe(&change));
        let result = write(&running, &history, request, change, u32::MAX).await;
        let result = result.map(|result| result.map(drop).map_err(|rejection| rejection.to_string()));
        history.log(&format!("{description} -> {result:?}"));
    }
}

fn describe(change: &Change) -> String {
    match change {
        Change::ApplyApps { apps } => format!("apply {} on {:?}", apps[0].spec.name, apps[0].placed),
        other => format!("{other:?}"),
    }
}

fn random_change(member: &Member, random: &Random) -> Change {
    let name = AppName::parse(random.pick(&APPS)).unwrap();
    match random.below(12) {
        0 => Change::DeleteApp { app: name, if_version: None },
        1 => {
            let fleet = member.fleet();
            let Some(app) = fleet.apps.get(&name) else { return member.place(random_spec(&name, random)) };
            let Change::ApplyApps { apps } = member.place((*app.spec).clone()) else { unreachable!() };
            Change::Rollback { app: name, to: None, if_version: None, placed: apps[0].placed.clone() }
        }
        2 => {
            let action = random.pick(&[
                RolloutAction::Resume,
                RolloutAction::Promote { full: true },
                RolloutAction::Abort,
            ]);
            Change::Steer { app: name, if_version: None, steer: action }
        }
        _ => member.place(random_spec(&name, random)),
    }
}

fn random_spec(name: &AppName, random: &Random) -> AppSpec {
    let port = if random.chance(30) { 0 } else { 80 + random.below(4) };
    let replicas = random.pick(&["\"all\"", "1", "2", "3"]);
    let strategy = random.pick(&[
        r#""strategy":"rolling""#,
        r#""strategy":"rolling","steps":[10,100]"#,
        r#""strategy":"canary","steps":[1,50,100]"#,
        r#""strategy":"blue_green","steps":[50,100]"#,
        r#""strategy":"all_at_once""#,
    ]);
    let json = format!(
        r#"{{"name":"{name}","listen":[{port}],"targets":["10.0.0.1:{}"],"rollout":{{{strategy},
        "min_healthy":"3s","healthy_deadline":"20s","progress_deadline":"60s","drain":"5s"}},
        "placement":{{"replicas":{replicas}}}}}"#,
        1 + random.below(60_000)
    );
    AppSpec::from_json(json.as_bytes()).unwrap_or_else(|err| panic!("{json}: {err}"))
}
