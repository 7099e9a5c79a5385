//! Runs Flotilla under valgrind's callgrind, which counts instructions and system calls.

use std::process::Command;

use super::{ProxySettings, ProxyUnderTest, flotilla};

/// The file name of callgrind's profile, to which each dump appends its number.
pub(crate) const PROFILE: &str = "callgrind.out";

pub(crate) const PROXIES: [ProxyUnderTest; 2] = [
    ProxyUnderTest::new("with io_uring", &["valgrind", "--version"], |settings| command(settings, &[])),
    ProxyUnderTest::new("without io_uring", &["valgrind", "--version"], |settings| {
        command(settings, &["--no-io-uring"])
    }),
];

fn command(settings: &ProxySettings<'_>, flags: &[&str]) -> Command {
    let (mut command, proxy) = (Command::new("valgrind"), flotilla(settings));
    command.args(["--tool=callgrind", "--collect-systime=yes"]);
    command.arg(format!("--callgrind-out-file={}", settings.directory.join(PROFILE).display()));
    command.arg(proxy.get_program()).args(proxy.get_args()).args(flags);
    command
}
