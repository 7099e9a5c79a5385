//! Reads `/etc/hosts` and `/etc/resolv.conf` and reloads them whenever they change: a
//! node may start before the network setup has written them, and runs for longer than a DHCP lease.

use std::{env, path::PathBuf, sync::Arc, time::Duration};

use tokio::{sync::watch, task::spawn_blocking};
use tracing::info;

use super::resolv_conf::{Hosts, ResolvConf, ResolverEnv, SystemConfig};
use crate::config_files::{disk, watch::FileStamp};

const HOSTS: &str = "/etc/hosts";
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Block lists in `/etc/hosts` have tens of megabytes.
const BYTES_MAX: u64 = 1 << 30;
/// How often `/etc/hosts` and `/etc/resolv.conf` are checked for changes, which takes two system calls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the file metadata used to detect changes of `/etc/hosts` and `/etc/resolv.conf`. Symbolic links are
/// followed, so retargeting a link counts as a change.
fn file_stamps() -> [FileStamp; 2] {
    [HOSTS, RESOLV_CONF].map(|path| FileStamp::from_path(PathBuf::from(path)))
}

/// Reads `/etc/hosts` and `/etc/resolv.conf`, or only `/etc/hosts` if the caller supplies the DNS servers. A missing
/// file counts as empty.
pub fn read(servers: Option<&ResolvConf>) -> SystemConfig {
    let text = |path: &str| {
        String::from_utf8_lossy(&disk::read(path.as_ref(), BYTES_MAX).unwrap_or_default()).into_owned()
    };
    let servers = servers.cloned().unwrap_or_else(|| {
        let resolver_env = ResolverEnv {
            local_domain: env::var("LOCALDOMAIN").ok(),
            options: env::var("RES_OPTIONS").ok(),
            host_name: text("/proc/sys/kernel/hostname"),
        };
        ResolvConf::parse(&text(RESOLV_CONF), &resolver_env)
    });
    SystemConfig { hosts: Hosts::parse(&text(HOSTS)), servers }
}

/// Reads `/etc/hosts` and `/etc/resolv.conf`, and returns their content with a task that publishes every change.
pub fn watch_config(
    servers: Option<ResolvConf>,
) -> (watch::Sender<Arc<SystemConfig>>, impl Future<Output = ()>) {
    // Take the stamps before reading the files, so that the next poll detects a change in between.
    let mut last_stamps = file_stamps();
    let system = watch::Sender::new(Arc::new(read(servers.as_ref())));
    let publish = system.clone();
    let task = async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let (before, servers) = (last_stamps.clone(), servers.clone());
            let read_if_changed = move || {
                let stamps = file_stamps();
                (stamps != before).then(|| (stamps, Arc::new(read(servers.as_ref()))))
            };
            let Ok(Some((stamps, now))) = spawn_blocking(read_if_changed).await else { continue };
            last_stamps = stamps;
            let has_changed = publish.send_if_modified(|system| {
                let has_changed = *system != now;
                *system = Arc::clone(&now);
                has_changed
            });
            if has_changed {
                info!(name_servers = ?now.servers.addresses, "{HOSTS} or {RESOLV_CONF} changed: resolving all names again");
            }
        }
    };
    (system, task)
}
