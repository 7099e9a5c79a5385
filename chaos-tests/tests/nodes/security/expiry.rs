//! Tests of certificate expiry and clock skew.

use std::{fs, time::Duration};

use flotilla_chaos_tests::{
    poll::eventually,
    process::{NodeSettings, SkewedClock, TestFleet},
};

use crate::{
    PROGRAM,
    machines::{
        add_node, address, as_user, as_user_with_env, assert_output, setup_machines, wait_for_members,
    },
};

const DAY: i64 = 24 * 3600;
/// How long the test waits for certificate renewal. It covers the longest delay before a node checks whether its
/// certificate is due.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts three nodes whose clocks are ahead by the given numbers of seconds.
async fn start_with_clock_offsets(ahead: [i64; 3]) -> (TestFleet, [SkewedClock; 3]) {
    let mut fleet = TestFleet::empty(PROGRAM);
    let join = (1..=3).map(|machine| (address(machine), 7400).into()).collect::<Vec<_>>();
    let clocks = [0, 1, 2].map(|at| SkewedClock::new(fleet.directory(), &format!("clock-{at}"), ahead[at]));
    for (machine, clock) in (1..=3).zip(&clocks) {
        let settings =
            NodeSettings { join: join.clone(), clock: Some(clock.clone()), ..NodeSettings::default() };
        add_node(&mut fleet, machine, settings).await;
    }
    (fleet, clocks)
}

fn certificates(fleet: &TestFleet) -> Vec<Vec<u8>> {
    fleet
        .nodes()
        .iter()
        .map(|node| fs::read(node.data_dir().join("trust/certificates.json")).unwrap())
        .collect()
}

async fn wait_for_renewal(fleet: &TestFleet, before: &[Vec<u8>], nodes: &[usize]) {
    eventually("the certificates are renewed", RENEWAL_TIMEOUT, async || {
        let now = certificates(fleet);
        let old: Vec<_> = nodes.iter().filter(|node| now[**node] == before[**node]).collect();
        if old.is_empty() { Ok(()) } else { Err(format!("nodes {old:?} have not renewed")) }
    })
    .await;
}

/// Waits until `count` nodes are ready, using a CLI whose clock matches that of the nodes.
async fn wait_until_ready(fleet: &TestFleet, clock: &SkewedClock, count: usize) {
    eventually(&format!("{count} nodes are ready"), RENEWAL_TIMEOUT, async || {
        let (_, text) = as_user_with_env(fleet, ".", clock.environment(), "cluster status");
        if text.matches(" ready ").count() == count { Ok(()) } else { Err(text) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn certificates_are_renewed_while_nodes_run_and_after_a_month_of_downtime() {
    if !setup_machines() {
        return;
    }
    let (mut fleet, clocks) = start_with_clock_offsets([0; 3]).await;
    let all_at = |day: i64| clocks.iter().for_each(|clock| clock.set(day * DAY));
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 3).await;
    let token = fleet.cli(["cluster", "user", "add", "ann", "--role", "viewer"]).await.assert_exit(0).stdout;
    let file = fleet.file("ann.token", &token);
    assert_output(as_user(&fleet, "ann", &format!("context add fra --token-file {file}")), 0, "you are ann");

    // Two thirds of the certificates' seven-day lifetime have passed.
    let before = certificates(&fleet);
    all_at(5);
    wait_for_renewal(&fleet, &before, &[0, 1, 2]).await;
    wait_until_ready(&fleet, &clocks[0], 3).await;
    // For a client whose clock has not advanced, the new certificates are not valid yet.
    assert_output(as_user(&fleet, "ann", "app list"), 3, "its clock or this machine's is off by days");

    // All nodes are down for a month, and then one of them for another month.
    let token = |ttl: &str| {
        let (_, text) = as_user_with_env(
            &fleet,
            ".",
            clocks[0].environment(),
            &format!("cluster user add {ttl} --role viewer --ttl {ttl}"),
        );
        assert!(text.contains(&format!("expires in {ttl}.")), "{text}");
        fleet.file(&format!("{ttl}.token"), text.lines().find(|line| line.starts_with("flotilla-")).unwrap())
    };
    let tokens = [(token("30d"), 1, "the token has expired"), (token("365d"), 0, "you are 365d")];
    let before = certificates(&fleet);
    for node in 0..3 {
        fleet.node_mut(node).kill();
    }
    all_at(36);
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
    wait_for_renewal(&fleet, &before, &[0, 1, 2]).await;
    wait_until_ready(&fleet, &clocks[0], 3).await;
    // Tokens expire by wall-clock time.
    for (file, code, text) in tokens {
        assert_output(
            as_user_with_env(
                &fleet,
                "ci",
                clocks[0].environment(),
                &format!("context add fra --token-file {file}"),
            ),
            code,
            text,
        );
    }
    let before = certificates(&fleet);
    fleet.node_mut(2).kill();
    all_at(67);
    wait_for_renewal(&fleet, &before, &[0, 1]).await;
    fleet.node_mut(2).start().await;
    wait_until_ready(&fleet, &clocks[0], 3).await;

    // User certificates are valid for a year, and are renewed only while they are in use.
    all_at(400);
    let text = "the client certificate has expired; a cluster admin can issue a new one";
    eventually("the user certificate has expired", RENEWAL_TIMEOUT, async || {
        let (_, output) = as_user_with_env(&fleet, "ann", clocks[0].environment(), "app list");
        if output.contains(text) { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_clock_skew_of_one_day_does_not_break_authentication() {
    if !setup_machines() {
        return;
    }
    let (fleet, clocks) = start_with_clock_offsets([0, DAY, -DAY]).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 3).await;
    for clock in &clocks {
        for node in 1..=3 {
            let arguments = format!("--addr {} app list", address(node));
            assert_output(as_user_with_env(&fleet, ".", clock.environment(), &arguments), 0, "");
        }
    }
}
