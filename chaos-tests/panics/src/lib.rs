//! Fails a test when one of its tasks, threads or child processes panics.
//!
//! The standard harness sees only panics of the test function itself, and tokio catches those of tasks. So each test
//! program begins with
//!
//! ```text
//! #[macro_use(test)]
//! extern crate flotilla_panics as tokio;
//! ```
//!
//! This crate is tokio with another `test` attribute. Every `#[test]` and `#[tokio::test]` of the program then runs under
//! a [`Guard`], and no test can forget it. A test that causes a panic on purpose declares it with [`allow`].
//!
//! Rust cannot tell which test has started a thread. A panic in another thread therefore fails all tests that are running
//! at that moment; the harness shows the original message in the output of the one that caused it.

use std::{
    env,
    io::Write as _,
    panic::{self, PanicHookInfo},
    path::{Path, PathBuf},
    sync::{LazyLock, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Instant, UNIX_EPOCH},
};

pub use flotilla_panics_macros::test;
#[doc(hidden)]
pub use tokio::test as tokio_test;
pub use tokio::*;

mod port;
mod skip;

pub use port::{free_addr, free_addr_at};
pub use skip::{skip, skipped_list};

/// The environment variable that names the file to which child processes append their panic messages.
const FILE_VARIABLE: &str = "FLOTILLA_PANIC_FILE";
/// The environment variable with the name of the test that has started a child process.
const TEST_VARIABLE: &str = "FLOTILLA_PANIC_TEST";
/// The environment variable that names a file to which each test appends its duration in seconds, and its name.
const TIMES_VARIABLE: &str = "FLOTILLA_TEST_TIMES";

static RUNNING: Mutex<RunningTests> = Mutex::new(RunningTests(Vec::new()));

/// The path of the file to which a test's child processes append a line for each panic. The first access to this static
/// also installs the panic hook.
static CHILD_PANICS: LazyLock<PathBuf> = LazyLock::new(|| {
    // Tests that run in PID namespaces all have the same process id.
    let nanos = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let path = env::temp_dir().join(format!("flotilla-panics-{}-{nanos}", std::process::id()));
    #[expect(unsafe_code, clippy::disallowed_methods, reason = "every child process must inherit it")]
    // SAFETY: all tests wait for this in `Guard::start`, so no C code reads the environment meanwhile.
    unsafe {
        env::set_var(FILE_VARIABLE, &path);
    }
    add_hook(|panic| {
        let (mut running, thread) = (running(), thread_name());
        // A panic of the test function itself fails the test anyway, unless the test catches it.
        if running.find(&thread).is_none() || task::try_id().is_some() {
            running.report(&thread, &describe(panic));
        }
    });
    path
});

/// A guard for one test. When dropped, it fails the test if another thread, task or child process has panicked.
pub struct Guard {
    name: String,
    started: Instant,
}

impl Guard {
    #[expect(clippy::disallowed_methods, reason = "tokio's clock may be paused")]
    pub fn start() -> Guard {
        // Earlier panics belong to the tests that are already running.
        collect_child_panics();
        let name = thread_name();
        running().0.push(Test { name: name.clone(), allowed: Vec::new(), panics: Vec::new() });
        Guard { name, started: Instant::now() }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(path) = env::var_os(TIMES_VARIABLE) {
            append(path.as_ref(), &format!("{:.1} {}\n", self.started.elapsed().as_secs_f64(), self.name));
        }
        collect_child_panics();
        let test = {
            let mut running = running();
            running.find(&self.name).map(|at| running.0.remove(at))
        };
        let panics = test.map(|test| test.panics).unwrap_or_default().join("\n");
        if panics.is_empty() {
            return;
        }
        #[expect(clippy::print_stderr, reason = "the harness shows it, because the test fails")]
        {
            eprintln!("unexpected panics during this test:\n{panics}");
        }
        if !thread::panicking() {
            // This skips the hook, which would blame the other running tests, and each of those the next ones.
            panic::resume_unwind(Box::new(panics));
        }
    }
}

