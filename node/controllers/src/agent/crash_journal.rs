//! The crash journal: crash-loop protection that records which config generations (versions of an app's configuration)
//! this node has activated, and which of them ran without a crash.
//!
//! A generation that crashes a node or stalls its worker threads must not do so twice. The node writes an `activating`
//! record before it first prepares a generation, and a `survived` record after the rollout's observation period. A
//! process that starts and finds the first record without the second attributes the crash to that generation: it keeps
//! serving the previous generation and rejects the new one, which rolls the rollout back. An activation that ends in a
//! clean shutdown counts neither way.
//!
//! A host failure also kills the process, through no fault of a generation. So the journal stores the kernel's boot id,
//! and if the boot id has changed, an activating generation is retried, but only once. A generation may bring the host
//! down too, and a container has the boot id of its host: without this limit, a generation that crashes and is
//! restarted on a different host each time would never be rejected. A container restart on the same host is an ordinary
//! process restart.
//!
//! If a generation's rollout has completed, the other nodes ran it without a crash, so it is retried on this node:
//! immediately after the first crash, then with exponential backoff. It is also retried when a user resumes the
//! rollout that the crash has paused.
//!
//! The journal is an append-only text file next to the Raft store, with one record per line. A written record survives
//! a process crash immediately. It is synced to disk in the background, because nothing needs to wait for that.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_raft_store::{GenerationId, RolloutState, Step};
use flotilla_spec::AppName;
use tokio::task::JoinSet;

use super::GenerationKey;
use crate::host::blocking::{in_place, with_deadline};

const FILE_NAME: &str = "trials";
/// Traffic waits for the journal at the start.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// File with the boot id, which is random and new whenever the kernel starts (random(4)).
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// Prefix of the line that holds the kernel's boot id in the crash journal, the file that records which config
/// generations the node has activated.
const BOOT_PREFIX: &str = "boot ";
/// Backoff before a node retries a config generation whose activation has crashed the node twice; doubles with each
/// further crash.
const BACKOFF_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// For how long after its start a generation that is in no bake is blamed for a crash.
pub(crate) const START_PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Activation {
    state: ActivationState,
    /// Number of times that the node crashed while the config generation was activating.
    crashes: u32,
    /// Whether the node's last attempt to activate this config generation was interrupted by a host reboot. Crash-loop
    /// protection does not count such a reboot as a crash caused by the generation, unless it happens twice in a row.
    host_rebooted: bool,
    /// Whether this process has seen the rollout fail on this node. Not stored.
    has_failed_rollout: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ActivationState {
    #[default]
    Untried,
    Activating,
    Survived,
}

#[derive(Debug, Default)]
pub struct CrashJournal {
    /// The open file of the crash journal, which records the app configurations that this node activates so that a
    /// crash can be attributed to one of them. `None` if nothing is persisted, for example in tests or if the file
    /// cannot be written.
    writer: Option<JournalWriter>,
    activations: BTreeMap<GenerationKey, Activation>,
    /// The config generations that the on-disk crash journal identifies as the cause of an earlier crash of this node.
    /// The list is read at start-up and does not grow afterwards.
    crashed: Vec<GenerationKey>,
}

#[derive(Debug)]
struct JournalWriter {
    file: File,
    /// Background tasks that fsync the journal in which the node records config activations to detect crash loops, so
    /// that serving traffic never waits for the disk.
    syncing: JoinSet<()>,
}

/// One line of the crash journal, which records an event in the activation of a config generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JournalRecord {
    /// The record `activating`, which a node writes to disk before it first prepares a config generation. If a
    /// restarted node finds no later record for that generation, it treats the generation as the cause of a crash,
    /// which prevents a crash loop.
    Activating,
    /// A record, written as `survived`, in the on-disk journal that protects a node from crash loops. It means that the
    /// config generation served for the minimum healthy time (`rollout.min_healthy`) without crashing the node.
    Survived,
    /// The activation ended without a verdict: the node shut down cleanly, or the generation waits for traffic.
    Stopped,
    /// A crash journal record with the number of times that a config generation had crashed the node when the journal
    /// was last compacted. It is written as `crashed n`. The journal is kept on disk for crash-loop protection.
    Crashed(u32),
    /// A crash journal record which states that the host rebooted while a config generation was being activated. Crash
    /// loop protection does not count the reboot as a crash caused by that generation. The record is written as
    /// `spared`.
    Rebooted,
}

