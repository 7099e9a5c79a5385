//! A generated test of the rule that a port has one set of settings.

use flotilla_raft_store::*;
use flotilla_spec::{PortTrust, Protocol, ProxyMode};
use proptest::{collection::vec, prelude::*};

use super::{N1, Scenario, name, spec};

const PORT: u16 = 80;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Apply { app: usize, trust: u8 },
    Rollback { app: usize },
    Table { trust: u8 },
}

/// 0 says nothing.
fn trust(number: u8) -> PortTrust {
    let trusted_proxies = vec![format!("10.0.0.{number}/32").parse().unwrap()];
    let some = PortTrust { proxy_protocol: ProxyMode::Accept, trusted_proxies, ..PortTrust::default() };
    if number == 0 { PortTrust::default() } else { some }
}

fn change(operation: Operation, step: usize) -> Change {
    match operation {
        Operation::Apply { app, trust: number } => {
            let mut spec = spec(&name(app), &[PORT]);
            (spec.description, spec.listen[0].protocol) = (step.to_string(), Protocol::Http);
            spec.listen[0].hosts = vec![format!("app{app}.test")];
            spec.listen[0].set_trust(trust(number));
            Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed: vec![N1] }] }
        }
        Operation::Rollback { app } => {
            Change::Rollback { app: name(app), to: None, if_version: None, placed: vec![N1] }
        }
        Operation::Table { trust: number } => Change::SetPorts { ports: [(PORT, trust(number))].into() },
    }
}

fn settings(fleet: &Fleet) -> Vec<PortTrust> {
    fleet.apps.values().map(|app| fleet.effective_spec(fleet.current_spec(app)).listen[0].trust()).collect()
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        6 => (0..3_usize, 0..3_u8).prop_map(|(app, trust)| Operation::Apply { app, trust }),
        3 => (0..3_usize).prop_map(|app| Operation::Rollback { app }),
        1 => (0..3_u8).prop_map(|trust| Operation::Table { trust }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_apps_of_a_port_agree_and_only_a_listener_that_differs_is_refused(operations in vec(operation(), 1..20)) {
        let mut scenario = Scenario::new();
        for (step, &operation) in operations.iter().enumerate() {
            let fleet = &scenario.fleet;
            let declaring = fleet.apps.values().filter(|app| !fleet.current_spec(app).listen[0].takes_port_settings());
            let declaring = Vec::from_iter(declaring.map(|app| app.spec.name.clone()));
            let revokes = fleet.port_tables.is_empty()
                && matches!(operation, Operation::Apply { app, trust: 0 } if declaring == [name(app)]);
            let (before, result) = (settings(&scenario.fleet), scenario.try_apply(change(operation, step)));
            let after = settings(&scenario.fleet);
            prop_assert!(after.windows(2).all(|pair| pair[0] == pair[1]), "{:?}", after);
            prop_assert_eq!(&codec::decode_fleet(&codec::encode_fleet(&scenario.fleet)).unwrap(), &scenario.fleet);
            match operation {
                Operation::Apply { app, trust: 0 } | Operation::Rollback { app } => {
                    prop_assert!(!matches!(result, Err(Rejection::CannotShare { .. })), "{:?}", result);
                    prop_assert!(if revokes { after[0].is_empty() } else { before.len() < 2 || before[0] == after[0] }, "{:?}", after);
                    result.into_iter().for_each(|_| scenario.complete_on_first_node(app));
                }
                Operation::Apply { app, trust: number } => {
                    prop_assert!(result.is_ok() || before[0] != trust(number), "{:?}", result);
                    result.into_iter().for_each(|_| scenario.complete_on_first_node(app));
                }
                Operation::Table { trust: 0 } => prop_assert!(scenario.fleet.port_settings().is_empty()),
                Operation::Table { trust: number } => prop_assert!(after.iter().all(|one| *one == trust(number))),
            }
        }
    }
}
