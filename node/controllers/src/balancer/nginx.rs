//! Keeps an nginx with the stream module up to date: writes a file of upstreams, tests it, reloads nginx, and verifies
//! the reload.
//!
//! nginx cannot be queried for its running configuration, and silently keeps the old one if it fails to load a file. So
//! a reload counts only when all previous workers are shutting down and new ones have started. Reloads are deliberately
//! rare, because each leaves the old workers running until their last session ends.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{fs, process::Command, time::Instant};

use super::{
    desired::{EndpointState, Service},
    export,
    status::{ObservedState, Server, SyncOutcome},
};
use crate::config::NginxConfig;

/// Hint that is appended to permission errors from managing nginx, for nodes that do not run as root.
const PERMISSIONS_HINT: &str =
    "see deploy/load-balancer/nginx-beside-node.conf for the permissions that the node needs";
/// Timeout for `nginx -t`, which resolves host names.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for nginx to start new workers after SIGHUP.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The configuration that the running nginx workers have loaded.
#[derive(Debug, Default)]
pub(crate) struct LoadedConfig {
    text: String,
    workers: BTreeSet<i32>,
}

pub(crate) async fn reconcile(
    config: &NginxConfig,
    loaded: &mut Option<LoadedConfig>,
    services: &[Service],
) -> Result<SyncOutcome, String> {
    if services
        .iter()
        .flat_map(|service| &service.endpoints)
        .any(|endpoint| endpoint.state == EndpointState::Unknown)
    {
        // A new leader lacks reports from some nodes, and the file can only be written as a whole.
        return Ok(SyncOutcome {
            servers: servers(services, |_| ObservedState::Unknown),
            ..SyncOutcome::default()
        });
    }
    let text = format!("# Written by flotilla; changes are overwritten.\n{}", export::nginx(services, true));
    let master = read_pid(&config.pid).await?;
    if let Err(err) = fs::metadata(format!("/proc/{master}")).await {
        return Err(format!(
            "nginx (pid {master}, from {}) is not running or is not visible to this node: {err}; {PERMISSIONS_HINT}",
            config.pid.display()
        ));
    }
    let workers = workers(master);
    let on_disk = fs::read_to_string(&config.upstreams).await.unwrap_or_default();
    let is_loaded =
        loaded.as_ref().is_some_and(|loaded| loaded.text == text && !loaded.workers.is_disjoint(&workers));
    let mut changes = 0;
    if on_disk != text || !is_loaded {
        *loaded = None;
        write_atomically(&config.upstreams, &text)
            .await
            .map_err(|err| path_error(&config.upstreams, &err))?;
        if let Err(reason) = test_config(config).await {
            // Restore the old file, so that the next reload by anyone else does not find an invalid one.
            write_atomically(&config.upstreams, &on_disk)
                .await
                .map_err(|err| path_error(&config.upstreams, &err))?;
            return Err(reason);
        }
        kill(Pid::from_raw(master), Signal::SIGHUP).map_err(|err| match err {
            Errno::EPERM => format!("failed to signal nginx (pid {master}): {err}; {PERMISSIONS_HINT}"),
            err => format!("failed to signal nginx (pid {master}): {err}"),
        })?;
        let workers = wait_for_new_workers(master, &workers).await?;
        *loaded = Some(LoadedConfig { text, workers });
        changes = 1;
    }
    let observed = |state| match state {
        EndpointState::Ready => ObservedState::Ready,
        EndpointState::Drain => ObservedState::Drain,
        EndpointState::Down => ObservedState::Maint,
        EndpointState::Unknown => ObservedState::Unknown,
    };
    Ok(SyncOutcome { changes, problems: Vec::new(), servers: servers(services, observed) })
}

fn servers(services: &[Service], observed: impl Fn(EndpointState) -> ObservedState) -> Vec<Server> {
    let endpoints = |service: &Service| {
        let server = |endpoint| Server::new(service, endpoint, observed(endpoint.state));
        service.endpoints.iter().map(server).collect::<Vec<_>>()
    };
    services.iter().flat_map(endpoints).collect()
}

async fn read_pid(path: &Path) -> Result<i32, String> {
    let text = fs::read_to_string(path).await.map_err(|err| path_error(path, &err))?;
    let pid = text.trim().parse().ok().filter(|pid| *pid > 1);
    pid.ok_or_else(|| format!("{}: \"{}\" is not a process id", path.display(), text.trim()))
}

