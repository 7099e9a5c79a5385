//! A microbenchmark of each step of request processing, in nanoseconds. Run it with `cargo bench -p flotilla-proxy
//! --bench micro`.
#![allow(clippy::print_stdout, reason = "a benchmark prints")]
#![allow(clippy::disallowed_methods, reason = "it measures real time")]

use std::time::{Duration, Instant};

use flotilla_proxy::bench_support::{self, Step};

/// The benchmark uses mimalloc, the same allocator as the production binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ROUNDS: usize = 20;
const ROUND: Duration = Duration::from_millis(20);
/// Number of benchmark iterations between two clock reads.
const BATCH: u32 = 1000;

fn main() {
    let steps: [(&str, Step); 22] = [
        ("head: read a request of 9 fields", bench_support::parse()),
        ("route: 1 host", bench_support::route(1)),
        ("route: 10,000 hosts", bench_support::route(10_000)),
        ("head: read, check and rewrite a request", bench_support::rewrite_request()),
        ("head: read, check and rewrite a response", bench_support::rewrite_response()),
        ("pick: p2c of 3", bench_support::pick("p2c", 3)),
        ("pick: p2c of 1,000", bench_support::pick("p2c", 1000)),
        ("pick: round robin of 3", bench_support::pick("round_robin", 3)),
        ("pick: round robin of 1,000", bench_support::pick("round_robin", 1000)),
        ("pick: peak EWMA of 3", bench_support::pick("peak_ewma", 3)),
        ("pick: peak EWMA of 1,000", bench_support::pick("peak_ewma", 1000)),
        ("pick: least connections of 3", bench_support::pick("least_conn", 3)),
        ("pick: least connections of 1,000", bench_support::pick("least_conn", 1000)),
        ("pick: random of 3", bench_support::pick("random", 3)),
        ("pick: random of 1,000", bench_support::pick("random", 1000)),
        ("pick: maglev of 3", bench_support::pick("maglev", 3)),
        ("pick: maglev of 1,000", bench_support::pick("maglev", 1000)),
        ("pick: ring hash of 3", bench_support::pick("ring_hash", 3)),
        ("pick: ring hash of 1,000", bench_support::pick("ring_hash", 1000)),
        ("pick: rendezvous of 100", bench_support::pick("rendezvous", 100)),
        ("pick: rendezvous of 1,000", bench_support::pick("rendezvous", 1000)),
        ("pool: take and put back", bench_support::pool()),
    ];
    for (name, mut step) in steps {
        println!("{name:<44}{:>10.1} ns", nanoseconds(&mut step));
    }
}

/// Returns the nanoseconds per iteration in the fastest benchmark round, because noise only ever makes a round slower.
fn nanoseconds(step: &mut Step) -> f64 {
    let mut best = f64::INFINITY;
    for _ in 0..ROUNDS {
        let (start, mut steps) = (Instant::now(), 0_u32);
        while start.elapsed() < ROUND {
            for _ in 0..BATCH {
                step();
            }
            steps += BATCH;
        }
        best = best.min(start.elapsed().as_secs_f64() * 1e9 / f64::from(steps));
    }
    best
}
