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

use super::Key;

const FILE: &str = "trials";
/// File with the boot id, which is random and new whenever the kernel starts (random(4)).
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Beginning of the journal's line with the boot id. Older versions skip such a line.
const BOOT: &str = "boot ";
/// How long a generation waits for its next trial after the second crash; doubles with each further one.
const PAUSE: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Trial {
    state: State,
    /// Number of times that the node went down during trials of the generation.
    crashes: u32,
    /// Whether the machine went down during the generation's last trial, which was not held against it.
    spared: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Untried,
    OnTrial,
    Survived,
}

#[derive(Debug, Default)]
pub(crate) struct Trials {
    /// The file with all steps; `None` if nothing is kept, as in tests of other things.
    journal: Option<Journal>,
    known: BTreeMap<Key, Trial>,
    /// The generations that had crashes when the journal was read. No other can become a suspect in this process.
    blamed: Vec<Key>,
}

#[derive(Debug)]
struct Journal {
    file: File,
    /// Task that syncs the file, so that nobody who waits for traffic waits for the disk.
    syncing: JoinSet<()>,
}

/// What a line of the journal says about a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// `activating`: the trial began.
    Begin,
    /// `survived`: the generation passed its trial.
    Survive,
    /// `stopped`: the node ended in good order during the trial.
    Stop,
    /// `crashed n`: the number of crashes, as counted when the file was written anew.
    Crashed(u32),
    /// `spared`: the machine went down during the trial.
    Spare,
}

impl Trials {
    /// Reads the journal that the previous process left, and blames the generations that were on trial when it ended.
    /// On a disk that takes nothing the trials of this process are not written down.
    pub(crate) fn open(directory: &Path) -> Self {
        let boot = fs::read_to_string(BOOT_ID).unwrap_or_default();
        Self::open_after(boot.trim(), directory)
    }

    /// Reads the journal under the boot id `boot`, which is empty if it is unknown.
    fn open_after(boot: &str, directory: &Path) -> Self {
        let path = directory.join(FILE);
        let text = fs::read_to_string(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "earlier trials cannot be read");
            }
            String::new()
        });
        let before = text.lines().find_map(|line| line.strip_prefix(BOOT)).unwrap_or_default();
        let machine_went_down = !boot.is_empty() && !before.is_empty() && boot != before;
        let known = blame(replay(&text), machine_went_down);
        let journal = match rewrite(&path, boot, &known) {
            Ok(file) => Some(Journal { file, syncing: JoinSet::new() }),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "trials are not written down");
                None
            }
        };
        let blamed =
            known.iter().filter(|(_, trial)| trial.crashes > 0).map(|(key, _)| key.clone()).collect();
        Self { journal, known, blamed }
    }

    /// Puts generations on trial that have not been survived here. When this returns, a crash of the process would be
    /// noticed.
    pub(crate) fn begin<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>) -> io::Result<()> {
        let mut lines = String::new();
        for key in keys {
            let trial = self.known.entry(key.clone()).or_default();
            if trial.state == State::Untried {
                trial.state = State::OnTrial;
                line(&mut lines, key, Step::Begin);
            }
        }
        self.write(&lines)
    }

    pub(crate) fn survived<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>) -> io::Result<()> {
        let mut lines = String::new();
        for key in keys {
            if let Some(trial) = self.known.get_mut(key).filter(|trial| trial.state == State::OnTrial) {
                *trial = Trial { state: State::Survived, ..Trial::default() };
                line(&mut lines, key, Step::Survive);
            }
        }
        self.write(&lines)
    }

    pub(crate) fn is_on_trial(&self, key: &Key) -> bool {
        self.known.get(key).is_some_and(|trial| trial.state == State::OnTrial)
    }

    pub(crate) fn any_on_trial(&self) -> bool {
        self.known.values().any(|trial| trial.state == State::OnTrial)
    }

    /// Generations that took the node down and have not been survived since.
    pub(crate) fn suspects(&self) -> impl Iterator<Item = (&Key, u32)> {
        let suspect = |trial: &Trial| trial.crashes > 0 && trial.state == State::Untried;
        let blamed = self.blamed.iter().filter_map(|key| self.known.get_key_value(key));
        blamed.filter(move |(_, trial)| suspect(trial)).map(|(key, trial)| (key, trial.crashes))
    }

    /// Forgets the generations of these apps that nobody asks for any more.
    pub(crate) fn keep(&mut self, apps: &BTreeSet<AppName>, is_asked_for: impl Fn(&Key) -> bool) {
        super::records::keep(&mut self.known, apps, |key, _| is_asked_for(key));
    }

    fn write(&mut self, lines: &str) -> io::Result<()> {
        let Some(journal) = self.journal.as_mut().filter(|_| !lines.is_empty()) else { return Ok(()) };
        journal.file.write_all(lines.as_bytes())?;
        while journal.syncing.try_join_next().is_some() {}
        let file = journal.file.try_clone()?;
        journal.syncing.spawn_blocking(move || {
            if let Err(error) = file.sync_data() {
                tracing::warn!(%error, "the journal of trials is not on disk");
            }
        });
        Ok(())
    }
}

