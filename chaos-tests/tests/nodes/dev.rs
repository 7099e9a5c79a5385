//! Tests `flotilla dev`, the first command that users run: the commands it prints must work, and it must clean up on exit.

use std::{
    fs::Permissions,
    net::{Ipv4Addr, TcpListener},
    os::unix::fs::PermissionsExt as _,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use flotilla_chaos_tests::{client, peers, poll::eventually};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::PROGRAM;

const START_TIMEOUT: Duration = Duration::from_secs(60);

static NEXT_PORT_SLOT: AtomicU32 = AtomicU32::new(0);

struct DevProcess {
    process: Child,
    directory: tempfile::TempDir,
}

impl DevProcess {
    fn start(extra_args: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("tmp")).unwrap();
        // A fake browser that only records the URL.
        let browser = directory.path().join("browser");
        std::fs::write(&browser, "#!/bin/sh\nprintf %s \"$1\" >\"$0.sent\"\n").unwrap();
        std::fs::set_permissions(&browser, Permissions::from_mode(0o755)).unwrap();
        let output = std::fs::File::create(directory.path().join("stdout")).unwrap();
        let errors = std::fs::File::create(directory.path().join("stderr")).unwrap();
        let (app, api) = (free_ports(1).to_string(), free_ports(2).to_string());
        let process = Command::new(PROGRAM)
            .args(["dev", "--port", &app, "--api-port", &api])
            .args(extra_args)
            .env("TMPDIR", directory.path().join("tmp"))
            .env("NO_COLOR", "1")
            .env("BROWSER", browser)
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .spawn()
            .unwrap();
        Self { process, directory }
    }

    fn output(&self) -> String {
        let read = |name| std::fs::read_to_string(self.directory.path().join(name)).unwrap();
        read("stdout") + &read("stderr")
    }

    /// Waits for the last line of the startup banner of `flotilla dev`, and returns all output so far.
    async fn banner(&mut self) -> String {
        eventually("the banner is printed", START_TIMEOUT, async || {
            let output = self.output();
            assert_eq!(self.process.try_wait().unwrap(), None, "dev exited early: {output}");
            if output.contains("Ctrl-C") { Ok(output) } else { Err(output) }
        })
        .await
    }

    fn descendants(&self) -> Vec<i32> {
        descendants(i32::try_from(self.process.id()).unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.process.id()).unwrap()), signal).unwrap();
    }

    async fn wait_for_exit(&mut self) -> Option<i32> {
        eventually("dev exits", START_TIMEOUT, async || {
            self.process.try_wait().unwrap().ok_or("still running")
        })
        .await
        .code()
    }
}

impl Drop for DevProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("output of flotilla dev:\n{}", self.output());
        }
        // Remaining nodes exit when their parent dies; a test below checks that.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Returns the first of `count` consecutive ports that are free on the addresses of all three nodes. They are below the
/// ephemeral range, so that no outgoing connection takes one in the meantime.
fn free_ports(count: u16) -> u16 {
    let free = |port| (1..=3).all(|node| TcpListener::bind((Ipv4Addr::new(127, 0, 0, node), port)).is_ok());
    // Candidates are ten apart, so that concurrent tests do not choose the same ports.
    let slot = NEXT_PORT_SLOT.fetch_add(1, Ordering::Relaxed) + std::process::id();
    let candidates = (0..1_400).map(|offset| 10_000 + u16::try_from((slot + offset) % 1_400).unwrap() * 10);
    candidates.into_iter().find(|port| (*port..port + count).all(free)).expect("a free port")
}

fn descendants(parent: i32) -> Vec<i32> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").unwrap() {
        let Some(pid) = entry.unwrap().file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // The command name may contain spaces and parentheses; the fields after the last parenthesis do not.
        let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else { continue };
        let after = stat.rsplit(") ").next().unwrap();
        if after.split(' ').nth(1) == Some(&parent.to_string()) {
            found.push(pid);
            found.extend(descendants(pid));
        }
    }
    found
}

/// Whether the process exists and is not a zombie (state `Z`).
fn is_alive(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
    stat.is_ok_and(|stat| !stat.rsplit(") ").next().unwrap().starts_with('Z'))
}

