//! What a filter costs, next to the same one in Envoy: requests through each proxy with and without it.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- filters

use std::{
    fs,
    path::Path,
    process::{Command, ExitCode},
    time::Duration,
};

use flotilla_chaos_tests::filters::modules;
use serde_json::json;

use crate::{
    client::Exchange,
    peer::is_installed,
    ratio::median,
    row::{drive, load, operations},
    site::{Site, typed},
    world::{Target, World},
};

/// It reads and changes a few fields of every request and response.
const FILTER: &str = "headers.wasm";
const CLIENTS: usize = 64;

struct Peer {
    name: &'static str,
    start: fn(&Site<'_>, Option<&Path>) -> Command,
}

const PEERS: [Peer; 2] = [Peer { name: "flotilla", start: flotilla }, Peer { name: "envoy", start: envoy }];

pub(crate) fn run(rounds: usize, seconds: f64) -> ExitCode {
    let run = Duration::from_secs_f64(seconds);
    let Some(modules) = modules().filter(|_| is_installed(&["envoy", "--version"])) else {
        println!("SKIPPED filters: Envoy, or Rust for wasm32-unknown-unknown, is not installed");
        return ExitCode::SUCCESS;
    };
    let module = modules.join(FILTER);
    let mut world = World::new();
    let targets = world.targets(Target::Http, 3);
    // By peer: without the filter, with it.
    let mut micros = [(); 2].map(|()| [Vec::new(), Vec::new()]);
    for round in 0..rounds {
        for turn in 0..4 {
            let (peer, with) = ((turn + round) % 2, turn / 2);
            let filter = (with == 1).then_some(&*module);
            let running = Site::serve(&targets, |site| (PEERS[peer].start)(site, filter));
            let load = load(&running, Exchange::Get("/"), CLIENTS, None);
            let (result, cpu) = drive(&mut world, &running, &load, run);
            assert_eq!(result.failed, 0, "{:?}", result.failure);
            micros[peer][with].push(cpu / operations(&result) * 1e6);
        }
    }
    println!("| µs of CPU per request | without the filter | with it | for it |\n|---|---|---|---|");
    let costs = micros.map(|with| with.map(|figures| median(&figures)));
    for (peer, [without, with]) in PEERS.iter().zip(costs) {
        println!("| {} | {without:.1} | {with:.1} | {:.1} |", peer.name, with - without);
    }
    let [[_, ours], [_, theirs]] = costs;
    let [for_ours, for_theirs] = costs.map(|[without, with]| with - without);
    println!(
        "next to Envoy: {:.2} for a request, {:.2} for the filter alone",
        ours / theirs,
        for_ours / for_theirs
    );
    ExitCode::SUCCESS
}

fn flotilla(site: &Site<'_>, filter: Option<&Path>) -> Command {
    let Some(module) = filter else { return site.flotilla("") };
    fs::copy(module, site.directory.join(FILTER)).unwrap();
    site.flotilla(&format!("[[app.filter]]\nname = \"filter\"\nwasm = {FILTER:?}\n"))
}

fn envoy(site: &Site<'_>, filter: Option<&Path>) -> Command {
    let wasm = |module: &Path| {
        let code = json!({ "local": { "filename": module } });
        let config =
            json!({ "name": "filter", "vm_config": { "runtime": "envoy.wasm.runtime.v8", "code": code } });
        json!({ "name": "filter", "typed_config": typed("filters.http.wasm.v3.Wasm", json!({ "config": config })) })
    };
    site.envoy(filter.map(wasm), json!({}))
}
