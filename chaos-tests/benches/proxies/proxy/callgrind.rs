//! Runs Flotilla under valgrind's callgrind, which counts instructions, system calls and cache misses.

use std::process::Command;

use super::{ProxySettings, ProxyUnderTest, flotilla};

/// The file name of callgrind's profile, to which each dump appends its number.
pub(crate) const PROFILE: &str = "callgrind.out";

pub(crate) const PROXIES: [ProxyUnderTest; 2] = [
    ProxyUnderTest::new("with io_uring", &["valgrind", "--version"], |settings| command(&[], settings, &[])),
    ProxyUnderTest::new("without io_uring", &["valgrind", "--version"], |settings| {
        command(&[], settings, &["--no-io-uring"])
    }),
];

/// Also simulates the CPU's first-level caches. They are small, because little of a request's code and data survives the
/// kernel and the idle time before the next.
pub(crate) const WITH_COLD_CACHES: ProxyUnderTest =
    ProxyUnderTest::new("with cold caches", &["valgrind", "--version"], |settings| {
        command(&["--cache-sim=yes", "--I1=4096,8,64", "--D1=4096,8,64", "--LL=1048576,16,64"], settings, &[])
    });

fn command(options: &[&str], settings: &ProxySettings<'_>, flags: &[&str]) -> Command {
    let (mut command, proxy) = (Command::new("valgrind"), flotilla(settings));
    command.args(["--tool=callgrind", "--collect-systime=yes"]).args(options);
    command.arg(format!("--callgrind-out-file={}", settings.directory.join(PROFILE).display()));
    command.arg(proxy.get_program()).args(proxy.get_args()).args(flags);
    command
}
