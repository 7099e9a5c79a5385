//! How the cost of the control plane grows with nodes and apps: see `chaos_tests::simulation::scale`.

use flotilla_chaos_tests::simulation::scale::{self, Cost, Costs};

fn run(nodes: u64, apps: usize) -> Costs {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let costs = runtime.block_on(scale::run(nodes, apps));
    runtime.shutdown_background();
    let Costs { create, idle_second, change, observed_change } = costs;
    println!(
        "| {nodes} nodes, {apps} apps | seconds | entries | requests | KiB | CPU, ms |\n|{}",
        "---|".repeat(6)
    );
    println!("| creating all apps | {create} |\n| idle | {idle_second} |");
    println!("| a change | {change} |\n| with observation periods | {observed_change} |\n");
    costs
}

/// Asserts that no work costs more than `factor` times as many requests and bytes in the large cluster.
fn assert_growth(small: Costs, large: Costs, factor: f64) {
    let works = |costs: Costs| [costs.idle_second, costs.change, costs.observed_change];
    for (small, large) in works(small).into_iter().zip(works(large)) {
        let growth = |of: fn(&Cost) -> f64| of(&large) / of(&small);
        assert!(growth(|cost| cost.requests) <= factor, "{small:?} became {large:?}");
        assert!(growth(|cost| cost.bytes) <= factor, "{small:?} became {large:?}");
    }
}

#[test]
fn traffic_is_linear_in_the_nodes_and_independent_of_the_apps() {
    let small = run(16, 1);
    assert_growth(small, run(64, 1), 4.0 * 1.5);
    assert_growth(small, run(16, 100), 1.5);
}

#[test]
#[ignore = "a measurement that takes minutes"]
fn measure_a_large_cluster() {
    let size = |name, default| std::env::var(name).map_or(default, |number| number.parse().unwrap());
    run(size("NODES", 300), usize::try_from(size("APPS", 1_000)).unwrap());
}