impl CrashJournal {
    /// Reads the crash journal, the file in which the node's previous process recorded the config generations that it
    /// activated. If that process died before a generation had run long enough to count as stable, a crash is counted
    /// against that generation. If the disk is not writable, the current process keeps its own records only in memory.
    pub fn open(directory: &Path) -> Self {
        let boot = fs::read_to_string(BOOT_ID_PATH).unwrap_or_default();
        let directory = directory.to_owned();
        with_deadline(OPEN_TIMEOUT, move || Self::open_with_boot_id(boot.trim(), &directory)).unwrap_or_else(
            || {
                tracing::warn!("the disk hangs; continuing without the crash journal");
                Self::default()
            },
        )
    }

    /// Opens the crash journal, the file that records which config generations this node activated without crashing.
    /// `boot` is the kernel's current boot id, or empty if it is unknown.
    fn open_with_boot_id(boot: &str, directory: &Path) -> Self {
        let path = directory.join(FILE_NAME);
        let text = fs::read_to_string(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "failed to read the crash journal");
            }
            String::new()
        });
        let previous_boot = text.lines().find_map(|line| line.strip_prefix(BOOT_PREFIX)).unwrap_or_default();
        let boot_id_changed = !boot.is_empty() && !previous_boot.is_empty() && boot != previous_boot;
        let activations = attribute_crashes(replay(&text), boot_id_changed);
        let writer = match rewrite(&path, boot, &activations) {
            Ok(file) => Some(JournalWriter { file, syncing: JoinSet::new() }),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "failed to write the crash journal; continuing without it");
                None
            }
        };
        let crashed = activations
            .iter()
            .filter(|(_, activation)| activation.crashes > 0)
            .map(|(key, _)| key.clone())
            .collect();
        Self { writer, activations, crashed }
    }

    /// Records in the on-disk crash journal that these config generations are being activated, so that a crash from now
    /// on is detected at the next start. Skips generations that have already run on this node without a crash.
    pub(crate) fn record_activating<'a>(
        &mut self,
        keys: impl IntoIterator<Item = &'a GenerationKey>,
    ) -> io::Result<()> {
        let mut lines = String::new();
        for key in keys {
            let activation = self.activations.entry(key.clone()).or_default();
            if activation.state == ActivationState::Untried {
                activation.state = ActivationState::Activating;
                format_record(&mut lines, key, JournalRecord::Activating);
            }
        }
        self.write(&lines)
    }

    /// Ends the activation of generations that have not crashed the node. One that `is_idle` has only been prepared, and
    /// is activated again when it gets traffic.
    pub(crate) fn record_survived<'a>(
        &mut self,
        keys: impl IntoIterator<Item = &'a GenerationKey>,
        is_idle: impl Fn(&GenerationKey) -> bool,
    ) -> io::Result<()> {
        let mut lines = String::new();
        for key in keys {
            match self
                .activations
                .get_mut(key)
                .filter(|activation| activation.state == ActivationState::Activating)
            {
                Some(activation) if is_idle(key) => {
                    activation.state = ActivationState::Untried;
                    format_record(&mut lines, key, JournalRecord::Stopped);
                }
                Some(activation) => {
                    *activation = Activation { state: ActivationState::Survived, ..Activation::default() };
                    format_record(&mut lines, key, JournalRecord::Survived);
                }
                None => {}
            }
        }
        self.write(&lines)
    }

    pub(crate) fn is_activating(&self, key: &GenerationKey) -> bool {
        self.activations.get(key).is_some_and(|activation| activation.state == ActivationState::Activating)
    }

    pub(crate) fn any_activating(&self) -> bool {
        self.activations.values().any(|activation| activation.state == ActivationState::Activating)
    }

    /// Follows this node's `step` in the rollout of a generation that has crashed it. Returns whether that rollout has
    /// failed here and was then resumed, which allows one more attempt.
    pub(crate) fn is_resumed(&mut self, key: &GenerationKey, step: Option<&Step>) -> bool {
        let Some((activation, step)) = self.activations.get_mut(key).zip(step) else { return false };
        let is_failed = matches!(step, Step::Failed { .. });
        activation.has_failed_rollout |= is_failed;
        activation.has_failed_rollout && !is_failed
    }

    /// Returns the config generations that crashed the node and have not been retried since, each with its crash count.
    pub(crate) fn crashed_generations(&self) -> impl Iterator<Item = (&GenerationKey, u32)> {
        let has_crashed =
            |activation: &Activation| activation.crashes > 0 && activation.state == ActivationState::Untried;
        let crashed = self.crashed.iter().filter_map(|key| self.activations.get_key_value(key));
        crashed
            .filter(move |(_, activation)| has_crashed(activation))
            .map(|(key, activation)| (key, activation.crashes))
    }

    /// Removes the crash journal's records for those config generations of `apps` that are no longer assigned to this
    /// node. The journal tracks which generations the node has activated, in order to detect crash loops.
    pub(crate) fn retain_assigned(
        &mut self,
        apps: &BTreeSet<AppName>,
        is_assigned: impl Fn(&GenerationKey) -> bool,
    ) {
        super::state::retain_for_apps(&mut self.activations, apps, |key, _| is_assigned(key));
    }

    fn write(&mut self, lines: &str) -> io::Result<()> {
        let Some(writer) = self.writer.as_mut().filter(|_| !lines.is_empty()) else { return Ok(()) };
        in_place(|| writer.file.write_all(lines.as_bytes()))?;
        while writer.syncing.try_join_next().is_some() {}
        let file = writer.file.try_clone()?;
        writer.syncing.spawn_blocking(move || {
            if let Err(error) = file.sync_data() {
                tracing::warn!(%error, "failed to sync the crash journal to disk");
            }
        });
        Ok(())
    }
}

