//! Finds out from `/proc` whether a node process, or a program that a node has started, holds a socket.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use nix::libc;

/// Name of the threads of the control plane. Node processes of every version are recognized by it, so it must not change.
pub const CONTROL_THREAD: &str = "flotilla-control";
/// Maximum length of a thread name, in bytes; the kernel truncates longer names.
const THREAD_NAME_BYTES: usize = 15;

/// The fields of `/proc/PID/stat` that are needed to recognize node processes and their descendants (proc(5)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stat {
    parent: u32,
    /// Start time of the process or thread, in clock ticks since boot.
    started: u64,
    is_zombie: bool,
}

/// The running processes of one operating system user.
struct Processes {
    stats: BTreeMap<u32, Stat>,
    /// Cache for recognizing Flotilla nodes among the local processes. Maps each inspected pid to the start time of
    /// that process's Flotilla control plane thread, or to `None` if it has no such thread.
    control_planes: BTreeMap<u32, Option<u64>>,
}

/// Whether a local Flotilla node process, or a program that it has started, holds the socket with this owner uid and
/// inode. The caller must treat an error as "yes".
pub(super) fn is_held_by_node(uid: u32, inode: u32) -> io::Result<bool> {
    let own_uid = rustix::process::geteuid().as_raw();
    if own_uid != 0 && own_uid != uid {
        // The descriptors of other users cannot be listed.
        return Ok(false);
    }
    let link = PathBuf::from(format!("socket:[{inode}]"));
    let mut processes = Processes::of_user(uid)?;
    let mut newest_first: Vec<_> = processes.stats.iter().map(|(pid, stat)| (*pid, stat.started)).collect();
    newest_first.sort_unstable_by_key(|(_, started)| Reverse(*started));
    // Nodes come last: they may have a million descriptors, and the client has usually just started.
    let mut nodes = Vec::new();
    for (pid, _) in newest_first {
        if processes.belongs_to_node(pid)? {
            nodes.push(pid);
        } else if holds_socket(pid, &link).unwrap_or(false) {
            return Ok(false);
        }
    }
    // The client may be invisible from here, as in another container.
    for pid in nodes {
        match holds_socket(pid, &link) {
            Ok(false) => {}
            Err(error) if has_exited(&error) => {}
            held => return held,
        }
    }
    Ok(false)
}

impl Processes {
    fn of_user(uid: u32) -> io::Result<Self> {
        let mut stats = BTreeMap::new();
        for entry in fs::read_dir("/proc")? {
            let entry = entry?;
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            if visible(entry.metadata())?.is_some_and(|directory| directory.uid() == uid) {
                let stat = read_stat(&entry.path())?.filter(|stat| !stat.is_zombie);
                stats.extend(stat.map(|stat| (pid, stat)));
            }
        }
        Ok(Self { stats, control_planes: BTreeMap::new() })
    }

    /// Whether an OS process is a Flotilla node, or a descendant of a program that a node has started.
    fn belongs_to_node(&mut self, pid: u32) -> io::Result<bool> {
        if self.control_plane_started(pid)?.is_some() {
            return Ok(true);
        }
        let mut child = self.stats[&pid];
        // Bounded, because process ids that were reused during the listing could form a cycle.
        for _ in 0..self.stats.len() {
            let Some(&parent) = self.stats.get(&child.parent) else { break };
            // An older child was started by a script that has since replaced itself with the node.
            if self.control_plane_started(child.parent)?.is_some_and(|started| started < child.started) {
                return Ok(true);
            }
            child = parent;
        }
        Ok(false)
    }

    fn control_plane_started(&mut self, pid: u32) -> io::Result<Option<u64>> {
        if let Some(cached) = self.control_planes.get(&pid) {
            return Ok(*cached);
        }
        let mut started = None;
        // Threads are listed in the order of their creation.
        for thread in visible(fs::read_dir(format!("/proc/{pid}/task")))?.into_iter().flatten() {
            let Some(thread) = visible(thread)?.map(|thread| thread.path()) else { break };
            let name = visible(fs::read(thread.join("comm")))?.unwrap_or_default();
            if name.trim_ascii_end() == &CONTROL_THREAD.as_bytes()[..THREAD_NAME_BYTES] {
                started = Some(read_stat(&thread)?.map_or(0, |stat| stat.started));
                break;
            }
        }
        self.control_planes.insert(pid, started);
        Ok(started)
    }
}

fn holds_socket(pid: u32, link: &Path) -> io::Result<bool> {
    for descriptor in fs::read_dir(format!("/proc/{pid}/fd"))? {
        match fs::read_link(descriptor?.path()) {
            Ok(target) if target == link => return Ok(true),
            Err(error) if !has_exited(&error) => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(false)
}

fn read_stat(directory: &Path) -> io::Result<Option<Stat>> {
    let text = visible(fs::read(directory.join("stat")))?;
    Ok(text.and_then(|text| parse_stat(&String::from_utf8_lossy(&text))))
}

/// Parses `/proc/PID/stat`. The process name in parentheses may contain anything, so fields are counted from the last
/// `)`. Performs no I/O.
fn parse_stat(text: &str) -> Option<Stat> {
    let mut fields = text.rsplit_once(')')?.1.split_ascii_whitespace();
    let (state, parent) = (fields.next()?, fields.next()?.parse().ok()?);
    Some(Stat { parent, started: fields.nth(17)?.parse().ok()?, is_zombie: state == "Z" })
}

/// Converts the result of reading a process's `/proc` entry: returns `Ok(None)` if the process has exited or is
/// inaccessible. Other errors, such as running out of file descriptors, are passed on. Ignoring those could make a scan
/// for Flotilla node processes miss a running node.
fn visible<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if has_exited(&error) || error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        result => result.map(Some),
    }
}

fn has_exited(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_process_cannot_shift_its_fields() {
        let text = "7 (a) Z 1 (b) S 42 7 7 0 -1 4194304 90 0 0 0 0 0 0 0 20 0 1 0 12345 2400000 200";
        assert_eq!(parse_stat(text), Some(Stat { parent: 42, started: 12345, is_zombie: false }));
    }

    #[test]
    fn programs_that_a_node_has_started_belong_to_it() {
        // The node, its probe, a child of that, a job of the script that became the node, and an unrelated shell.
        let table =
            [(1, 0, 10, true), (2, 1, 30, true), (3, 2, 31, true), (4, 1, 11, false), (5, 0, 40, false)];
        let mut processes = Processes {
            stats: table
                .map(|(pid, parent, started, _)| (pid, Stat { parent, started, is_zombie: false }))
                .into(),
            control_planes: table.map(|(pid, ..)| (pid, (pid == 1).then_some(20))).into(),
        };
        for (pid, _, _, expected) in table {
            assert_eq!(processes.belongs_to_node(pid).unwrap(), expected, "{pid}");
        }
    }
}