/// Declares that the current test causes panics whose message or source location contains `text`.
pub fn allow(text: &'static str) {
    let found = {
        let mut running = running();
        running.find(&thread_name()).map(|at| running.0[at].allowed.push(text))
    };
    found.expect("`allow` is called on the thread of a test");
}

/// Fails the current test if the output of a child process has a panic message, as Rust prints it or as a node logs it.
pub fn check_output(output: &str) {
    for line in output.lines().filter(|line| line.contains("ERROR") && line.contains("thread panicked")) {
        running().report(&thread_name(), &format!("in a child process: {line}"));
    }
    let mut lines = output.lines();
    while let Some(first) = lines.find(|line| line.contains("thread '") && line.contains(" panicked at ")) {
        let message = format!("in a child process: {first} {}", lines.next().unwrap_or_default());
        running().report(&thread_name(), &message);
    }
}

/// Returns environment variables that attribute the panics of a child process to the current test alone.
pub fn child_environment() -> [(&'static str, String); 2] {
    [(FILE_VARIABLE, env::var(FILE_VARIABLE).unwrap_or_default()), (TEST_VARIABLE, thread_name())]
}

/// Reports the panics of this process to the test that started it, if any. Call this at the start of `main`.
pub fn report_to_parent() {
    let Some(path) = env::var_os(FILE_VARIABLE) else { return };
    let test = env::var(TEST_VARIABLE).unwrap_or_default();
    add_hook(move |panic| {
        let line = format!("{test}\tin process {}: {}\n", std::process::id(), describe(panic));
        append(path.as_ref(), &line);
    });
}

/// Ignores errors, because no result depends on these files alone.
fn append(path: &Path, text: &str) {
    let file = std::fs::File::options().create(true).append(true).open(path);
    let _unwritable = file.and_then(|mut file| file.write_all(text.as_bytes()));
}

struct Test {
    /// The name of the test's thread, which the test harness sets to the test name.
    name: String,
    allowed: Vec<&'static str>,
    panics: Vec<String>,
}

/// The tests that are currently running in this process, to which panics are attributed.
struct RunningTests(Vec<Test>);

impl RunningTests {
    fn find(&self, name: &str) -> Option<usize> {
        self.0.iter().position(|test| test.name == name)
    }

    /// Records a panic for the running test called `name`. If there is no such test, the panic is recorded for all
    /// running tests.
    fn report(&mut self, name: &str, message: &str) {
        let (suspects, note) = match self.find(name) {
            Some(at) => (&mut self.0[at..=at], ""),
            None => (&mut self.0[..], " (caused by this test or by one that ran concurrently)"),
        };
        if !suspects.iter().flat_map(|test| &test.allowed).any(|text| message.contains(text)) {
            suspects.iter_mut().for_each(|test| test.panics.push(format!("{message}{note}")));
        }
    }
}

fn running() -> MutexGuard<'static, RunningTests> {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

fn collect_child_panics() {
    let taken = CHILD_PANICS.with_extension("taken");
    let mut running = running();
    // After the rename, later panics go to a new file.
    if std::fs::rename(&*CHILD_PANICS, &taken).is_ok() {
        let lines = std::fs::read_to_string(&taken).unwrap_or_default();
        lines
            .lines()
            .filter_map(|line| line.split_once('\t'))
            .for_each(|(test, message)| running.report(test, message));
        let _left_behind = std::fs::remove_file(taken);
    }
}

fn add_hook(hook: impl Fn(&PanicHookInfo<'_>) + Send + Sync + 'static) {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        hook(panic);
        previous(panic);
    }));
}

fn thread_name() -> String {
    thread::current().name().unwrap_or("<unnamed>").to_owned()
}

fn describe(panic: &PanicHookInfo<'_>) -> String {
    format!("thread '{}' {panic}", thread_name()).replace('\n', " ")
}