/// Records the end of all trials: the node stops in good order, or at least its agent was told to.
impl Drop for Trials {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        let mut lines = String::new();
        for (key, trial) in &self.known {
            if trial.state == State::OnTrial {
                line(&mut lines, key, Step::Stop);
            }
        }
        if let Some(journal) = &mut self.journal
            && let Err(error) = journal.file.write_all(lines.as_bytes())
        {
            tracing::warn!(%error, "the next start will blame what was on trial");
        }
    }
}

/// Why a generation may not be tried now; `None` if it may. `rollout` is the state of the rollout to it, `None` when
/// that is long forgotten; `up` is how long this process has run. PURE.
pub(crate) fn refusal(crashes: u32, rollout: Option<RolloutState>, up: Duration) -> Option<String> {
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
    let pause = match crashes {
        0 | 1 => Duration::ZERO,
        more => PAUSE.saturating_mul(1 << (more - 2).min(16)).min(PAUSE_MAX),
    };
    let left = pause.saturating_sub(up);
    (!left.is_zero()).then(|| {
        format!(
            "crash: the node went down {times} while it took this generation; tried again in {} s",
            left.as_secs()
        )
    })
}

fn replay(text: &str) -> BTreeMap<Key, Trial> {
    let mut known: BTreeMap<Key, Trial> = BTreeMap::new();
    // A line without its end was being written when the process ended.
    for (key, step) in text.split_inclusive('\n').filter(|line| line.ends_with('\n')).filter_map(parse) {
        let trial = known.entry(key).or_default();
        match step {
            Step::Begin => trial.state = State::OnTrial,
            Step::Survive => *trial = Trial { state: State::Survived, ..Trial::default() },
            Step::Stop => trial.state = State::Untried,
            Step::Crashed(times) => *trial = Trial { crashes: times, ..Trial::default() },
            Step::Spare => trial.spared = true,
        }
    }
    known
}

fn blame(mut known: BTreeMap<Key, Trial>, machine_went_down: bool) -> BTreeMap<Key, Trial> {
    for ((app, generation), trial) in &mut known {
        if trial.state != State::OnTrial {
            continue;
        }
        let spared = machine_went_down && !trial.spared;
        let crashes = trial.crashes + u32::from(!spared);
        *trial = Trial { state: State::Untried, crashes, spared };
        if spared {
            tracing::info!(%app, %generation, "the machine went down while this was new: it is tried again");
        }
    }
    known
}

/// Writes only the entries that still count, so that the file does not grow for ever.
fn rewrite(path: &PathBuf, boot: &str, known: &BTreeMap<Key, Trial>) -> io::Result<File> {
    let mut lines = if boot.is_empty() { String::new() } else { format!("{BOOT}{boot}\n") };
    for (key, trial) in known {
        match (trial.state, trial.crashes) {
            (State::Survived, _) => line(&mut lines, key, Step::Survive),
            (State::Untried, 0) => {}
            (State::Untried | State::OnTrial, crashes) => line(&mut lines, key, Step::Crashed(crashes)),
        }
        if trial.spared {
            line(&mut lines, key, Step::Spare);
        }
    }
    let fresh = path.with_extension("new");
    let mut file = File::create(&fresh)?;
    file.write_all(lines.as_bytes())?;
    file.sync_all()?;
    fs::rename(&fresh, path)?;
    if let Some(directory) = path.parent() {
        File::open(directory)?.sync_all()?;
    }
    OpenOptions::new().append(true).open(path)
}

