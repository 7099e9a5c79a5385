//! Local backup files: written atomically, and verified when read.

use std::{
    fs::File,
    io::{self, BufReader, IsTerminal as _, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use flotilla_api::{
    backup::{self, BYTES_MAX, Backup, BackupError},
    v1::{BackupBundles, BackupHead},
};
use flotilla_bundle::Verifier;
use flotilla_spec::BundleId;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::{
    exit::{Exit, Failure},
    humanize::{local_time, plural, rfc3339},
    json,
    output::Output,
    style::Style,
};

/// A backup file that has been verified.
pub(super) struct BackupFile {
    pub(super) backup: Backup,
    /// The part before the bundles, to send to a node.
    pub(super) bytes: Vec<u8>,
    /// Each with its offset in `file`.
    pub(super) bundles: Vec<(BundleId, u64)>,
    pub(super) listed: BackupBundles,
    pub(super) file: File,
}

/// Creates an unfinished backup beside the file `name`, or a temporary one for `-`. Only its owner can read it, because app
/// specs may contain passwords and keys.
pub(super) fn create(name: &str) -> Result<NamedTempFile, Failure> {
    if name != "-" && std::fs::metadata(name).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(
            Failure::usage(format!("{name} is not a regular file")).help("specify a file, or - for stdout")
        );
    }
    let directory = if name == "-" { std::env::temp_dir() } else { locate(name).1 };
    tempfile::Builder::new().prefix(".flotilla-backup-").tempfile_in(directory).map_err(write_error(name))
}

/// Atomically replaces the file `name` by a backup from [`create`], or copies that to stdout.
pub(super) fn finish(name: &str, file: NamedTempFile) -> Result<(), Failure> {
    if name == "-" {
        let mut stdout = io::stdout().lock();
        io::copy(&mut file.reopen()?, &mut stdout)?;
        return Ok(stdout.flush()?);
    }
    let (path, directory) = locate(name);
    let replace = || {
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(directory)?.sync_all()
    };
    replace().map_err(write_error(name))
}

pub(super) fn write_error(name: &str) -> impl Fn(io::Error) -> Failure {
    move |err| Failure::new(Exit::Failed, format!("failed to write {name}: {err}; no backup was made"))
}

/// Returns the file and its directory. A link's target is replaced, and not the link.
fn locate(name: &str) -> (PathBuf, PathBuf) {
    let path = Path::new(name).canonicalize().unwrap_or_else(|_| name.into());
    let directory =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(".".as_ref()).to_owned();
    (path, directory)
}

/// Protects the file if it is the backup of another cluster. Fails while the cluster that wrote `new` lacks its apps, and
/// otherwise returns the name of a copy: equal app names do not show that its secrets and users were restored.
pub(super) fn preserve_foreign(name: &str, new: &BackupHead) -> Result<Option<String>, Failure> {
    let is_file = name != "-" && Path::new(name).is_file();
    let Some(Ok(Ok(old))) = is_file.then(|| File::open(name).and_then(read_state)) else { return Ok(None) };
    let old = old.backup.head;
    if old.cluster_id == new.cluster_id {
        return Ok(None);
    }
    if old.apps.iter().all(|app| new.apps.iter().any(|one| one.name == app.name)) {
        let copy = format!("{name}.{}", old.cluster_id);
        let mut file = create(&copy)?;
        io::copy(&mut File::open(name)?, &mut file).map_err(write_error(&copy))?;
        return finish(&copy, file).map(|()| Some(copy));
    }
    let message = format!(
        "nothing was written: {name} is the backup of another cluster, with apps that this one lacks"
    );
    Err(Failure::new(Exit::Failed, message).help("restore it first, move it away, or write to another file"))
}

/// Reads and verifies a backup from the file `name`, or from stdin for `-`.
pub(super) fn read(name: &str) -> Result<BackupFile, Failure> {
    if name == "-" && io::stdin().is_terminal() {
        return Err(
            Failure::usage("cannot read a backup from stdin: it is a terminal").help("specify a file")
        );
    }
    let file = match name {
        "-" => spool(io::stdin().lock()),
        name => {
            File::open(name).and_then(|file| if file.metadata()?.is_file() { Ok(file) } else { spool(file) })
        }
    };
    let verified =
        file.and_then(verify).map_err(|err| Failure::usage(format!("failed to read {name}: {err}")))?;
    let source = if name == "-" { "the data on stdin" } else { name };
    verified.map_err(|reason| Failure::usage(format!("{source} {reason}")).code("E0520"))
}

/// Copies a pipe to a file, which can be read twice. An endless one is cut off.
fn spool(mut pipe: impl io::Read) -> io::Result<File> {
    let (mut file, start) = (tempfile::tempfile()?, read_limited(&mut pipe)?);
    file.write_all(&start)?;
    let listed = backup::bundles(&start).into_iter().flat_map(|(list, _)| list.included);
    io::copy(
        &mut pipe.take(listed.filter_map(|id| id.parse().ok()).map(|id: BundleId| id.size).sum()),
        &mut file,
    )?;
    Ok(file)
}

/// The inner error continues a sentence that starts with the name of the file.
pub(super) fn verify(file: File) -> io::Result<Result<BackupFile, String>> {
    let mut found = match read_state(file)? {
        Ok(found) => found,
        Err(reason) => return Ok(Err(reason.to_string())),
    };
    let expected = found.bundles.last().map_or(found.bytes.len() as u64, |(id, offset)| offset + id.size);
    match found.file.metadata()?.len() {
        length if length < expected => {
            return Ok(Err(BackupError::CutOff { found: length, expected }.to_string()));
        }
        length if length > expected => return Ok(Err(BackupError::TooLong(length - expected).to_string())),
        _ => found.file.seek(SeekFrom::Start(found.bytes.len() as u64))?,
    };
    for &(id, _) in &found.bundles {
        match io::copy(
            &mut BufReader::with_capacity(1 << 20, (&found.file).take(id.size)),
            &mut Verifier::new(id),
        ) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Ok(Err(format!("was altered or damaged in the bundle {id}: {error}")));
            }
            result => result?,
        };
    }
    Ok(Ok(found))
}