/// Replaces a file atomically, so that nginx never reads a partial file, even after a power failure.
async fn write_atomically(path: &Path, text: &str) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);
    fs::write(&temporary, text).await?;
    fs::File::open(&temporary).await?.sync_all().await?;
    fs::rename(&temporary, path).await
}

async fn test_config(config: &NginxConfig) -> Result<(), String> {
    let mut command = Command::new(&config.program);
    command.arg("-t").arg("-q").arg("-c").arg(&config.config).kill_on_drop(true);
    match tokio::time::timeout(TEST_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => Ok(()),
        Ok(Ok(output)) => Err(describe_test_failure(&String::from_utf8_lossy(&output.stderr))),
        Ok(Err(err)) => Err(path_error(&config.program, &err)),
        Err(_) => Err(format!("nginx -t timed out after {TEST_TIMEOUT:?}")),
    }
}

/// Extracts the error line from the output of `nginx -t`, skipping warnings and the summary. The timestamp and process
/// id are removed, because they would make the same error look new in each sync.
fn describe_test_failure(stderr: &str) -> String {
    let find_by_level = |level: &&str| {
        let line = stderr.lines().find_map(|line| line.split_once(level).map(|(_, line)| line))?;
        Some(format!("{level} {}", line.split_once(": ").map_or(line, |(_, line)| line)))
    };
    let reason = ["[emerg]", "[crit]", "[alert]", "[error]"].iter().find_map(find_by_level);
    let last =
        || stderr.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("failed without output").to_owned();
    let reason = reason.unwrap_or_else(last);
    match reason.contains("Permission denied") {
        true => format!("nginx -t: {reason}; {PERMISSIONS_HINT}"),
        false => format!("nginx -t: {reason}"),
    }
}

/// Waits until all nginx workers from before the reload (`before`) are shutting down and new ones have started.
async fn wait_for_new_workers(master: i32, before: &BTreeSet<i32>) -> Result<BTreeSet<i32>, String> {
    let deadline = Instant::now() + RELOAD_TIMEOUT;
    loop {
        let current = workers(master);
        if !current.is_empty() && current.is_disjoint(before) {
            return Ok(current);
        }
        if Instant::now() >= deadline {
            return Err(format!(
                "nginx did not replace its workers within {RELOAD_TIMEOUT:?} of a reload: see its error log"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the process ids of the nginx workers that accept connections. A draining worker has "shutting down" in its
/// process title.
fn workers(master: i32) -> BTreeSet<i32> {
    let children =
        std::fs::read_to_string(format!("/proc/{master}/task/{master}/children")).unwrap_or_default();
    let accepts = |pid: &i32| {
        let title = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let title = String::from_utf8_lossy(&title);
        title.starts_with("nginx: worker process") && !title.contains("shutting down")
    };
    children.split_whitespace().filter_map(|pid| pid.parse().ok()).filter(accepts).collect()
}

fn path_error(path: &Path, err: &io::Error) -> String {
    format!("{}: {err}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_config_test_is_reported_as_one_line_of_nginx_output() {
        let warning =
            "2026/12/17 21:18:51 [warn] 30096#30096: the \"user\" directive makes sense only as root\n";
        let end = "nginx: configuration file /etc/nginx/nginx.conf test failed\n";
        for (line, expected) in [
            (
                "2026/12/17 21:18:51 [emerg] 30096#30096: unknown directive \"strem\" in /etc/nginx/nginx.conf:3\n",
                "nginx -t: [emerg] unknown directive \"strem\" in /etc/nginx/nginx.conf:3".to_owned(),
            ),
            (
                "2026/12/17 21:18:51 [emerg] 30096#30096: open() \"/run/nginx.pid\" failed (13: Permission denied)\n",
                format!(
                    "nginx -t: [emerg] open() \"/run/nginx.pid\" failed (13: Permission denied); {PERMISSIONS_HINT}"
                ),
            ),
            ("", "nginx -t: nginx: configuration file /etc/nginx/nginx.conf test failed".to_owned()),
        ] {
            assert_eq!(describe_test_failure(&format!("{warning}{line}{end}")), expected);
        }
        assert_eq!(describe_test_failure(""), "nginx -t: failed without output");
    }
}
