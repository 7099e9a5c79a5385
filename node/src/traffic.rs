//! Counts what each app had to do on this node, step by step for the last minutes, so that whoever begins to look sees where
//! things come from.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use flotilla_api::v1::{AppTraffic, TrafficReply};
use flotilla_proxy::{GenerationStats, metrics::LATENCY_BUCKETS};
use flotilla_raft_store::GenerationId;
use flotilla_spec::AppName;
use tokio::time::sleep;

use crate::{clock, node::Shared};

pub(crate) const STEP_MS: u32 = 5_000;
/// Steps that are kept: five minutes.
const STEPS_MAX: usize = 60;
/// Apps that are kept of each step, the busiest ones.
const APPS_MAX: usize = 1_000;
pub(crate) const BUCKETS: usize = LATENCY_BUCKETS.len() + 1;

/// What one app had to do in one step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counted {
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    /// Number of requests by duration.
    pub(crate) latency: [u64; BUCKETS],
}

/// Steps by their numbers, counted since 1970.
pub(crate) type Steps = BTreeMap<u64, BTreeMap<AppName, Counted>>;

#[derive(Default)]
pub(crate) struct Traffic(Mutex<VecDeque<(u64, BTreeMap<AppName, Counted>)>>);

impl Traffic {
    /// The steps after this one, for the node that asks all.
    pub(crate) fn told(&self, after: u64) -> TrafficReply {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let steps: Steps = kept.iter().filter(|(step, _)| *step > after).cloned().collect();
        let index = kept.back().map_or(0, |(step, _)| *step);
        drop(kept);
        TrafficReply { index, step_ms: STEP_MS, apps: write(&steps, true), silent: Vec::new() }
    }

    fn keep(&self, step: u64, apps: BTreeMap<AppName, Counted>) {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.push_back((step, apps));
        let excess = kept.len().saturating_sub(STEPS_MAX);
        kept.drain(..excess);
    }
}

/// The number of the step that has not ended, and how long it still takes. PURE.
pub(crate) fn step(now_ms: u64) -> (u64, Duration) {
    let length = u64::from(STEP_MS);
    (now_ms / length, Duration::from_millis(length - now_ms % length))
}

/// Counts until the node ends.
pub(crate) async fn run(shared: Shared) -> anyhow::Result<()> {
    let mut before = tallies(&shared);
    loop {
        let (number, left) = step(clock::now().0);
        sleep(left).await;
        let now = tallies(&shared);
        shared.traffic.keep(number, since(&before, &now));
        before = now;
    }
}

type Tallies = BTreeMap<(AppName, GenerationId), GenerationStats>;

fn tallies(shared: &Shared) -> Tallies {
    let Some(serving) = shared.serving.borrow().clone() else { return Tallies::new() };
    let running = serving.running.borrow().clone();
    let generations = running.generations().keys();
    let tally = |key: &(AppName, GenerationId)| {
        let tally = shared.proxy.generation_stats(key.0.as_str(), key.1.0)?;
        (tally.requests > 0).then(|| (key.clone(), tally))
    };
    generations.filter_map(tally).collect()
}

/// What was done between two looks at the totals. PURE.
fn since(before: &Tallies, now: &Tallies) -> BTreeMap<AppName, Counted> {
    let mut apps: BTreeMap<AppName, Counted> = BTreeMap::new();
    let nothing = GenerationStats::default();
    for (key, tally) in now {
        // A generation that was prepared anew counts from 0.
        let known = before.get(key).filter(|known| known.requests <= tally.requests).unwrap_or(&nothing);
        if known.requests == tally.requests {
            continue;
        }
        let counted = apps.entry(key.0.clone()).or_default();
        counted.requests += tally.requests - known.requests;
        counted.errors += (tally.errors + tally.unreached).saturating_sub(known.errors + known.unreached);
        let buckets = tally.latency.iter().zip(&known.latency);
        let new = buckets.map(|(now, known)| now.saturating_sub(*known));
        counted.latency.iter_mut().zip(new).for_each(|(sum, new)| *sum += new);
    }
    if apps.len() > APPS_MAX {
        let mut busiest: Vec<_> = apps.into_iter().collect();
        busiest.sort_by_key(|(_, counted)| std::cmp::Reverse(counted.requests));
        busiest.truncate(APPS_MAX);
        apps = busiest.into_iter().collect();
    }
    apps
}

/// `raw`: with the buckets, so that the traffic of several nodes can be added up. PURE.
pub(crate) fn write(steps: &Steps, raw: bool) -> Vec<AppTraffic> {
    let mut apps: BTreeMap<&AppName, AppTraffic> = BTreeMap::new();
    for (&step, counted) in steps {
        for (app, counted) in counted {
            let told = apps.entry(app).or_default();
            told.steps.push(step);
            told.requests.push(counted.requests);
            told.errors.push(counted.errors);
            match raw {
                true => told.latency.extend(counted.latency),
                false => told.p99_us.push(p99_us(&counted.latency)),
            }
        }
    }
    apps.into_iter().map(|(app, told)| AppTraffic { app: app.to_string(), ..told }).collect()
}

