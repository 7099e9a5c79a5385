//! CPU cost of a cache hit, compared with nginx and Varnish.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- cache

use std::{
    process::{Command, ExitCode},
    time::Duration,
};

use flotilla_chaos_tests::{estimate::Estimate, origin::Http};

use crate::{
    client::Exchange,
    external_load::wrk,
    harness::Harness,
    proxy::{NGINX_PASS, RunningProxy, is_installed},
    ratio::median,
    row::{load, operations},
    single_port::SinglePortSetup,
};

const CONNECTIONS: usize = 64;
const CASES: [(&str, &str, Client); 3] = [
    ("1 KiB", "/bytes/1024", Client::Wrk),
    ("100 KiB", "/bytes/102400", Client::Wrk),
    ("100 KiB", "/bytes/102400", Client::Discarding),
];

/// The load generator of a cache benchmark.
#[derive(Clone, Copy, Debug)]
enum Client {
    /// wrk, which copies every body. With large bodies it is slower than the proxy, which is then partly idle.
    Wrk,
    /// The benchmark's own client, which lets the kernel discard the bodies, and so can saturate the proxy.
    Discarding,
}

pub(crate) fn run(rounds: usize, seconds: f64) -> ExitCode {
    if !is_installed(&["nginx", "-v"]) || !is_installed(&["varnishd", "-V"]) || !is_installed(&["wrk", "-v"])
    {
        println!("SKIPPED cache: nginx, Varnish or wrk is not installed");
        return ExitCode::SUCCESS;
    }
    let (mut harness, target) = (Harness::new(), Http::start("web"));
    println!(
        "| body | client | µs of CPU: flotilla | nginx | varnish | ours / nginx | ours / varnish | our CPU use |\n|{}",
        "---|".repeat(8)
    );
    let duration = Duration::from_secs_f64(seconds);
    for (body, path, client) in CASES {
        let mut measure = |proxy: &RunningProxy| {
            let before = proxy.cpu_seconds();
            let result = match client {
                Client::Wrk => {
                    let url = format!("http://127.0.0.1:{}{path}", proxy.ports.http);
                    wrk(&mut harness, &url, CONNECTIONS, duration)
                }
                Client::Discarding => {
                    harness.drive(&load(proxy, Exchange::Get(path), CONNECTIONS, None), duration)
                }
            };
            assert_eq!(result.failed, 0, "{:?}", result.first_error);
            let cpu = proxy.cpu_seconds() - before;
            (cpu / operations(&result) * 1e6, cpu / result.seconds)
        };
        let proxies =
            [flotilla, nginx, varnish].map(|start| SinglePortSetup::serve(&[target.address()], start));
        let _warm_up = proxies.each_ref().map(&mut measure);
        let (misses, mut micros) = (target.requests(), [const { Vec::new() }; 3]);
        let mut our_use = Vec::new();
        for proxy in (0..rounds).flat_map(|round| (round..round + 3).map(|turn| turn % 3)) {
            let (per_hit, cpu_use) = measure(&proxies[proxy]);
            micros[proxy].push(per_hit);
            our_use.extend((proxy == 0).then_some(cpu_use));
        }
        assert_eq!(target.requests(), misses, "every measured request must be a hit");
        let ratio = |peer: &[f64]| {
            Estimate::from_samples(micros[0].iter().zip(peer).map(|(ours, theirs)| ours / theirs).collect())
        };
        let medians = micros.each_ref().map(|samples| format!("{:.1}", median(samples))).join(" | ");
        let (nginx, varnish, our_use) = (ratio(&micros[1]), ratio(&micros[2]), median(&our_use));
        println!("| {body} | {client:?} | {medians} | {nginx} | {varnish} | {our_use:.2} |");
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