fn line(lines: &mut String, (app, generation): &Key, step: Step) {
    let (word, times) = match step {
        Step::Begin => ("activating", String::new()),
        Step::Survive => ("survived", String::new()),
        Step::Stop => ("stopped", String::new()),
        Step::Crashed(times) => ("crashed", format!(" {times}")),
        Step::Spare => ("spared", String::new()),
    };
    writeln!(lines, "{word} {app} {generation}{times}").expect("a String takes any text");
}

fn parse(line: &str) -> Option<(Key, Step)> {
    let mut words = line.split_whitespace();
    let (word, app, generation) = (words.next()?, words.next()?, words.next()?);
    let key = (AppName::parse(app).ok()?, GenerationId(generation.parse().ok()?));
    let step = match word {
        "activating" => Step::Begin,
        "survived" => Step::Survive,
        "stopped" => Step::Stop,
        "crashed" => Step::Crashed(words.next()?.parse().ok()?),
        "spared" => Step::Spare,
        _ => return None,
    };
    Some((key, step))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(generation: u64) -> Key {
        (AppName::parse("web").unwrap(), GenerationId(generation))
    }

    fn suspects(trials: &Trials) -> Vec<(u64, u32)> {
        trials.suspects().map(|(key, crashes)| (key.1.0, crashes)).collect()
    }

    /// Ends the trials as a crash of the process does, without a word.
    fn crash(trials: Trials) {
        std::mem::forget(trials);
    }

    #[tokio::test]
    async fn what_was_on_trial_when_the_process_went_down_is_blamed_and_what_was_survived_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Trials::open(directory.path());
        let mut trials = open();
        trials.begin([&key(6), &key(7)]).unwrap();
        trials.survived([&key(6)]).unwrap();
        assert!(trials.is_on_trial(&key(7)) && !trials.is_on_trial(&key(6)));
        crash(trials);

        let mut trials = open();
        assert_eq!(suspects(&trials), [(7, 1)]);
        trials.begin([&key(6), &key(7)]).unwrap();
        assert!(!trials.is_on_trial(&key(6)), "survived once is enough");
        crash(trials);
        assert_eq!(suspects(&open()), [(7, 2)], "looking again does not count");

        let mut trials = open();
        trials.begin([&key(7)]).unwrap();
        trials.survived([&key(7)]).unwrap();
        crash(trials);
        assert_eq!(suspects(&open()), []);
    }

    #[tokio::test]
    async fn an_orderly_stop_and_a_torn_line_blame_nobody() {
        let directory = tempfile::tempdir().unwrap();
        let mut trials = Trials::open(directory.path());
        trials.begin([&key(7)]).unwrap();
        drop(trials);
        let trials = Trials::open(directory.path());
        assert_eq!(suspects(&trials), []);
        drop(trials);
        let path = directory.path().join(FILE);
        fs::write(&path, "activating web 8\nsurvived web 8\nnonsense\nactivating we").unwrap();
        let trials = Trials::open(directory.path());
        assert_eq!(suspects(&trials), []);
        let text = fs::read_to_string(path).unwrap();
        assert_eq!(
            text.lines().filter(|line| !line.starts_with(BOOT)).collect::<Vec<_>>(),
            ["survived web 8"]
        );
    }

    #[tokio::test]
    async fn a_machine_that_went_down_is_held_against_nobody_but_not_twice_in_a_row() {
        /// Runs a trial that does not end under each boot id in turn. `crashes` lists the generations that are blamed
        /// at the last one.
        fn check(boots: &[&str], crashes: &[(u64, u32)]) {
            let directory = tempfile::tempdir().unwrap();
            let mut blamed = Vec::new();
            for boot in boots {
                let mut trials = Trials::open_after(boot, directory.path());
                blamed = suspects(&trials);
                trials.begin([&key(7)]).unwrap();
                crash(trials);
            }
            assert_eq!(blamed, crashes, "{boots:?}");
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
    fn a_suspect_is_tried_again_only_when_others_survived_it_and_less_and_less_often() {
        let s = Duration::from_secs;
        for (crashes, rollout, up, refused) in [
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
            assert_eq!(refusal(crashes, rollout, up).is_some(), refused, "{crashes} {rollout:?} {up:?}");
        }
    }
}
