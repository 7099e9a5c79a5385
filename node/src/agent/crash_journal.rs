//! Remembers which generations this node has tried, and which it has survived.
//!
//! A generation that crashes a node, or makes its traffic threads stand still, must not do it twice. So before a
//! generation is prepared for the first time the node writes down that it is on trial, and after its bake that it
//! survived. A process that starts and finds the first without the second was taken down meanwhile, and puts the
//! blame there: it goes on with the generation before and rejects the blamed one, which turns the rollout back. A
//! trial that ends with an orderly stop of the node proves nothing.
//!
//! A machine that goes down takes the process with it, and no generation is to blame. So the journal has the boot id
//! of the kernel, and under another boot id a generation that was on trial is tried again, but only once. A
//! generation may bring the machine down as well, and in a container the boot id is that of the host: a generation
//! that crashes, and is started on another host each time, would never be blamed. A container that is started again
//! on the same host is a process like any other.
//!
//! A generation whose rollout completed was survived by the others, so it is tried again here: once at
//! once, later after a pause that grows.
//!
//! The journal is a text file beside the store, a line per step, appended. Writing it survives the
//! process at once; it is made to survive the machine in the background, because nothing waits for that.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_raft_store::{GenerationId, RolloutState};
use flotilla_spec::AppName;
use tokio::task::JoinSet;

use super::GenerationKey;

const FILE_NAME: &str = "trials";
/// File with the boot id, which is random and new whenever the kernel starts (random(4)).
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// Beginning of the journal's line with the boot id. Older versions skip such a line.
const BOOT_PREFIX: &str = "boot ";
/// How long a generation waits for its next trial after the second crash; doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Activation {
    state: ActivationState,
    /// Number of times that the node went down during trials of the generation.
    crashes: u32,
    /// Whether the machine went down during the generation's last trial, which was not held against it.
    host_rebooted: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ActivationState {
    #[default]
    Untried,
    Activating,
    Survived,
}

#[derive(Debug, Default)]
pub(crate) struct CrashJournal {
    /// The file with all steps; `None` if nothing is kept, as in tests of other things.
    writer: Option<JournalWriter>,
    activations: BTreeMap<GenerationKey, Activation>,
    /// The generations that had crashes when the journal was read. No other can become a suspect in this process.
    crashed: Vec<GenerationKey>,
}

#[derive(Debug)]
struct JournalWriter {
    file: File,
    /// Task that syncs the file, so that nobody who waits for traffic waits for the disk.
    syncing: JoinSet<()>,
}

/// What a line of the journal says about a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JournalRecord {
    /// `activating`: the trial began.
    Activating,
    /// `survived`: the generation passed its trial.
    Survived,
    /// `stopped`: the node ended in good order during the trial.
    Stopped,
    /// `crashed n`: the number of crashes, as counted when the file was written anew.
    Crashed(u32),
    /// `spared`: the machine went down during the trial.
    Rebooted,
}

impl CrashJournal {
    /// Reads the journal that the previous process left, and blames the generations that were on trial when it ended.
    /// On a disk that takes nothing the trials of this process are not written down.
    pub(crate) fn open(directory: &Path) -> Self {
        let boot = fs::read_to_string(BOOT_ID_PATH).unwrap_or_default();
        Self::open_with_boot_id(boot.trim(), directory)
    }

    /// Reads the journal under the boot id `boot`, which is empty if it is unknown.
    fn open_with_boot_id(boot: &str, directory: &Path) -> Self {
        let path = directory.join(FILE_NAME);
        let text = fs::read_to_string(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "earlier trials cannot be read");
            }
            String::new()
        });
        let previous_boot = text.lines().find_map(|line| line.strip_prefix(BOOT_PREFIX)).unwrap_or_default();
        let boot_id_changed = !boot.is_empty() && !previous_boot.is_empty() && boot != previous_boot;
        let activations = attribute_crashes(replay(&text), boot_id_changed);
        let writer = match rewrite(&path, boot, &activations) {
            Ok(file) => Some(JournalWriter { file, syncing: JoinSet::new() }),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "trials are not written down");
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

    /// Puts generations on trial that have not been survived here. When this returns, a crash of the process would be
    /// noticed.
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

    pub(crate) fn record_survived<'a>(
        &mut self,
        keys: impl IntoIterator<Item = &'a GenerationKey>,
    ) -> io::Result<()> {
        let mut lines = String::new();
        for key in keys {
            if let Some(activation) = self
                .activations
                .get_mut(key)
                .filter(|activation| activation.state == ActivationState::Activating)
            {
                *activation = Activation { state: ActivationState::Survived, ..Activation::default() };
                format_record(&mut lines, key, JournalRecord::Survived);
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

    /// Generations that took the node down and have not been survived since.
    pub(crate) fn crashed_generations(&self) -> impl Iterator<Item = (&GenerationKey, u32)> {
        let has_crashed =
            |activation: &Activation| activation.crashes > 0 && activation.state == ActivationState::Untried;
        let crashed = self.crashed.iter().filter_map(|key| self.activations.get_key_value(key));
        crashed
            .filter(move |(_, activation)| has_crashed(activation))
            .map(|(key, activation)| (key, activation.crashes))
    }

    /// Forgets the generations of these apps that nobody asks for any more.
    pub(crate) fn retain_assigned(
        &mut self,
        apps: &BTreeSet<AppName>,
        is_assigned: impl Fn(&GenerationKey) -> bool,
    ) {
        super::state::retain_for_apps(&mut self.activations, apps, |key, _| is_assigned(key));
    }

    fn write(&mut self, lines: &str) -> io::Result<()> {
        let Some(writer) = self.writer.as_mut().filter(|_| !lines.is_empty()) else { return Ok(()) };
        writer.file.write_all(lines.as_bytes())?;
        while writer.syncing.try_join_next().is_some() {}
        let file = writer.file.try_clone()?;
        writer.syncing.spawn_blocking(move || {
            if let Err(error) = file.sync_data() {
                tracing::warn!(%error, "the journal of trials is not on disk");
            }
        });
        Ok(())
    }
}

/// Records the end of all trials: the node stops in good order, or at least its agent was told to.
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
            tracing::warn!(%error, "the next start will blame what was on trial");
        }
    }
}

