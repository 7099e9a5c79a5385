//! Keeps an nginx with the stream module up to date: writes a file of upstreams, tests it, reloads nginx, and verifies
//! the reload.
//!
//! nginx cannot be queried for its running configuration, and silently keeps the old one if it fails to load a file. So
//! a reload counts only when all previous workers are shutting down and new ones have started. Reloads are deliberately
//! rare, because each ends all UDP sessions, and leaves the old workers running until their last TCP session ends.
//!
//! The file has every name of every port. Those that the rest of the configuration refers to are the ones in use. They
//! stay in the file after their service has ended, because nginx would reject the whole configuration without them.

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
    status::{ObservedServerState, Server, SyncOutcome},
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
    /// The part of `text` that nginx may use. A change to the rest needs no reload.
    effective: String,
    workers: BTreeSet<i32>,
    /// The upstreams that the rest of the configuration refers to.
    used: BTreeSet<String>,
}

pub(crate) async fn reconcile(
    config: &NginxConfig,
    loaded: &mut Option<LoadedConfig>,
    services: &[Service],
) -> Result<SyncOutcome, String> {
    let mut used = loaded.as_ref().map(|loaded| loaded.used.clone()).unwrap_or_default();
    if services
        .iter()
        .flat_map(|service| &service.endpoints)
        .any(|endpoint| endpoint.state == EndpointState::Unknown)
    {
        // A new leader lacks reports from some nodes, and the file can only be written as a whole.
        let is_used = |name: &str| loaded.is_none() || used.contains(name);
        return Ok(SyncOutcome {
            servers: servers(services, is_used, |_| ObservedServerState::Unknown),
            ..SyncOutcome::default()
        });
    }
    let master = read_pid(&config.pid).await?;
    if let Err(err) = fs::metadata(format!("/proc/{master}")).await {
        return Err(format!(
            "nginx (pid {master}, from {}) is not running or is not visible to this node: {err}; {PERMISSIONS_HINT}",
            config.pid.display()
        ));
    }
    let mut workers = workers(master);
    let on_disk = fs::read_to_string(&config.upstreams).await.unwrap_or_default();
    // Someone else may have edited the file or reloaded nginx.
    loaded.take_if(|loaded| loaded.text != on_disk || loaded.workers.is_disjoint(&workers));
    let mut changes = 0;
    if loaded.is_none() || on_disk != render(services, &used) {
        let running = loaded.take();
        // If the old file is what nginx rejects, none of its upstreams is known to be unused.
        let written = upstreams_of(&on_disk);
        let needed =
            test_config(config).await.map(|dump| used_names(&dump, &config.upstreams, written.clone()));
        let text = render(services, &needed.unwrap_or_else(|_| written.map(str::to_owned).collect()));
        write_atomically(&config.upstreams, &text)
            .await
            .map_err(|err| path_error(&config.upstreams, &err))?;
        let dump = test_config(config).await;
        if dump.is_err() {
            // Restore the old file, so that the next reload by anyone else does not find an invalid one.
            write_atomically(&config.upstreams, &on_disk)
                .await
                .map_err(|err| path_error(&config.upstreams, &err))?;
        }
        let dump = dump?;
        used = used_names(&dump, &config.upstreams, upstreams_of(&text));
        let effective = match has_computed_names(&dump) {
            true => text.clone(),
            false => export::nginx::upstreams(services.iter().filter(|service| used.contains(&service.name))),
        };
        if running.is_none_or(|running| running.effective != effective || running.used != used) {
            kill(Pid::from_raw(master), Signal::SIGHUP).map_err(|err| match err {
                Errno::EPERM => format!("failed to signal nginx (pid {master}): {err}; {PERMISSIONS_HINT}"),
                err => format!("failed to signal nginx (pid {master}): {err}"),
            })?;
            workers = wait_for_new_workers(master, &workers).await?;
            changes = 1;
        }
        *loaded = Some(LoadedConfig { text, effective, workers, used: used.clone() });
    }
    let observed = |state| match state {
        EndpointState::Ready => ObservedServerState::Ready,
        EndpointState::Drain => ObservedServerState::Drain,
        EndpointState::Down | EndpointState::Silent => ObservedServerState::Maint,
        EndpointState::Unknown => ObservedServerState::Unknown,
    };
    Ok(SyncOutcome {
        changes,
        problems: Vec::new(),
        servers: servers(services, |name| used.contains(name), observed),
    })
}

