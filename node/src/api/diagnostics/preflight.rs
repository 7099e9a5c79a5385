//! Checks the resource limits of a node's host. [`HostInfo::read`] reads them, and [`check_host`] evaluates them
//! without I/O.

use std::{fs, ops::Range, path::Path};

use flotilla_raft_store::Timestamp;
use nix::sys::{
    resource::{Resource, getrlimit},
    statvfs::statvfs,
};

use super::Finding;
use crate::certificates::{Expiry, expiry};

/// Recommended minimum for the open file limit. Below it, a node runs out of descriptors before any other resource.
const DESCRIPTORS_MIN: u64 = 65_536;
/// Recommended minimum for the listen backlog. Below it, a burst of new connections overflows the accept queue.
const BACKLOG_MIN: u64 = 1_024;
/// Recommended minimum number of ephemeral ports for connections to targets. Each port stays in TIME_WAIT for a minute
/// after its connection closes.
const LOCAL_PORTS_MIN: u64 = 16_000;

/// The resource limits and usage of a host. `None` means that a value is not available.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostInfo {
    /// The hard limit on open files, and the number of files that the process has open.
    pub descriptors_max: Option<u64>,
    pub descriptors: Option<u64>,
    /// Free bytes on the file system of the node's data directory. Below a minimum, changes to the cluster state are
    /// rejected.
    pub free_bytes: Option<u64>,
    pub free_bytes_min: u64,
    /// The kernel's limit on the listen backlog (`net.core.somaxconn`).
    pub backlog_max: Option<u64>,
    /// Number of ephemeral ports on the host (`net.ipv4.ip_local_port_range`).
    pub local_ports: Option<u64>,
    /// The number of conntrack entries, and their limit (`nf_conntrack_count`, `nf_conntrack_max`).
    pub followed: Option<u64>,
    pub followed_max: Option<u64>,
}

impl HostInfo {
    /// Reads this host's resource limits and usage. `data_dir` does not have to exist yet.
    pub fn read(data_dir: &Path, free_bytes_min: u64) -> Self {
        let existing_dir = data_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
        // The types differ between platforms.
        #[allow(clippy::useless_conversion, reason = "the types differ between platforms")]
        let free = |stat: nix::sys::statvfs::Statvfs| {
            u64::from(stat.blocks_available()) * u64::from(stat.fragment_size())
        };
        let range = read_numbers("/proc/sys/net/ipv4/ip_local_port_range");
        Self {
            // A node raises its soft limit to the hard limit.
            descriptors_max: getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(_, hard)| hard),
            descriptors: fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as u64),
            free_bytes: statvfs(existing_dir).ok().map(free),
            free_bytes_min,
            backlog_max: read_numbers("/proc/sys/net/core/somaxconn").first().copied(),
            local_ports: match range[..] {
                [from, to] => Some(to.saturating_sub(from) + 1),
                _ => None,
            },
            followed: read_numbers("/proc/sys/net/netfilter/nf_conntrack_count").first().copied(),
            followed_max: read_numbers("/proc/sys/net/netfilter/nf_conntrack_max").first().copied(),
        }
    }
}

/// Reads the numbers in a `/proc` file; empty if the file does not exist.
fn read_numbers(path: &str) -> Vec<u64> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Reports the operating system resource limits of a node's host, such as the file descriptor limit, that are too low
/// or nearly exhausted.
pub fn check_host(host: &HostInfo) -> Vec<Finding> {
    let HostInfo {
        descriptors_max,
        descriptors,
        free_bytes,
        free_bytes_min,
        backlog_max,
        local_ports,
        followed: conntrack_count,
        followed_max: conntrack_max,
    } = host;
    let mut findings = Vec::new();
    let mut report = |is_problem, code, message: String, help: &str| {
        findings.push(Finding { is_problem, code, message, help: help.to_owned() });
    };
    if let Some(max) = *descriptors_max {
        let help = "set LimitNOFILE=1048576 in the node's systemd unit, or raise `ulimit -n`";
        match *descriptors {
            Some(open) if open > max / 10 * 9 => {
                report(true, "W0701", format!("{open} of {max} file descriptors are in use"), help);
            }
            Some(_) | None if max < DESCRIPTORS_MIN => {
                let clients = max / 2;
                let what = format!(
                    "the open file limit is only {max}: enough for about {clients} clients, at two descriptors each"
                );
                report(false, "W0701", what, help);
            }
            Some(_) | None => {}
        }
    }
    if let Some(free) = *free_bytes {
        let help = "free up space on the file system of the data directory";
        let (free_mib, min_mib) = (free >> 20, free_bytes_min >> 20);
        if free < *free_bytes_min {
            let what = format!(
                "only {free_mib} MiB of disk space is free; changes are rejected below {min_mib} MiB"
            );
            report(true, "W0702", what, help);
        } else if free < free_bytes_min.saturating_mul(4) {
            let what =
                format!("{free_mib} MiB of disk space is free; changes will be rejected below {min_mib} MiB");
            report(false, "W0702", what, help);
        }
    }
    if let Some(max) = backlog_max.filter(|max| *max < BACKLOG_MIN) {
        let what = format!(
            "net.core.somaxconn is {max}: a larger burst of connections overflows the listen backlog"
        );
        report(false, "W0703", what, "sysctl -w net.core.somaxconn=4096");
    }
    if let Some((open, max)) = conntrack_count.zip(*conntrack_max).filter(|(open, max)| open * 10 > max * 8) {
        let what = format!(
            "conntrack table is nearly full ({open} of {max}): once it is full, new connections are dropped"
        );
        report(open * 20 > max * 19, "W0704", what, "sysctl -w net.netfilter.nf_conntrack_max=1048576");
    }
    if let Some(ports) = local_ports.filter(|ports| *ports < LOCAL_PORTS_MIN) {
        let what = format!("only {ports} ephemeral ports are available for connections to each target");
        report(false, "W0705", what, "sysctl -w net.ipv4.ip_local_port_range='1024 65535'");
    }
    findings
}