/// Extracts the commands in the `try` section of the `flotilla dev` startup banner, without their comments.
fn commands(banner: &str) -> Vec<String> {
    let lines = banner
        .lines()
        .skip_while(|line| !line.starts_with("  try "))
        .take_while(|line| !line.starts_with("Ctrl-C"));
    lines.map(|line| line.get(13..).unwrap().split("   #").next().unwrap().trim().to_owned()).collect()
}

#[tokio::test]
async fn the_commands_that_dev_prints_work_and_ctrl_c_cleans_up() {
    let Some(_) = peers::program("curl") else { return };
    let mut dev = DevProcess::start(&[]);
    let banner = dev.banner().await;
    let commands = commands(&banner);
    let kinds = ["curl ", "app apply -f", "cluster status", "kill -9 "];
    for kind in kinds {
        assert!(commands.iter().any(|command| command.contains(kind)), "`{kind}` is not in {commands:?}");
    }
    // Run them in order in one shell, as if pasted into a terminal.
    let pasted = format!("set -ex\n{}", commands.join("\n"));
    let output = tokio::process::Command::new("sh").args(["-c", &pasted]).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(dev.output().contains("this is a debug build"), cfg!(debug_assertions), "{}", dev.output());
    // The last command killed the leader, which dev restarts.
    eventually("the first command works again", START_TIMEOUT, async || {
        let curl = tokio::process::Command::new("sh").args(["-c", &commands[0]]).output().await.unwrap();
        if curl.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&curl.stderr).into_owned()) }
    })
    .await;

    let processes = dev.descendants();
    assert!(!processes.is_empty());
    dev.signal(Signal::SIGINT);
    let code = dev.wait_for_exit().await;
    assert_eq!(code, Some(0), "{}", dev.output());
    let left: Vec<_> = processes.into_iter().filter(|&pid| is_alive(pid)).collect();
    assert!(left.is_empty(), "leftover processes: {left:?}");
    let left: Vec<_> = std::fs::read_dir(dev.directory.path().join("tmp")).unwrap().collect();
    assert!(left.is_empty(), "leftover files: {left:?}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn dev_with_the_open_flag_opens_the_dashboard_in_a_browser() {
    let mut dev = DevProcess::start(&["--open"]);
    dev.banner().await;
    let url = eventually("the browser is launched", START_TIMEOUT, async || {
        let url = std::fs::read_to_string(dev.directory.path().join("browser.sent")).unwrap_or_default();
        if url.is_empty() { Err("no URL yet".to_owned()) } else { Ok(url) }
    })
    .await;
    let address = url.strip_prefix("http://").and_then(|rest| rest.split_once("/#code=")?.0.parse().ok());
    let (status, page) = client::get(address.expect(&url), "/").await.unwrap();
    assert!(status == 200 && page.contains("<title>"), "{status}: {page}");
}

#[tokio::test]
async fn dev_serves_the_files_of_a_root_that_it_is_given() {
    let (site, port) = (tempfile::tempdir().unwrap(), free_ports(1));
    let (root, file) = (site.path().to_str().unwrap(), site.path().join("app.toml"));
    let app =
        format!("[[app]]\nname = 'site'\nlisten = ['http:{port}']\nroute = [{{ files.root = '{root}' }}]");
    std::fs::write(&file, &app).unwrap();
    let mut dev = DevProcess::start(&["--nodes", "1", "--files-root", root, "--app", file.to_str().unwrap()]);
    dev.banner().await;
    let served = eventually("the app serves", START_TIMEOUT, async || {
        client::get((Ipv4Addr::LOCALHOST, port).into(), "/app.toml").await
    })
    .await;
    assert_eq!(served.1, app);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_do_not_outlive_a_dev_that_is_killed() {
    let mut dev = DevProcess::start(&["--no-demo"]);
    dev.banner().await;
    let processes = dev.descendants();
    assert!(processes.len() >= 3, "{processes:?}");
    dev.signal(Signal::SIGKILL);
    dev.wait_for_exit().await;
    eventually("the nodes exit", Duration::from_secs(20), async || {
        let left: Vec<_> = processes.iter().filter(|&&pid| is_alive(pid)).collect();
        left.is_empty().then_some(()).ok_or(format!("still running: {left:?}"))
    })
    .await;
}
