//! CPU cost of a cache hit, compared with nginx and Varnish.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- cache

use std::{
    process::{Command, ExitCode},
    time::Duration,
};

use flotilla_chaos_tests::{estimate::Estimate, origin::Http};

use crate::{
    external_load::wrk,
    harness::Harness,
    proxy::{NGINX_PASS, RunningProxy, is_installed},
    ratio::median,
    row::operations,
    single_port::SinglePortSetup,
};

const CONNECTIONS: usize = 64;

pub(crate) fn run(rounds: usize, seconds: f64) -> ExitCode {
    if !is_installed(&["nginx", "-v"]) || !is_installed(&["varnishd", "-V"]) || !is_installed(&["wrk", "-v"])
    {
        println!("SKIPPED cache: nginx, Varnish or wrk is not installed");
        return ExitCode::SUCCESS;
    }
    let (mut harness, target) = (Harness::new(), Http::start("web"));
    println!(
        "| body | µs of CPU: flotilla | nginx | varnish | ours / nginx | ours / varnish |\n|---|---|---|---|---|---|"
    );
    for kib in [1, 100] {
        let mut measure = |proxy: &RunningProxy| {
            let url = format!("http://127.0.0.1:{}/bytes/{}", proxy.ports.http, kib << 10);
            let before = proxy.cpu_seconds();
            let result = wrk(&mut harness, &url, CONNECTIONS, Duration::from_secs_f64(seconds));
            assert_eq!(result.failed, 0, "{:?}", result.first_error);
            (proxy.cpu_seconds() - before) / operations(&result) * 1e6
        };
        let proxies =
            [flotilla, nginx, varnish].map(|start| SinglePortSetup::serve(&[target.address()], start));
        let _warm_up = proxies.each_ref().map(&mut measure);
        let (misses, mut micros) = (target.requests(), [const { Vec::new() }; 3]);
        for proxy in (0..rounds).flat_map(|round| (round..round + 3).map(|turn| turn % 3)) {
            micros[proxy].push(measure(&proxies[proxy]));
        }
        assert_eq!(target.requests(), misses, "every measured request must be a hit");
        let ratio = |peer: &[f64]| {
            Estimate::from_samples(micros[0].iter().zip(peer).map(|(ours, theirs)| ours / theirs).collect())
        };
        let medians = micros.each_ref().map(|samples| format!("{:.1}", median(samples))).join(" | ");
        println!("| {kib} KiB | {medians} | {} | {} |", ratio(&micros[1]), ratio(&micros[2]));
    }
    ExitCode::SUCCESS
}

fn flotilla(setup: &SinglePortSetup<'_>) -> Command {
    setup.flotilla("cache = { default_ttl = \"1h\" }\nlimits = { max_requests_per_connection = 0 }")
}

fn nginx(setup: &SinglePortSetup<'_>) -> Command {
    let directory = setup.directory.display();
    let cache =
        format!("proxy_cache_path {directory}/cache keys_zone=all:1m; open_file_cache max=10; sendfile on;");
    let location = format!("{NGINX_PASS} proxy_cache all; proxy_cache_valid 1h; proxy_cache_lock on;");
    setup.nginx_with(&cache, "", &location)
}

fn varnish(setup: &SinglePortSetup<'_>) -> Command {
    let mut command = setup.varnish();
    command.args(["-t", "3600"]);
    command
}