/// Checks whether a certificate is about to expire. `valid` is its validity period, in seconds since the Unix epoch.
pub(super) fn check_expiry(name: &str, valid: Range<f64>, now: Timestamp) -> Option<Finding> {
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a timestamp in whole seconds"
    )]
    let [from, until] = [valid.start, valid.end].map(|seconds| (seconds as u64).saturating_mul(1000));
    let Expiry { text, is_critical: is_problem } = expiry(from..until, now)?;
    let message = format!("certificate {name} {text}");
    let help = "replace it; the node reloads it automatically".to_owned();
    Some(Finding { is_problem, code: "W0706", message, help })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;

    #[test]
    fn low_limits_are_reported_and_unknown_values_are_not() {
        let healthy = HostInfo {
            descriptors_max: Some(1 << 20),
            descriptors: Some(100),
            free_bytes: Some(10 << 30),
            free_bytes_min: 64 << 20,
            backlog_max: Some(4096),
            local_ports: Some(28_232),
            followed: Some(100),
            followed_max: Some(65_536),
        };
        let check = |host: HostInfo, expected: &[(&str, bool)]| {
            let found = check_host(&host);
            let found: Vec<_> = found.iter().map(|finding| (finding.code, finding.is_problem)).collect();
            assert_eq!(found, expected, "{host:?}");
        };
        check(healthy, &[]);
        check(HostInfo { free_bytes_min: 1, ..HostInfo::default() }, &[]);
        check(HostInfo { descriptors_max: Some(20_000), ..healthy }, &[("W0701", false)]);
        check(HostInfo { descriptors: Some(1 << 20), ..healthy }, &[("W0701", true)]);
        check(HostInfo { free_bytes: Some(100 << 20), ..healthy }, &[("W0702", false)]);
        check(HostInfo { free_bytes: Some(1 << 20), ..healthy }, &[("W0702", true)]);
        check(HostInfo { backlog_max: Some(128), ..healthy }, &[("W0703", false)]);
        check(HostInfo { followed: Some(60_000), ..healthy }, &[("W0704", false)]);
        check(HostInfo { followed: Some(65_536), ..healthy }, &[("W0704", true)]);
        check(HostInfo { local_ports: Some(1_000), ..healthy }, &[("W0705", false)]);
    }

    #[test]
    fn a_certificate_is_reported_two_weeks_before_it_expires() {
        let now = Timestamp(100 * DAY_MS);
        for (day, expected) in [(99.0, Some(true)), (102.0, Some(true)), (110.0, Some(false)), (120.0, None)]
        {
            let finding = check_expiry("shop", 0.0..day * 86_400.0, now);
            assert_eq!(finding.map(|finding| finding.is_problem), expected, "day {day}");
        }
    }

    #[test]
    fn a_six_day_certificate_is_reported_only_when_its_renewal_is_late() {
        for (hours_left, expected) in [(144, None), (48, None), (30, Some(false)), (12, Some(true))] {
            let finding =
                check_expiry("shop", 0.0..6.0 * 86_400.0, Timestamp((144 - hours_left) * DAY_MS / 24));
            assert_eq!(finding.map(|finding| finding.is_problem), expected, "{hours_left} h");
        }
    }
}