/// Adds what another node tells. What makes no sense is left out. PURE.
pub(crate) fn add(steps: &mut Steps, told: &[AppTraffic]) {
    for told in told {
        let Ok(app) = AppName::parse(&told.app) else { continue };
        for (at, &step) in told.steps.iter().enumerate() {
            let (Some(requests), Some(errors)) = (told.requests.get(at), told.errors.get(at)) else { break };
            let Some(latency) = told.latency.get(at * BUCKETS..(at + 1) * BUCKETS) else { break };
            let counted = steps.entry(step).or_default().entry(app.clone()).or_default();
            counted.requests = counted.requests.saturating_add(*requests);
            counted.errors = counted.errors.saturating_add(*errors);
            counted.latency.iter_mut().zip(latency).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
        }
    }
}

/// The time within which 99 % of the requests ended, as exactly as the buckets say. PURE.
fn p99_us(latency: &[u64; BUCKETS]) -> u64 {
    let all: u64 = latency.iter().sum();
    if all == 0 {
        return 0;
    }
    let rank = (u128::from(all) * 99).div_ceil(100);
    let (mut seen, mut lower) = (0_u128, 0);
    let bounds = LATENCY_BUCKETS.iter().map(|bound| Duration::from_secs_f64(*bound).as_micros());
    for (upper, count) in bounds.zip(latency) {
        if seen + u128::from(*count) >= rank {
            // As if the requests of a bucket were evenly spread over it.
            let within = lower + (upper - lower) * (rank - seen) / u128::from(*count).max(1);
            return u64::try_from(within).unwrap_or(u64::MAX);
        }
        (seen, lower) = (seen + u128::from(*count), upper);
    }
    u64::try_from(lower).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn app(name: &str) -> AppName {
        AppName::parse(name).unwrap()
    }

    fn tally(requests: u64, errors: u64) -> GenerationStats {
        let mut latency = [0; BUCKETS];
        latency[3] = requests;
        GenerationStats { requests, errors, latency, ..GenerationStats::default() }
    }

    #[test]
    fn what_was_done_since_is_told_of_all_generations_of_an_app() {
        let key = |generation| (app("web"), GenerationId(generation));
        let before = Tallies::from([(key(1), tally(100, 1)), (key(2), tally(50, 0))]);
        // The second began anew, and the third is new.
        let now = Tallies::from([(key(1), tally(110, 3)), (key(2), tally(4, 0)), (key(3), tally(1, 1))]);
        let done = since(&before, &now);
        assert_eq!((done[&app("web")].requests, done[&app("web")].errors), (15, 3));
        assert_eq!(since(&now, &now), BTreeMap::new());
    }

    #[test]
    fn nodes_add_up() {
        let traffic = Traffic::default();
        let counted = since(&Tallies::new(), &Tallies::from([((app("web"), GenerationId(1)), tally(10, 1))]));
        for step in 0..STEPS_MAX as u64 + 5 {
            traffic.keep(step, counted.clone());
        }
        let told = traffic.told(62);
        assert_eq!((told.index, told.apps[0].steps.as_slice()), (64, &[63, 64][..]));
        let mut sum = Steps::new();
        add(&mut sum, &told.apps);
        add(&mut sum, &told.apps);
        // One that has lost its buckets.
        add(&mut sum, &[AppTraffic { latency: Vec::new(), ..told.apps[0].clone() }]);
        let told = write(&sum, false);
        assert_eq!((told[0].requests.as_slice(), told[0].errors.as_slice()), (&[20, 20][..], &[2, 2][..]));
        assert_eq!(traffic.told(0).apps[0].steps.len(), STEPS_MAX);
    }

    #[test]
    fn p99_is_where_the_buckets_say() {
        let check = |counts: &[(usize, u64)], expected: std::ops::RangeInclusive<u64>| {
            let mut latency = [0; BUCKETS];
            counts.iter().for_each(|(bucket, count)| latency[*bucket] = *count);
            let found = p99_us(&latency);
            assert!(expected.contains(&found), "{counts:?}: {found} is not in {expected:?}");
        };
        let bound =
            |at: usize| u64::try_from(Duration::from_secs_f64(LATENCY_BUCKETS[at]).as_micros()).unwrap();
        check(&[(0, 100)], 1..=bound(0));
        check(&[(0, 99), (5, 1)], 1..=bound(0));
        check(&[(0, 98), (5, 2)], bound(4)..=bound(5));
        check(&[(BUCKETS - 1, 1)], bound(BUCKETS - 2)..=bound(BUCKETS - 2));
        check(&[], 0..=0);
    }
}
