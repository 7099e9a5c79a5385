//! Backup files on this machine: written whole or not at all, and read only when they are whole.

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
    json,
    output::Style,
    view::{moment, plural, rfc3339},
};

/// `-`: stdout. A file of that name is replaced once the new one is on the disk.
pub(super) fn write(name: &str, bytes: &[u8]) -> Result<(), Failure> {
    if name == "-" {
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes)?;
        return Ok(stdout.flush()?);
    }
    let path = Path::new(name);
    match std::fs::metadata(path) {
        Ok(there) if !there.is_file() => {
            Err(Failure::usage(format!("{name} is no file")).help("name a file, or - for stdout"))
        }
        Ok(_) | Err(_) => replace(path, bytes)
            .map_err(|err| Failure::new(Exit::Failed, format!("write {name}: {err}; no backup was made"))),
    }
}

/// Only its owner may read it: an app's spec may have passwords and keys in it.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // Through a link: the file behind it is meant.
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let folder = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
        Some(_) | None => PathBuf::from("."),
    };
    let mut file = tempfile::Builder::new().prefix(".flotilla-backup-").tempfile_in(&folder)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    File::open(folder)?.sync_all()
}

/// `-`: stdin. With the bytes as they are, for a node.
pub(super) fn read(name: &str) -> Result<(Backup, Vec<u8>), Failure> {
    let bytes = match name {
        "-" if io::stdin().is_terminal() => {
            return Err(Failure::usage("- is stdin, and nothing comes from there").help("name a file"));
        }
        "-" => all(io::stdin().lock()),
        name => File::open(name).and_then(all),
    };
    let bytes = bytes.map_err(|err| Failure::usage(format!("read {name}: {err}")))?;
    let named = if name == "-" { "what came from stdin" } else { name };
    match backup::read(&bytes) {
        Ok(backup) => Ok((backup, bytes)),
        Err(why) => Err(Failure::usage(format!("{named} {why}")).code("E0520")),
    }
}

fn all(from: impl io::Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// `fra at index 18442, of 2026-12-18 16:55:03, by n2: 15 apps, 1 balancer`
pub(super) fn describe(head: &BackupHead) -> String {
    let balancers = match head.balancers.len() {
        0 => String::new(),
        count => format!(", {}", plural(count, "balancer")),
    };
    format!(
        "{} at index {}, of {}, by {}: {}{balancers}",
        head.cluster_name,
        head.index,
        moment(head.time_ms, &jiff::tz::TimeZone::system()),
        head.node,
        plural(head.apps.len(), "app"),
    )
}

/// One line that says whether the backup can restore keys.
pub(super) fn describe_keys(head: &BackupHead, style: Style) -> String {
    if !head.encrypted_key.is_empty() {
        return format!("  restores keys and users with the recovery key {}", head.recovery_recipient);
    }
    if head.open {
        return "  no keys to restore: the cluster is open".to_owned();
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
    fn a_file_is_replaced_whole_and_for_its_owner_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("fleet.backup");
        std::fs::write(&path, "an older one").unwrap();
        let link = folder.path().join("latest");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let whole = backup::write(&BackupHead::default(), b"fleet");
        write(link.to_str().unwrap(), &whole).unwrap();
        assert_eq!(read(path.to_str().unwrap()).unwrap().1, whole);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 2, "nothing is left beside it");

        let nowhere = folder.path().join("none/fleet.backup");
        for name in [nowhere.to_str().unwrap(), folder.path().to_str().unwrap(), "/dev/null"] {
            write(name, &whole).unwrap_err();
        }
    }
}