/// Renders the file, with an empty upstream for each name in `used` that is no service.
fn render(services: &[Service], used: &BTreeSet<String>) -> String {
    let mut text = "# Written by flotilla; changes are overwritten.\n".to_owned();
    text += &export::nginx::upstreams(services.iter());
    let names: BTreeSet<&String> = services.iter().map(|service| &service.name).collect();
    text.extend(
        used.iter().filter(|name| !names.contains(name)).map(|name| export::nginx::empty_upstream(name)),
    );
    text
}

fn upstreams_of(text: &str) -> impl Iterator<Item = &str> + Clone {
    text.lines().filter_map(|line| line.strip_prefix("upstream ")?.split(' ').next())
}

/// Returns those of `names` that occur in the output of `nginx -T`, outside comments and the file `own`.
fn used_names<'a>(dump: &str, own: &Path, names: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
    let (mut is_own, mut words) = (false, BTreeSet::new());
    for line in dump.lines() {
        if let Some(file) = line.strip_circumfix("# configuration file ", ':') {
            // nginx shows the path as it was included.
            is_own = Path::new(file).file_name() == own.file_name();
        }
        let directives = line.split('#').next().filter(|_| !is_own).unwrap_or_default();
        words.extend(directives.split([' ', '\t', ';', '{', '}', '"', '\'']));
    }
    names.filter(|name| words.contains(name)).map(str::to_owned).collect()
}

/// Whether a `proxy_pass` may take the name of its upstream from a variable. That of the HTTP module has a scheme.
fn has_computed_names(dump: &str) -> bool {
    let mut arguments = dump.split("proxy_pass").skip(1).filter_map(|rest| rest.split(';').next());
    arguments.any(|argument| argument.contains('$') && !argument.contains("://"))
}

fn servers(
    services: &[Service],
    is_used: impl Fn(&str) -> bool,
    observed: impl Fn(EndpointState) -> ObservedServerState,
) -> Vec<Server> {
    let endpoints = |service: &Service| {
        let server = |endpoint| Server::new(service, endpoint, observed(endpoint.state));
        service.endpoints.iter().map(server).collect::<Vec<_>>()
    };
    services.iter().filter(|service| is_used(&service.name)).flat_map(endpoints).collect()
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

/// Has nginx test its configuration, and returns the text of all its files.
async fn test_config(config: &NginxConfig) -> Result<String, String> {
    let mut command = Command::new(&config.program);
    command.arg("-T").arg("-q").arg("-c").arg(&config.config).kill_on_drop(true);
    match tokio::time::timeout(TEST_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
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
    fn an_upstream_is_in_use_if_another_file_refers_to_it() {
        let dump = "# configuration file /etc/nginx/nginx.conf:
            stream { include upstreams.conf; server { proxy_pass tcp_80; } } # proxy_pass web;
            map $ssl_preread_server_name $to { default \"tcp_443.shop\"; }
# configuration file /etc/nginx/upstreams.conf:
upstream web {
upstream tcp_443 {
";
        let names = ["web", "tcp_80", "tcp_443", "tcp_443.shop"].into_iter();
        let used = used_names(dump, Path::new("/etc/nginx/upstreams.conf"), names);
        assert_eq!(Vec::from_iter(&used), ["tcp_443.shop", "tcp_80"]);
        assert_eq!(Vec::from_iter(upstreams_of(&render(&[], &used))), ["tcp_443.shop", "tcp_80"]);
    }

    #[test]
    fn a_variable_may_name_any_upstream() {
        assert!(has_computed_names("proxy_pass web; proxy_pass\n tcp_$server_port;"));
        assert!(!has_computed_names("proxy_pass web; return $host; proxy_pass http://$host;"));
    }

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
