//! Tests that after a SIGKILL at any moment, acknowledged writes survive and the Raft store opens again.
//!
//! The page cache outlives the process, so this tests the order of writes, not power loss.

#![allow(clippy::print_stdout, reason = "tests may print")]
#![allow(clippy::disallowed_methods, reason = "real processes need real time")]

use std::{
    io::{BufRead, Write},
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use openraft::{StorageHelper, storage::RaftLogStorage};

use crate::support::*;

const KILLS_WRITING: u64 = 50;
const KILLS_OPENING: usize = 30;

#[derive(Debug, Default)]
struct Acked {
    entry: Option<u64>,
    term: Option<u64>,
}

#[test]
fn acknowledged_writes_survive_fifty_kills_while_writing() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = runtime();
    let mut acked = Acked::default();
    for kill in 0.. {
        // On a busy machine, the child writes less before each kill.
        if kill >= KILLS_WRITING && acked.entry > Some(KILLS_WRITING) && acked.term.is_some() {
            break;
        }
        assert!(kill < 10 * KILLS_WRITING, "{acked:?}: hardly anything was written");
        let (mut child, mut stdout) = spawn_child("kill::child_writes_until_it_is_killed", dir.path());
        wait_for_line(&mut stdout, "writing");
        // The multiplier is a prime, so that the kills are spread over the cycle of operations.
        let delay = Duration::from_millis((5 + kill * 37 % 60) * (1 + kill / KILLS_WRITING));
        let killer = std::thread::spawn(move || {
            std::thread::park_timeout(delay);
            child.kill().unwrap();
            child.wait().unwrap();
        });
        for line in stdout.lines() {
            record_ack(&mut acked, &line.unwrap());
        }
        killer.join().unwrap();
        runtime.block_on(check(dir.path(), &acked, kill));
    }
}

#[test]
fn a_store_opens_after_thirty_kills_while_it_was_opening() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = runtime();
    let acked = runtime.block_on(async {
        let mut opened = create(dir.path()).await;
        for start in (0..400).step_by(20) {
            write(&mut opened, start..start + 20).await;
        }
        build_snapshot(&mut opened).await;
        opened.log.save_vote(&vote(5)).await.unwrap();
        close(opened).await;
        Acked { entry: Some(399), term: Some(5) }
    });
    let mut open_time = time_to_open(dir.path());
    let mut killed = 0;
    for attempt in 0_u32.. {
        assert!(attempt < 400, "only {killed} kills hit a store that was opening");
        if killed == KILLS_OPENING {
            break;
        }
        let (mut child, mut stdout) = spawn_child("kill::child_opens", dir.path());
        wait_for_line(&mut stdout, "opening");
        std::thread::park_timeout(open_time.mul_f64(f64::from(attempt * 7 % 20) / 20.0));
        child.kill().unwrap();
        child.wait().unwrap();
        if stdout.lines().any(|line| line.unwrap() == "opened") {
            // The last measurement may have included a stall.
            open_time = time_to_open(dir.path());
        } else {
            killed += 1;
        }
        if attempt % 5 == 0 {
            runtime.block_on(check(dir.path(), &acked, attempt.into()));
        }
    }
    runtime.block_on(check(dir.path(), &acked, 999));
}

#[test]
fn store_creation_can_be_retried_after_a_kill() {
    for kill in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        let (mut child, mut stdout) = spawn_child("kill::child_writes_until_it_is_killed", dir.path());
        wait_for_line(&mut stdout, "opening");
        std::thread::park_timeout(Duration::from_millis(kill));
        child.kill().unwrap();
        child.wait().unwrap();
        runtime().block_on(async {
            let opened = match flotilla_raft_store::Store::read_identity(dir.path()).unwrap() {
                Some(_) => open(dir.path()).await.unwrap(),
                None => create(dir.path()).await,
            };
            close(opened).await;
        });
    }
}