/// Why a generation may not be tried now; `None` if it may. `rollout` is the state of the rollout to it, `None` when
/// that is long forgotten; `up` is how long this process has run. PURE.
pub(crate) fn rejection_reason(
    crashes: u32,
    rollout: Option<RolloutState>,
    uptime: Duration,
) -> Option<String> {
    let survived_elsewhere = match rollout {
        Some(RolloutState::Completed) | None => true,
        Some(
            RolloutState::Progressing
            | RolloutState::Paused
            | RolloutState::RollingBack
            | RolloutState::RolledBack
            | RolloutState::Failed
            | RolloutState::Superseded,
        ) => false,
    };
    let times = if crashes == 1 { "once".to_owned() } else { format!("{crashes} times") };
    if !survived_elsewhere {
        return Some(format!("crash: the node went down {times} while it took this generation"));
    }
    let backoff = match crashes {
        0 | 1 => Duration::ZERO,
        more => BACKOFF_MIN.saturating_mul(1 << (more - 2).min(16)).min(BACKOFF_MAX),
    };
    let remaining = backoff.saturating_sub(uptime);
    (!remaining.is_zero()).then(|| {
        format!(
            "crash: the node went down {times} while it took this generation; tried again in {} s",
            remaining.as_secs()
        )
    })
}

fn replay(text: &str) -> BTreeMap<GenerationKey, Activation> {
    let mut activations: BTreeMap<GenerationKey, Activation> = BTreeMap::new();
    // A line without its end was being written when the process ended.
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
        *activation = Activation { state: ActivationState::Untried, crashes, host_rebooted };
        if host_rebooted {
            tracing::info!(%app, %generation, "the machine went down while this was new: it is tried again");
        }
    }
    activations
}

/// Writes only the entries that still count, so that the file does not grow for ever.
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
    writeln!(lines, "{keyword} {app} {generation}{times}").expect("a String takes any text");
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

    /// Ends the trials as a crash of the process does, without a word.
    fn crash(crash_journal: CrashJournal) {
        std::mem::forget(crash_journal);
    }

    #[tokio::test]
    async fn a_crash_counts_against_activating_generations_but_not_against_survived_ones() {
        let directory = tempfile::tempdir().unwrap();
        let open = || CrashJournal::open(directory.path());
        let mut crash_journal = open();
        crash_journal.record_activating([&key(6), &key(7)]).unwrap();
        crash_journal.record_survived([&key(6)]).unwrap();
        assert!(crash_journal.is_activating(&key(7)) && !crash_journal.is_activating(&key(6)));
        crash(crash_journal);

        let mut crash_journal = open();
        assert_eq!(crash_counts(&crash_journal), [(7, 1)]);
        crash_journal.record_activating([&key(6), &key(7)]).unwrap();
        assert!(!crash_journal.is_activating(&key(6)), "survived once is enough");
        crash(crash_journal);
        assert_eq!(crash_counts(&open()), [(7, 2)], "looking again does not count");

        let mut crash_journal = open();
        crash_journal.record_activating([&key(7)]).unwrap();
        crash_journal.record_survived([&key(7)]).unwrap();
        crash(crash_journal);
        assert_eq!(crash_counts(&open()), []);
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
        /// Runs a trial that does not end under each boot id in turn. `crashes` lists the generations that are blamed
        /// at the last one.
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
        // Without a boot id the generation is blamed.
        check(&["", ""], &[(7, 1)]);
        check(&["", "a"], &[(7, 1)]);
        check(&["a", ""], &[(7, 1)]);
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