/// On a clean shutdown, writes a stop record to the on-disk crash journal for each config generation that is still
/// being activated. Otherwise, crash-loop protection would treat the shutdown as a crash caused by that generation.
impl Drop for CrashJournal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        let mut lines = String::new();
        for (key, activation) in &self.activations {
            if activation.state == ActivationState::Activating {
                format_record(&mut lines, key, JournalRecord::Stopped);
            }
        }
        if let Some(writer) = &mut self.writer
            && let Err(error) = writer.file.write_all(lines.as_bytes())
        {
            tracing::warn!(%error, "failed to record the shutdown in the crash journal; it will count as a crash");
        }
    }
}

/// Returns how long a generation must serve before a crash no longer counts against it. Once its rollout has completed,
/// the node has no other to serve, so only a crash loop is worth holding it back.
pub(crate) fn activation_period(min_healthy: Duration, rollout: Option<RolloutState>) -> Duration {
    if has_completed(rollout) { min_healthy.min(START_PERIOD) } else { min_healthy }
}

fn has_completed(rollout: Option<RolloutState>) -> bool {
    rollout.is_none_or(|state| state == RolloutState::Completed)
}

/// Decides whether the node may retry loading a config generation that previously crashed it. Returns `None` if it may,
/// and otherwise the reason why not. Performs no I/O.
///
/// `rollout` is the state of that generation's rollout, or `None` if the rollout's record has been pruned. `uptime` is
/// how long this process has been running.
pub(crate) fn rejection_reason(
    crashes: u32,
    rollout: Option<RolloutState>,
    uptime: Duration,
) -> Option<String> {
    let times = if crashes == 1 { "once".to_owned() } else { format!("{crashes} times") };
    if !has_completed(rollout) {
        return Some(format!("crash: the node went down {times} while activating this generation"));
    }
    let backoff = match crashes {
        0 | 1 => Duration::ZERO,
        more => BACKOFF_MIN.saturating_mul(1 << (more - 2).min(16)).min(BACKOFF_MAX),
    };
    let remaining = backoff.saturating_sub(uptime);
    (!remaining.is_zero()).then(|| {
        format!(
            "crash: the node went down {times} while activating this generation; retrying in {} s",
            remaining.as_secs()
        )
    })
}

fn replay(text: &str) -> BTreeMap<GenerationKey, Activation> {
    let mut activations: BTreeMap<GenerationKey, Activation> = BTreeMap::new();
    // A line without a newline is a torn write from when the process died.
    for (key, record) in
        text.split_inclusive('\n').filter(|line| line.ends_with('\n')).filter_map(parse_record)
    {
        let activation = activations.entry(key).or_default();
        match record {
            JournalRecord::Activating => activation.state = ActivationState::Activating,
            JournalRecord::Survived => {
                *activation = Activation { state: ActivationState::Survived, ..Activation::default() }
            }
            JournalRecord::Stopped => activation.state = ActivationState::Untried,
            JournalRecord::Crashed(times) => {
                *activation = Activation { crashes: times, ..Activation::default() }
            }
            JournalRecord::Rebooted => activation.host_rebooted = true,
        }
    }
    activations
}

fn attribute_crashes(
    mut activations: BTreeMap<GenerationKey, Activation>,
    boot_id_changed: bool,
) -> BTreeMap<GenerationKey, Activation> {
    for ((app, generation), activation) in &mut activations {
        if activation.state != ActivationState::Activating {
            continue;
        }
        let host_rebooted = boot_id_changed && !activation.host_rebooted;
        let crashes = activation.crashes + u32::from(!host_rebooted);
        *activation = Activation { crashes, host_rebooted, ..Activation::default() };
        if host_rebooted {
            tracing::info!(%app, %generation, "host rebooted while the generation was activating; retrying it");
        }
    }
    activations
}

