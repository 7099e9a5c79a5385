//! A soak test that makes millions of connections while traffic is shifted from one version of an app to another a
//! thousand times. No connection may fail, and every response is checked.
//!
//! The environment variables `CONNECTIONS` and `SHIFTS` set the two counts. With `TOTALS=FILE`, the totals are saved
//! after each shift, so that an interrupted run can resume.

use std::{env, fmt, fs, path::PathBuf};

use flotilla_chaos_tests::{
    client::whoami,
    load::{Load, Report, RunningLoad},
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

const NAMES: [&str; 2] = ["blue", "green"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    connections: u64,
    failed: u64,
    shifts: u64,
}

impl Totals {
    fn add(&mut self, report: &Report) {
        self.connections += report.total();
        self.failed += report.failed();
    }

    /// Parses the totals of a long-running load test from the output of their [`fmt::Display`] implementation.
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split_whitespace().filter_map(|word| word.parse().ok());
        Some(Self { connections: numbers.next()?, failed: numbers.next()?, shifts: numbers.next()? })
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { connections, failed, shifts } = self;
        write!(f, "{connections} connections, {failed} failed, over {shifts} shifts")
    }
}

/// Runs the soak test: opens TCP and HTTP connections in equal parts, as fast as the machine can, while a TCP app and
/// an HTTP app are repeatedly switched between two sets of targets. `totals` holds the counts to resume from, and is
/// saved to `file` after each switch.
async fn run(goal: Totals, mut totals: Totals, file: Option<PathBuf>) -> Totals {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echoes = NAMES.map(origin::Echo::start);
    let https = NAMES.map(origin::Http::start);
    let specs = |shift: u64| {
        let index = usize::try_from(shift % 2).unwrap();
        let more = format!("description = \"{shift}\"");
        spec::app("raw", "9000", &[echoes[index].address()], &more)
            + &spec::app("web", "\"http:8080\"", &[https[index].address()], &more)
    };
    fleet.apply(&specs(totals.shifts)).await.assert_exit(0);
    while totals.shifts < goal.shifts {
        let left = goal.connections.saturating_sub(totals.connections);
        let share = left.div_ceil(goal.shifts - totals.shifts);
        let loads = [
            Load::tcp(fleet.port(9000)).clients(8).start(),
            Load::http(fleet.port(8080), "/").clients(8).start(),
        ];
        let shift = totals.shifts + 1;
        // Over hours the leader may change. An apply that got no response is retried, which is safe because it is
        // idempotent.
        eventually(&format!("shift {shift} is applied"), SOON * 4, async || {
            let applied = fleet.apply(&specs(shift)).await;
            if applied.code == Some(0) { Ok(()) } else { Err(applied) }
        })
        .await;
        let name = NAMES[usize::try_from(shift % 2).unwrap()];
        for address in fleet.port(9000) {
            assert_eq!(whoami(address).await.unwrap(), name, "after shift {shift} at {address}");
        }
        eventually("the connections of this shift have finished", SOON * 100, async || {
            let finished: u64 = loads.iter().map(RunningLoad::finished).sum();
            if finished >= share { Ok(()) } else { Err(format!("{finished} of {share}")) }
        })
        .await;
        totals.shifts = shift;
        for load in loads {
            let report = load.stop().await;
            totals.add(&report);
            if report.failed() > 0 {
                eprintln!("{report}");
            }
        }
        eprintln!("{totals}");
        if let Some(file) = &file {
            fs::write(file, totals.to_string()).unwrap();
        }
    }
    totals
}

fn env_number(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.replace('_', "").parse().expect("a number"))
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_short_run_resumes_from_previous_totals_and_saves_them() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("totals");
    let before = Totals { connections: 1_000, failed: 0, shifts: 5 };
    let goal = Totals { connections: 2_000, failed: 0, shifts: 7 };
    let totals = run(goal, before, Some(file.clone())).await;
    assert!(totals.connections >= 2_000 && totals.shifts == 7 && totals.failed == 0, "{totals}");
    assert_eq!(Totals::parse(&fs::read_to_string(file).unwrap()), Some(totals));
}

/// A soak test of ten million connections while the targets change a thousand times. Run it with `TOTALS=totals cargo
/// test --release --workspace --test nodes -- long_run:: --ignored --nocapture`.
#[tokio::test]
#[ignore = "hours"]
async fn manual_ten_million_connections_over_a_thousand_shifts() {
    let file = env::var_os("TOTALS").map(PathBuf::from);
    let text = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
    let before = text.map_or(Totals::default(), |text| Totals::parse(&text).expect("totals"));
    let (connections, shifts) = (env_number("CONNECTIONS", 10_000_000), env_number("SHIFTS", 1_000));
    let totals = run(Totals { connections, failed: 0, shifts }, before, file).await;
    eprintln!("done: {totals}");
    assert_eq!(totals.failed, 0, "{totals}");
}
