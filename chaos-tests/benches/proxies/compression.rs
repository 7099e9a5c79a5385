//! CPU cost and ratio of compression, compared with nginx. Levels differ between libraries, so compare rows of equal size.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- compression

use std::{
    process::{Command, ExitCode},
    time::Duration,
};

use crate::{
    external_load::h2load,
    harness::{Harness, LARGE, TargetKind},
    proxy::{NGINX_PASS, is_installed},
    ratio::median,
    row::operations,
    single_port::SinglePortSetup,
};

struct Case {
    proxy: &'static str,
    start: fn(&SinglePortSetup<'_>, u32) -> Command,
    coding: &'static str,
    level: u32,
}

pub(crate) fn run(rounds: usize, seconds: f64) -> ExitCode {
    if !is_installed(&["nginx", "-v"]) || !is_installed(&["h2load", "--version"]) {
        println!("SKIPPED compression: nginx or h2load is not installed");
        return ExitCode::SUCCESS;
    }
    let ours = [("gzip", 1), ("gzip", 2), ("gzip", 3), ("gzip", 6), ("zstd", 1), ("br", 1)];
    let ours = ours.map(|(coding, level)| Case { proxy: "flotilla", start: flotilla, coding, level });
    let theirs = [1, 3, 5, 6].map(|level| Case { proxy: "nginx", start: nginx, coding: "gzip", level });
    let mut cases: Vec<_> =
        ours.into_iter().chain(theirs).map(|case| (case, Vec::new(), Vec::new())).collect();
    let mut harness = Harness::new();
    let targets = harness.start_targets(TargetKind::Http, 3);
    for _ in 0..rounds {
        for (case, sizes, micros) in &mut cases {
            let running = SinglePortSetup::serve(&targets, |setup| (case.start)(setup, case.level));
            let url = format!("http://127.0.0.1:{}/page", running.ports.http);
            let options = ["--h1", "-c4", "-H", &format!("accept-encoding: {}", case.coding)];
            let before = running.cpu_seconds();
            let result = h2load(&mut harness, &url, &options, Duration::from_secs_f64(seconds));
            assert_eq!(result.failed, 0, "{:?}", result.first_error);
            micros.push((running.cpu_seconds() - before) / operations(&result) * 1e6);
            sizes.push(result.bytes as f64 / operations(&result) / LARGE as f64 * 100.0);
        }
    }
    println!("| a text of 64 KiB | what is left, % | µs of CPU |\n|---|---|---|");
    for (Case { proxy, coding, level, .. }, sizes, micros) in &cases {
        println!("| {proxy}, {coding} {level} | {:.1} | {:.0} |", median(sizes), median(micros));
    }
    ExitCode::SUCCESS
}

fn flotilla(setup: &SinglePortSetup<'_>, level: u32) -> Command {
    setup.flotilla(&format!("compression = {{ level = {level} }}"))
}

fn nginx(setup: &SinglePortSetup<'_>, level: u32) -> Command {
    setup.nginx("", &format!("{NGINX_PASS} gzip on; gzip_comp_level {level};"))
}