/// Compacts the crash journal by rewriting it with only the records that are still needed, so that the file does not
/// grow without bound.
fn rewrite(
    path: &PathBuf,
    boot: &str,
    activations: &BTreeMap<GenerationKey, Activation>,
) -> io::Result<File> {
    let mut lines = if boot.is_empty() { String::new() } else { format!("{BOOT_PREFIX}{boot}\n") };
    for (key, activation) in activations {
        match (activation.state, activation.crashes) {
            (ActivationState::Survived, _) => format_record(&mut lines, key, JournalRecord::Survived),
            (ActivationState::Untried, 0) => {}
            (ActivationState::Untried | ActivationState::Activating, crashes) => {
                format_record(&mut lines, key, JournalRecord::Crashed(crashes))
            }
        }
        if activation.host_rebooted {
            format_record(&mut lines, key, JournalRecord::Rebooted);
        }
    }
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(lines.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    if let Some(directory) = path.parent() {
        File::open(directory)?.sync_all()?;
    }
    OpenOptions::new().append(true).open(path)
}

fn format_record(lines: &mut String, (app, generation): &GenerationKey, record: JournalRecord) {
    let (keyword, times) = match record {
        JournalRecord::Activating => ("activating", String::new()),
        JournalRecord::Survived => ("survived", String::new()),
        JournalRecord::Stopped => ("stopped", String::new()),
        JournalRecord::Crashed(times) => ("crashed", format!(" {times}")),
        JournalRecord::Rebooted => ("spared", String::new()),
    };
    writeln!(lines, "{keyword} {app} {generation}{times}").expect("writing to a String cannot fail");
}

fn parse_record(line: &str) -> Option<(GenerationKey, JournalRecord)> {
    let mut words = line.split_whitespace();
    let (keyword, app, generation) = (words.next()?, words.next()?, words.next()?);
    let key = (AppName::parse(app).ok()?, GenerationId(generation.parse().ok()?));
    let record = match keyword {
        "activating" => JournalRecord::Activating,
        "survived" => JournalRecord::Survived,
        "stopped" => JournalRecord::Stopped,
        "crashed" => JournalRecord::Crashed(words.next()?.parse().ok()?),
        "spared" => JournalRecord::Rebooted,
        _ => return None,
    };
    Some((key, record))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(generation: u64) -> GenerationKey {
        (AppName::parse("web").unwrap(), GenerationId(generation))
    }

    fn crash_counts(crash_journal: &CrashJournal) -> Vec<(u64, u32)> {
        crash_journal.crashed_generations().map(|(key, crashes)| (key.1.0, crashes)).collect()
    }

    /// Simulates a process crash by discarding the crash journal without writing the `stopped` records of a clean
    /// shutdown.
    fn crash(crash_journal: CrashJournal) {
        std::mem::forget(crash_journal);
    }

    #[tokio::test]
    async fn a_crash_counts_against_activating_generations_but_not_against_survived_ones() {
        let directory = tempfile::tempdir().unwrap();
        let open = || CrashJournal::open(directory.path());
        let mut crash_journal = open();
        crash_journal.record_activating([&key(6), &key(7)]).unwrap();
        crash_journal.record_survived([&key(6)], |_| false).unwrap();
        assert!(crash_journal.is_activating(&key(7)) && !crash_journal.is_activating(&key(6)));
        crash(crash_journal);

        let mut crash_journal = open();
        assert_eq!(crash_counts(&crash_journal), [(7, 1)]);
        crash_journal.record_activating([&key(6), &key(7)]).unwrap();
        assert!(!crash_journal.is_activating(&key(6)), "a survived generation is not activating again");
        crash(crash_journal);
        assert_eq!(crash_counts(&open()), [(7, 2)], "reopening the journal does not add a crash");

        let mut crash_journal = open();
        crash_journal.record_activating([&key(7)]).unwrap();
        crash_journal.record_survived([&key(7)], |_| false).unwrap();
        crash(crash_journal);
        assert_eq!(crash_counts(&open()), []);
    }

    #[tokio::test]
    async fn each_resume_of_a_failed_rollout_allows_one_more_attempt() {
        let directory = tempfile::tempdir().unwrap();
        let mut crash_journal = CrashJournal::open(directory.path());
        for crashes in 1..3 {
            crash_journal.record_activating([&key(7)]).unwrap();
            crash(crash_journal);
            crash_journal = CrashJournal::open(directory.path());
            assert_eq!(crash_counts(&crash_journal), [(7, crashes)]);
            let steps = [Step::Ready, Step::Failed { reason: String::new() }, Step::Ready];
            assert_eq!(
                steps.map(|step| crash_journal.is_resumed(&key(7), Some(&step))),
                [false, false, true]
            );
        }
    }

    #[tokio::test]
    async fn a_generation_that_waits_for_traffic_is_blamed_only_once_it_gets_some() {
        let directory = tempfile::tempdir().unwrap();
        let mut crash_journal = CrashJournal::open(directory.path());
        crash_journal.record_activating([&key(6), &key(7)]).unwrap();
        crash_journal.record_survived([&key(6), &key(7)], |_| true).unwrap();
        crash_journal.record_activating([&key(7)]).unwrap();
        crash(crash_journal);
        assert_eq!(crash_counts(&CrashJournal::open(directory.path())), [(7, 1)]);
    }

    #[tokio::test]
    async fn a_clean_shutdown_and_a_torn_line_do_not_count_as_crashes() {
        let directory = tempfile::tempdir().unwrap();
        let mut crash_journal = CrashJournal::open(directory.path());
        crash_journal.record_activating([&key(7)]).unwrap();
        drop(crash_journal);
        let crash_journal = CrashJournal::open(directory.path());
        assert_eq!(crash_counts(&crash_journal), []);
        drop(crash_journal);
        let path = directory.path().join(FILE_NAME);
        fs::write(&path, "activating web 8\nsurvived web 8\nnonsense\nactivating we").unwrap();
        let crash_journal = CrashJournal::open(directory.path());
        assert_eq!(crash_counts(&crash_journal), []);
        let text = fs::read_to_string(path).unwrap();
        assert_eq!(
            text.lines().filter(|line| !line.starts_with(BOOT_PREFIX)).collect::<Vec<_>>(),
            ["survived web 8"]
        );
    }

    #[tokio::test]
    async fn a_host_reboot_counts_as_a_crash_only_the_second_time_in_a_row() {
        /// Checks the crash counts after a series of process starts, each of which crashes while activating a config
        /// generation. `boots` has the kernel boot id of each start; a changed id means that the host has rebooted.
        /// `crashes` lists the generations and crash counts expected at the last start.
        fn check(boots: &[&str], crashes: &[(u64, u32)]) {
            let directory = tempfile::tempdir().unwrap();
            let mut crashed = Vec::new();
            for boot in boots {
                let mut crash_journal = CrashJournal::open_with_boot_id(boot, directory.path());
                crashed = crash_counts(&crash_journal);
                crash_journal.record_activating([&key(7)]).unwrap();
                crash(crash_journal);
            }
            assert_eq!(crashed, crashes, "{boots:?}");
        }
        check(&["a", "a"], &[(7, 1)]);
        check(&["a", "b"], &[]);
        check(&["a", "b", "b"], &[(7, 1)]);
        check(&["a", "b", "c"], &[(7, 1)]);
        // Without a boot id, the crash counts against the generation.
        check(&["", ""], &[(7, 1)]);
        check(&["", "a"], &[(7, 1)]);
        check(&["a", ""], &[(7, 1)]);
    }

    #[test]
    fn a_long_bake_ends_with_its_rollout() {
        let s = Duration::from_secs;
        for (min_healthy, rollout, expected) in [
            (300, RolloutState::Progressing, 300),
            (300, RolloutState::Completed, 10),
            (1, RolloutState::Completed, 1),
        ] {
            assert_eq!(activation_period(s(min_healthy), Some(rollout)), s(expected), "{rollout:?}");
        }
    }

    #[test]
    fn a_crashed_generation_is_retried_with_backoff_only_after_its_rollout_completed() {
        let s = Duration::from_secs;
        for (crashes, rollout, uptime, is_rejected) in [
            (1, Some(RolloutState::Progressing), s(9_999), true),
            (1, Some(RolloutState::RollingBack), s(0), true),
            (1, Some(RolloutState::Superseded), s(0), true),
            (1, Some(RolloutState::Completed), s(0), false),
            (1, None, s(0), false),
            (2, Some(RolloutState::Completed), s(9), true),
            (2, Some(RolloutState::Completed), s(10), false),
            (3, None, s(19), true),
            (99, None, s(299), true),
            (99, None, s(300), false),
        ] {
            assert_eq!(
                rejection_reason(crashes, rollout, uptime).is_some(),
                is_rejected,
                "{crashes} {rollout:?} {uptime:?}"
            );
        }
    }
}