/// Verifies only the part before the bundles.
fn read_state(mut file: File) -> io::Result<Result<BackupFile, BackupError>> {
    file.rewind()?;
    let mut bytes = read_limited(&file)?;
    let (list, end) = backup::bundles(&bytes).unwrap_or_else(|| (Default::default(), bytes.len()));
    bytes.truncate(end);
    bytes.shrink_to_fit();
    let (mut bundles, mut offset) = (Vec::new(), bytes.len() as u64);
    for id in list.included.iter().filter_map(|id| id.parse::<BundleId>().ok()) {
        bundles.push((id, offset));
        offset += id.size;
    }
    Ok(backup::read(&bytes).map(|backup| BackupFile { backup, bytes, bundles, listed: list, file }))
}

fn read_limited(reader: impl io::Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

impl BackupFile {
    pub(super) fn warn_of_missing(&self, output: &Output) {
        for id in &self.listed.missing {
            output
                .eprint(&format!("! the backup lacks the bundle {id}, of which no node had an intact copy"));
        }
    }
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

/// Whether the backup is of a secured cluster that had no recovery key.
pub(super) fn lacks_keys(head: &BackupHead) -> bool {
    head.encrypted_key.is_empty() && !head.open
}

/// Returns one line that states what the backup needs to restore the cluster's secrets, certificates and users.
pub(super) fn describe_keys(head: &BackupHead, style: Style) -> String {
    if lacks_keys(head) {
        let mark = style.yellow("!");
        return format!("{mark} no recovery key: only the cluster that wrote it can restore its secrets");
    }
    match head.encrypted_key.is_empty() {
        true => "  no keys to restore: the cluster is insecure".to_owned(),
        false => format!("  restores keys and users with the recovery key {}", head.recovery_recipient),
    }
}

pub(super) fn as_json(BackupFile { backup, listed, .. }: &BackupFile) -> Value {
    let head = &backup.head;
    json!({
        "clusterId": head.cluster_id,
        "clusterName": head.cluster_name,
        "index": head.index,
        "time": rfc3339(head.time_ms),
        "node": head.node,
        "version": head.version,
        "complete": !head.unled && !listed.lacks_current,
        "missingBundles": listed.missing,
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

    fn write(name: &str, bytes: &[u8]) -> Result<(), Failure> {
        let mut file = create(name)?;
        file.write_all(bytes)?;
        finish(name, file)
    }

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
        assert_eq!(read(path.to_str().unwrap()).unwrap().bytes, contents);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 2, "no temporary file is left behind");

        let missing_directory = directory.path().join("none/fleet.backup");
        for name in [missing_directory.to_str().unwrap(), directory.path().to_str().unwrap(), "/dev/null"] {
            write(name, &contents).unwrap_err();
        }
    }
}