#[test]
#[ignore = "the process that the tests above kill"]
fn child_writes_until_it_is_killed() {
    let Some(dir) = std::env::var_os(DIR_ENV).map(PathBuf::from) else { return };
    runtime().block_on(async {
        print_line("\nopening");
        let mut opened = match flotilla_raft_store::Store::read_identity(&dir).unwrap() {
            Some(_) => open(&dir).await.unwrap(),
            None => create(&dir).await,
        };
        StorageHelper::new(&mut opened.log, &mut opened.state_machine).get_initial_state().await.unwrap();
        let state = opened.log.get_log_state().await.unwrap();
        let mut next = state.last_log_id.map_or(0, |last| last.index + 1);
        let committed = opened.log.read_committed().await.unwrap().map_or(0, |committed| committed.index + 1);
        // Entries that were appended but not committed before the kill are now truncated or committed, as a leader
        // would do.
        if next > committed && next % 2 == 0 {
            opened.log.truncate(log_id(committed)).await.unwrap();
            next = committed;
        } else if next > committed {
            openraft::storage::RaftStateMachine::apply(
                &mut opened.state_machine,
                (committed..next).map(entry),
            )
            .await
            .unwrap();
        }
        print_line("writing");
        print_line(&format!("cut {next}"));
        for round in 0..u64::MAX {
            let end = next + 1 + round % 5;
            append(&mut opened.log, next..end).await;
            print_line(&format!("entry {}", end - 1));
            opened.log.save_committed(Some(log_id(end - 1))).await.unwrap();
            openraft::storage::RaftStateMachine::apply(&mut opened.state_machine, (next..end).map(entry))
                .await
                .unwrap();
            next = end;
            if round % 4 == 1 {
                opened.log.save_vote(&vote(next)).await.unwrap();
                print_line(&format!("term {next}"));
            }
            if round % 6 == 2 {
                build_snapshot(&mut opened).await;
                opened.log.purge(log_id(next - 1)).await.unwrap();
            }
        }
    });
}

#[test]
#[ignore = "the process that the tests above kill"]
fn child_opens() {
    let Some(dir) = std::env::var_os(DIR_ENV).map(PathBuf::from) else { return };
    runtime().block_on(async {
        print_line("\nopening");
        let opened = open(&dir).await.unwrap();
        print_line("opened");
        close(opened).await;
        print_line("closed");
    });
}

async fn check(dir: &std::path::Path, acked: &Acked, kill: u64) {
    let mut opened = open(dir).await.unwrap_or_else(|err| panic!("kill {kill}, {acked:?}: {err}"));
    check_log(&mut opened.log, acked.entry).await;
    let term = opened.log.read_vote().await.unwrap().map(|vote| vote.leader_id.term);
    assert!(term >= acked.term, "kill {kill}: the vote of term {:?} became {term:?}", acked.term);
    StorageHelper::new(&mut opened.log, &mut opened.state_machine).get_initial_state().await.unwrap();
    close(opened).await;
}

fn record_ack(acked: &mut Acked, line: &str) {
    match line.split_once(' ') {
        Some(("entry", index)) => acked.entry = Some(index.parse().unwrap()),
        Some(("term", term)) => acked.term = Some(term.parse().unwrap()),
        // The child truncated the log from this entry on.
        Some(("cut", next)) => {
            let kept = next.parse::<u64>().unwrap().checked_sub(1);
            acked.entry = acked.entry.min(kept);
        }
        _ => {}
    }
}

fn time_to_open(dir: &std::path::Path) -> Duration {
    let (mut child, mut stdout) = spawn_child("kill::child_opens", dir);
    wait_for_line(&mut stdout, "opening");
    let started = Instant::now();
    wait_for_line(&mut stdout, "opened");
    let open_time = started.elapsed();
    wait_for_line(&mut stdout, "closed");
    child.wait().unwrap();
    open_time
}

fn print_line(line: &str) {
    println!("{line}");
    std::io::stdout().flush().unwrap();
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn a_directory_in_use_by_another_process_is_rejected_with_its_pid() {
    let dir = tempfile::tempdir().unwrap();
    let (mut child, mut stdout) = spawn_child("kill::child_writes_until_it_is_killed", dir.path());
    wait_for_line(&mut stdout, "writing");
    let err = runtime().block_on(open(dir.path())).unwrap_err();
    assert!(err.to_string().contains(&format!("in use by process {}", child.id())), "{err}");
    child.kill().unwrap();
    child.wait().unwrap();
    let opened = runtime().block_on(open(dir.path()));
    opened.expect("the lock is released when its process dies");
}

#[test]
fn the_test_binary_contains_the_child_tests() {
    let output =
        Command::new(std::env::current_exe().unwrap()).arg("--list").stdin(Stdio::null()).output().unwrap();
    let list = String::from_utf8(output.stdout).unwrap();
    for child in ["kill::child_opens: test", "kill::child_writes_until_it_is_killed: test"] {
        assert!(list.contains(child), "{list}");
    }
}
