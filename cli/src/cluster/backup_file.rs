//! Local backup files: written atomically, and verified when read.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read as _, Write as _},
    path::{Path, PathBuf},
};

use flotilla_api::{
    backup::{self, BYTES_MAX, Backup},
    v1::BackupHead,
};
use serde_json::{Value, json};

use crate::{
    exit::{Exit, Failure},
    humanize::{local_time, plural, rfc3339},
    json,
    style::Style,
};

/// Writes a backup to the file `name`, or to stdout for `-`. An existing file is replaced only once the new one is on disk.
pub(super) fn write(name: &str, bytes: &[u8]) -> Result<(), Failure> {
    if name == "-" {
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes)?;
        return Ok(stdout.flush()?);
    }
    let path = Path::new(name);
    match std::fs::metadata(path) {
        Ok(metadata) if !metadata.is_file() => {
            Err(Failure::usage(format!("{name} is not a regular file"))
                .help("specify a file, or - for stdout"))
        }
        Ok(_) | Err(_) => replace_atomically(path, bytes).map_err(|err| {
            Failure::new(Exit::Failed, format!("failed to write {name}: {err}; no backup was made"))
        }),
    }
}

/// Protects the file if it is the backup of another cluster. Fails while the cluster that wrote `new` lacks its apps, and
/// otherwise returns the name of a copy: equal app names do not show that its secrets and users were restored.
pub(super) fn preserve_foreign(name: &str, new: &BackupHead) -> Result<Option<String>, Failure> {
    let is_file = name != "-" && Path::new(name).is_file();
    let Some(Ok((Backup { head: old, .. }, bytes))) = is_file.then(|| read(name)) else { return Ok(None) };
    if old.cluster_id == new.cluster_id {
        return Ok(None);
    }
    if old.apps.iter().all(|app| new.apps.iter().any(|one| one.name == app.name)) {
        let copy = format!("{name}.{}", old.cluster_id);
        return write(&copy, &bytes).map(|()| Some(copy));
    }
    let message = format!(
        "nothing was written: {name} is the backup of another cluster, with apps that this one lacks"
    );
    Err(Failure::new(Exit::Failed, message).help("restore it first, move it away, or write to another file"))
}

/// Atomically replaces the file at `path`. Only its owner can read it, because app specs may contain passwords and keys.
fn replace_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // Follow symlinks, so that the link's target is replaced and not the link.
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
        Some(_) | None => PathBuf::from("."),
    };
    let mut file = tempfile::Builder::new().prefix(".flotilla-backup-").tempfile_in(&directory)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    File::open(directory)?.sync_all()
}

/// Reads and verifies a backup from the file `name`, or from stdin for `-`. Also returns the raw bytes, to send to a node.
pub(super) fn read(name: &str) -> Result<(Backup, Vec<u8>), Failure> {
    let bytes = match name {
        "-" if io::stdin().is_terminal() => {
            return Err(
                Failure::usage("cannot read a backup from stdin: it is a terminal").help("specify a file")
            );
        }
        "-" => read_limited(io::stdin().lock()),
        name => File::open(name).and_then(read_limited),
    };
    let bytes = bytes.map_err(|err| Failure::usage(format!("failed to read {name}: {err}")))?;
    let source = if name == "-" { "the data on stdin" } else { name };
    match backup::read(&bytes) {
        Ok(backup) => Ok((backup, bytes)),
        Err(reason) => Err(Failure::usage(format!("{source} {reason}")).code("E0520")),
    }
}

fn read_limited(reader: impl io::Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Formats a one-line summary of a cluster backup, such as `fra at index 18442, taken 2026-12-18 16:55:03 by n2: 15
/// apps, 1 balancer` for the cluster `fra` and the node `n2`.
pub(super) fn describe(head: &BackupHead) -> String {
    let balancers = match head.balancers.len() {
        0 => String::new(),
        count => format!(", {}", plural(count, "balancer")),
    };
    format!(
        "{} at index {}, taken {} by {}: {}{balancers}",
        head.cluster_name,
        head.index,
        local_time(head.time_ms, &jiff::tz::TimeZone::system()),
        head.node,
        plural(head.apps.len(), "app"),
    )
}

/// Returns one line that states whether the backup can restore the cluster's secrets, certificates and users.
pub(super) fn describe_keys(head: &BackupHead, style: Style) -> String {
    if !head.encrypted_key.is_empty() {
        return format!("  restores keys and users with the recovery key {}", head.recovery_recipient);
    }
    if head.open {
        return "  no keys to restore: the cluster is insecure".to_owned();
    }
    format!(
        "{} no recovery key: this file cannot restore secrets, certificates or users into a new cluster; see \
         `flotilla cluster recovery-key create`",
        style.yellow("!")
    )
}

pub(super) fn as_json(backup: &Backup) -> Value {
    let head = &backup.head;
    json!({
        "clusterId": head.cluster_id,
        "clusterName": head.cluster_name,
        "index": head.index,
        "time": rfc3339(head.time_ms),
        "node": head.node,
        "version": head.version,
        "complete": !head.unled,
        "sha256": backup.digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>(),
        "apps": json::list(&head.apps, |app| {
            json!({ "name": app.name, "version": app.version, "listen": app.listen, "past": app.past })
        }),
        "nodes": head.nodes,
        "balancers": head.balancers,
        "restoresKeys": !head.encrypted_key.is_empty(),
        "recoveryKey": Some(&head.recovery_recipient).filter(|recipient| !recipient.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_backup_of_another_cluster_stays_until_its_apps_are_restored_and_is_then_copied() {
        let head = |id: &str, apps| BackupHead {
            cluster_id: id.to_owned(),
            apps: vec![flotilla_api::v1::BackupApp::default(); apps],
            ..BackupHead::default()
        };
        let directory = tempfile::tempdir().unwrap();
        let (name, old) =
            (format!("{}/fra", directory.path().display()), backup::write(&head("old", 1), b"fleet"));
        let copy = format!("{name}.old");
        write(&name, &old).unwrap();
        for (id, apps, expected) in
            [("old", 0, Some(None)), ("new", 0, None), ("new", 1, Some(Some(copy.clone())))]
        {
            assert_eq!(preserve_foreign(&name, &head(id, apps)).ok(), expected, "{id} {apps}");
        }
        assert_eq!(std::fs::read(copy).unwrap(), old);
    }

    #[test]
    fn a_file_is_replaced_atomically_and_is_readable_only_by_its_owner() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("fleet.backup");
        std::fs::write(&path, "an older one").unwrap();
        let link = directory.path().join("latest");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let contents = backup::write(&BackupHead::default(), b"fleet");
        write(link.to_str().unwrap(), &contents).unwrap();
        assert_eq!(read(path.to_str().unwrap()).unwrap().1, contents);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 2, "no temporary file is left behind");

        let missing_directory = directory.path().join("none/fleet.backup");
        for name in [missing_directory.to_str().unwrap(), directory.path().to_str().unwrap(), "/dev/null"] {
            write(name, &contents).unwrap_err();
        }
    }
}
