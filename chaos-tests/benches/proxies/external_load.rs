//! Runs external load generators, for protocols that the built-in client does not support.

use std::{
    ffi::OsStr,
    io::Read,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use crate::{client::LoadResult, harness::Harness, tls};

/// Returns the request headers of a browser, as options of `h2load`: about 1 KiB, half of which is cookies.
pub(crate) fn browser_headers() -> Vec<String> {
    let cookie =
        format!("cookie: id={}; theme=dark; analytics={}", "5f0e9c27".repeat(40), "3141592653".repeat(12));
    let headers = [
        "user-agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36",
        "accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8",
        "accept-encoding: gzip, deflate, br, zstd",
        "accept-language: en-US,en;q=0.9",
        "priority: u=0, i",
        "referer: https://bench.test/articles/latest?page=3",
        "sec-ch-ua: \"Chromium\";v=\"140\"",
        "sec-ch-ua-mobile: ?0",
        "sec-fetch-dest: document",
        "sec-fetch-mode: navigate",
        "sec-fetch-site: same-origin",
        &cookie,
    ];
    headers.map(|header| format!("-H{header}")).into()
}

/// Runs `wrk` and parses its request count, errors and p99. The duration is rounded to whole seconds.
pub(crate) fn wrk(harness: &mut Harness, url: &str, connections: usize, duration: Duration) -> LoadResult {
    let seconds = duration.as_secs().max(1);
    let mut command = Command::new("wrk");
    command.args(["-t1", "--latency", &format!("-c{connections}"), &format!("-d{seconds}s"), url]);
    let (stdout, elapsed) = run_to_completion(harness, &mut command);
    let number = |before: &str| {
        let line = stdout.lines().find(|line| line.contains(before))?;
        line.split(before).next()?.split_whitespace().next_back()?.parse::<u64>().ok()
    };
    let failed = stdout.lines().find(|line| line.contains("Socket errors") || line.contains("Non-2xx"));
    let p99 = stdout.lines().find_map(|line| line.trim().strip_prefix("99%")).and_then(parse_micros);
    LoadResult {
        operations: number(" requests in ").unwrap_or_else(|| panic!("unexpected wrk output: {stdout}")),
        failed: u64::from(failed.is_some()),
        first_error: failed.map(str::to_owned),
        seconds: elapsed,
        latencies_us: p99.into_iter().collect(),
        ..LoadResult::default()
    }
}

/// Parses a duration such as `1.23ms` into microseconds.
fn parse_micros(text: &str) -> Option<u32> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| c.is_alphabetic())?);
    let factor = match unit {
        "us" => 1.0,
        "ms" => 1e3,
        _ => 1e6,
    };
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    Some((number.parse::<f64>().ok()? * factor) as u32)
}

/// Runs the HTTP/2 load generator `h2load` against a URL with the given options.
pub(crate) fn h2load(harness: &mut Harness, url: &str, options: &[&str], run: Duration) -> LoadResult {
    h2load_with(harness, [options, &[&format!("-D{}ms", run.as_millis()), url]].concat())
}

/// Runs `h2load` with one thread. The arguments must include the URL, and a duration or a number of requests.
pub(crate) fn h2load_with(harness: &mut Harness, arguments: Vec<impl AsRef<OsStr>>) -> LoadResult {
    let mut command = Command::new("h2load");
    command.args(["-t1", "--groups", tls::KEY_EXCHANGE, "--tls13-ciphers", tls::CIPHER]).args(arguments);
    let (stdout, elapsed) = run_to_completion(harness, &mut command);
    let line =
        stdout.lines().find(|line| line.starts_with("requests:")).unwrap_or_else(|| panic!("{stdout}"));
    let count = |label: &str| {
        let before = line.split(label).next().unwrap_or_default();
        before.split_whitespace().next_back().and_then(|number| number.parse().ok()).unwrap_or(0)
    };
    let failed = count(" failed");
    let bodies = stdout.split_once(") data").and_then(|(before, _)| before.rsplit('(').next()?.parse().ok());
    LoadResult {
        operations: count(" succeeded"),
        bytes: bodies.unwrap_or_else(|| panic!("unexpected h2load output: {stdout}")),
        failed,
        first_error: (failed > 0).then(|| line.to_owned()),
        seconds: elapsed,
        ..LoadResult::default()
    }
}

/// Runs `openssl s_time`: sequential connections, each with a full handshake and one request.
pub(crate) fn handshakes(harness: &mut Harness, port: u16, duration: Duration) -> LoadResult {
    let mut command = Command::new("openssl");
    let (address, seconds) = (format!("127.0.0.1:{port}"), duration.as_secs().max(1).to_string());
    command.args(["s_time", "-new", "-www", "/", "-connect", &address, "-time", &seconds]);
    let (stdout, seconds) = run_to_completion(harness, &mut command);
    let count = stdout.lines().find_map(|line| line.split_once(" connections in ")?.0.parse().ok());
    LoadResult {
        operations: count.unwrap_or_else(|| panic!("unexpected openssl output: {stdout}")),
        seconds,
        ..LoadResult::default()
    }
}

/// Runs the HTTP load generator `hey` against `url`, with a fixed number of requests and connections. Used by the
/// `thesis` benchmark case, which has three upstream targets.
pub(crate) fn hey(harness: &mut Harness, url: &str, requests: u64, connections: usize) -> LoadResult {
    let mut command = Command::new("hey");
    command.args(["-n", &requests.to_string(), "-c", &connections.to_string(), url]);
    let (stdout, _) = run_to_completion(harness, &mut command);
    let after = |text: &str| stdout.lines().find_map(|line| line.trim().strip_prefix(text)).map(str::trim);
    let ok = after("[200]").and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0);
    let seconds: f64 =
        after("Total:").and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(f64::NAN);
    let p99: Option<f64> = after("99% in").and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let micros = p99.map(|seconds| (seconds * 1e6) as u32);
    LoadResult {
        operations: ok,
        failed: requests - ok,
        first_error: (ok != requests).then(|| "not every response had status 200".to_owned()),
        seconds,
        latencies_us: micros.into_iter().collect(),
        ..LoadResult::default()
    }
}

/// Runs an external load generator, and keeps the benchmark's backend servers running until it exits. Returns its
/// stdout and the elapsed seconds.
fn run_to_completion(harness: &mut Harness, command: &mut Command) -> (String, f64) {
    let start = Instant::now();
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    // The output of each of these tools fits in the pipe buffer, so it can be read after the exit.
    harness.serve_until(|| child.try_wait().unwrap().is_some());
    let mut stdout = String::new();
    child.stdout.take().expect("stdout is piped").read_to_string(&mut stdout).unwrap();
    (stdout, start.elapsed().as_secs_f64())
}
