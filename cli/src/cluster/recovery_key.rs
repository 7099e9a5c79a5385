//! The key that lets a backup restore encrypted data: creates it, keeps it beside the user's contexts, and finds it for
//! `restore` and `verify`. Also the `flotilla cluster recovery-key …` commands.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use clap::Subcommand;
use flotilla_api::{
    backup::{
        Backup, BackupKey,
        age::{Identity, Recipient},
    },
    v1::{SetRecoveryKeyRequest, ShowRecoveryKeyRequest},
};
use serde_json::json;

use crate::{
    client::{Client, cluster, store},
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

const ERROR_CODE: &str = "E0530";
/// Maximum number of bytes to read from a key file. One key with its comments takes fewer than 200.
const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum RecoveryKeyCommand {
    /// Replace the recovery key with a new one
    ///
    /// The private key is written as an age identity, and the cluster stores its public key. Keep a copy off the nodes and
    /// apart from the backups: together they contain every secret of the cluster. Earlier backups still need the earlier key.
    #[command(after_help = "Examples:
  flotilla cluster recovery-key create
  flotilla cluster recovery-key create fra.key")]
    Create {
        /// File to write the private key to, with mode 0600; it must not exist [default: one in ~/.config/flotilla/recovery-keys]
        file: Option<PathBuf>,
    },
    /// Use an existing age key as the recovery key
    #[command(after_help = "Examples:
  flotilla cluster recovery-key set \"$(cat fra.pub)\"")]
    Set {
        /// Public key as `age-keygen -y KEYFILE` prints it: age1…
        recipient: String,
    },
    /// Print the public key of the recovery key pair
    #[command(after_help = "Examples:
  flotilla cluster recovery-key show

Exits with 6 if no recovery key is set.")]
    Show,
}

pub(crate) async fn run(command: RecoveryKeyCommand, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    match command {
        RecoveryKeyCommand::Create { file } => {
            let (previous, name) = (current(&client).await?, client.cluster_status().await?.name);
            let key = NewKey::write(&name, file)?;
            key.install(previous.as_deref(), globals, &client).await?;
            report(&key.recipient, previous, globals)?;
            key.announce(globals);
        }
        RecoveryKeyCommand::Set { recipient } => {
            // Do not echo or send the argument before this check: it may be the private key.
            let recipient: Recipient = recipient.trim().parse().map_err(|_| {
                Failure::usage("the recovery key is not a valid age X25519 recipient")
                    .code(ERROR_CODE)
                    .help("`age-keygen -y KEYFILE` prints the recipient of a key; it starts with age1")
            })?;
            let previous = current(&client).await?;
            set(&recipient, globals, &client).await?;
            report(&recipient, previous, globals)?;
        }
        RecoveryKeyCommand::Show => {
            let recipient = current(&client).await?.ok_or_else(|| {
                Failure::new(Exit::NotFound, "the cluster has no recovery key yet")
                    .code(ERROR_CODE)
                    .help("the next `flotilla cluster backup` creates one")
            })?;
            globals.output.emit(
                "RecoveryKey",
                || json!({ "recipient": recipient }),
                |_| recipient.clone(),
            )?;
        }
    }
    Ok(Exit::Done)
}

/// Fetches the public half of the cluster's recovery key for backups, as an age recipient; `None` if there is no such
/// key. Fails if the cluster does not use mTLS.
pub(super) async fn current(client: &Client) -> Result<Option<String>, Failure> {
    let call = async |channel| cluster(channel).show_recovery_key(ShowRecoveryKeyRequest {}).await;
    Ok(Some(client.read(call).await?.recipient).filter(|recipient| !recipient.is_empty()))
}

/// Gives the secured cluster `name` a recovery key unless it has one.
pub(super) async fn ensure(name: &str, globals: &GlobalArgs, client: &Client) -> Result<(), Failure> {
    if current(client).await?.is_some() {
        return Ok(());
    }
    let key = NewKey::write(name, None)?;
    key.install(None, globals, client).await?;
    key.announce(globals);
    Ok(())
}

/// Like [`ensure`], for a command that has already secured the cluster. After a failure the first backup creates the key,
/// or fails.
pub(super) async fn ensure_or_postpone(name: &str, globals: &GlobalArgs, client: &Client) {
    if let Err(failure) = ensure(name, globals, client).await {
        globals
            .output
            .note(format!("No recovery key yet ({}): the first backup creates it", failure.message));
    }
}

/// A key that is in its file. The cluster must never encrypt to one that is stored nowhere.
pub(super) struct NewKey {
    pub(super) recipient: Recipient,
    path: PathBuf,
}

impl NewKey {
    /// Generates a key for the cluster `name`, in `file` or else in the user's [`directory`].
    pub(super) fn write(name: &str, file: Option<PathBuf>) -> Result<Self, Failure> {
        let fail = |message: String| Failure::usage(message).code(ERROR_CODE);
        let elsewhere = "choose a file with `flotilla cluster recovery-key create FILE`";
        let identity = Identity::generate();
        let (recipient, is_chosen) = (identity.to_public(), file.is_some());
        let path =
            file.or_else(|| Some(directory()?.join(file_name(name, &recipient)))).ok_or_else(|| {
                fail("cannot store a recovery key: neither HOME nor XDG_CONFIG_HOME is set".to_owned())
                    .help(elsewhere)
            })?;
        let created = match path.parent().filter(|_| !is_chosen) {
            Some(directory) => fs::DirBuilder::new().recursive(true).mode(0o700).create(directory),
            None => Ok(()),
        };
        created.and_then(|()| write_identity(&path, &identity)).map_err(|error| {
            let failure = fail(format!("failed to create the recovery key {}: {error}", path.display()));
            match error.kind() {
                io::ErrorKind::AlreadyExists if is_chosen => failure.help(
                    "a key file is never overwritten; to use the key in it, run `flotilla cluster recovery-key set`",
                ),
                _ => failure.help(elsewhere),
            }
        })?;
        Ok(Self { recipient, path })
    }

    /// Makes it the cluster's recovery key, in place of `previous`.
    async fn install(
        &self,
        previous: Option<&str>,
        globals: &GlobalArgs,
        client: &Client,
    ) -> Result<(), Failure> {
        let Err(failure) = set(&self.recipient, globals, client).await else { return Ok(()) };
        let is_rejected = failure.exit == Exit::Failed && failure.code.is_some();
        if is_rejected && current(client).await.is_ok_and(|now| now.as_deref() == previous) {
            fs::remove_file(&self.path)?;
            return Err(failure);
        }
        let retry = format!("flotilla cluster recovery-key set {}", self.recipient);
        Err(failure.help(format!("keep {}, and finish with `{retry}`", self.path.display())))
    }

    /// Also with `--quiet`, so that cron mails it.
    pub(super) fn announce(&self, globals: &GlobalArgs) {
        globals.output.eprint(&format!(
            "The recovery key is in {}\nKeep a copy off the nodes and apart from the backups: they restore secrets only with it",
            self.path.display()
        ));
    }
}

/// Where new keys are written, and where those of backups are looked for.
fn directory() -> Option<PathBuf> {
    Some(store::directory()?.with_file_name("recovery-keys"))
}

/// Clusters may have equal names, so a part of the public key follows.
fn file_name(cluster: &str, recipient: &Recipient) -> String {
    let is_plain = |char: &char| char.is_ascii_alphanumeric() || "-_".contains(*char);
    let cluster = String::from_iter(cluster.chars().filter(is_plain).take(64));
    format!("{cluster}-{:.16}.key", recipient.to_string())
}

/// Returns the file in the user's [`directory`] that has the private key of `recipient`, whatever its name.
pub(super) fn find(recipient: &str) -> Option<PathBuf> {
    let has_key = |path: &PathBuf| {
        path.is_file()
            && read_identities(path)
                .is_ok_and(|all| all.iter().any(|it| it.to_public().to_string() == recipient))
    };
    fs::read_dir(directory()?).ok()?.flatten().map(|entry| entry.path()).find(has_key)
}

fn read_identities(path: &Path) -> io::Result<Vec<Identity>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    let text =
        flotilla_spec::decode_text(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
    Ok(text.lines().filter_map(|line| line.trim().parse().ok()).collect())
}

async fn set(recipient: &Recipient, globals: &GlobalArgs, client: &Client) -> Result<(), Failure> {
    let request =
        SetRecoveryKeyRequest { request: Some(client.request_id()), recipient: recipient.to_string() };
    let call = async |channel| cluster(channel).set_recovery_key(request.clone()).await;
    client.write(globals.request_timeout(), call).await.map(drop)
}

fn report(recipient: &Recipient, previous: Option<String>, globals: &GlobalArgs) -> Result<(), Failure> {
    let recipient = recipient.to_string();
    let is_changed = previous.as_ref() != Some(&recipient);
    let previous = previous.filter(|_| is_changed);
    globals.output.emit_change(
        is_changed,
        "RecoveryKey",
        || json!({ "recipient": recipient, "previous": previous }),
        |style| format!("{} new backups use the recovery key {recipient}", style.green("✓")),
    )?;
    if let Some(previous) = previous {
        globals.output.eprint(&format!("! earlier backups still need the previous key, {previous}"));
    }
    Ok(())
}

/// Writes the cluster's recovery key (an age private key) to a file, in the format of age-keygen.
fn write_identity(path: &Path, identity: &Identity) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let (public, secret) = (identity.to_public(), identity.to_secret_string());
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    writeln!(file, "# Flotilla recovery key\n# public key: {public}\n{secret}")
        .and_then(|()| file.sync_all())
        .and_then(|()| File::open(directory)?.sync_all())
        .inspect_err(|_| drop(fs::remove_file(path)))
}

/// Decrypts the data key of a backup with one of the age identities in the file at `path`.
pub(super) fn decrypt(backup: &Backup, path: &Path) -> Result<BackupKey, Failure> {
    let fail = |message: String| Failure::usage(message).code(ERROR_CODE);
    let (head, name) = (&backup.head, path.display());
    if head.encrypted_key.is_empty() {
        return Err(fail("the backup was made without a recovery key, so it cannot restore keys".to_owned())
            .help("leave out --recovery-key to restore everything else"));
    }
    let identities = read_identities(path)
        .map_err(|error| fail(format!("failed to read the recovery key {name}: {error}")))?;
    if identities.is_empty() {
        return Err(fail(format!("{name} contains no age identity (a line AGE-SECRET-KEY-1…)"))
            .help("a key file with a passphrase must be decrypted first: --recovery-key <(age -d FILE)"));
    }
    let recipient = &head.recovery_recipient;
    let Some(identity) = identities.iter().find(|identity| identity.to_public().to_string() == *recipient)
    else {
        let found = identities[0].to_public();
        return Err(fail(format!(
            "wrong recovery key: the backup needs {recipient}, but {name} has {found}"
        ))
        .help("use the key that was set when the backup was made"));
    };
    let decrypted = identity.decrypt(&head.encrypted_key);
    decrypted.and_then(|bytes| BackupKey::from_bytes(&bytes, &backup.body)).ok_or_else(|| {
        Failure::usage("the backup was modified after it was written: it does not match its encrypted key")
            .code("E0520")
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use flotilla_api::{backup, v1::BackupHead};

    use super::*;

    fn backup_for(identity: &Identity, body: &[u8]) -> Backup {
        let key = BackupKey::new([7; 32], body).to_bytes();
        let head = BackupHead {
            recovery_recipient: identity.to_public().to_string(),
            encrypted_key: identity.to_public().encrypt(&key).unwrap(),
            ..BackupHead::default()
        };
        backup::read(&backup::write(&head, body)).unwrap()
    }

    #[test]
    fn a_key_file_is_private_and_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let (path, identity) = (directory.path().join("key"), Identity::generate());
        write_identity(&path, &identity).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let error = write_identity(&path, &Identity::generate()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(decrypt(&backup_for(&identity, b"fleet"), &path).unwrap().data_key(), [7; 32]);
    }

    #[test]
    fn each_reason_why_a_key_does_not_decrypt_has_its_own_error() {
        let (right, wrong) = (Identity::generate(), Identity::generate());
        let [right_text, wrong_text] = [&right, &wrong].map(Identity::to_secret_string);
        let good = backup_for(&right, b"fleet");
        let modified = Backup { body: b"fleet with another admin".to_vec(), ..good.clone() };
        let keyless = Backup { head: BackupHead::default(), ..good.clone() };
        let file = tempfile::NamedTempFile::new().unwrap();
        for (backup, text, expected) in [
            (&good, format!("# old\r\n{wrong_text}\r\n\r\n{right_text}\r\n"), None),
            (&good, format!("\u{feff}{right_text}"), None),
            // UTF-16, as PowerShell writes it.
            (&good, right_text.chars().flat_map(|char| [char, '\0']).collect(), None),
            (&good, wrong_text.clone(), Some("wrong recovery key")),
            (&good, right.to_public().to_string(), Some("contains no age identity")),
            (&good, right_text[..60].to_owned(), Some("contains no age identity")),
            (&modified, right_text.clone(), Some("was modified")),
            (&keyless, right_text.clone(), Some("made without a recovery key")),
        ] {
            fs::write(file.path(), text).unwrap();
            let message = decrypt(backup, file.path()).err().map(|failure| failure.message);
            assert_eq!(message.is_some(), expected.is_some(), "{message:?}");
            let message = message.unwrap_or_default();
            assert!(message.contains(expected.unwrap_or_default()), "{message}");
            assert!(!message.contains(&right_text[..40]) && !message.contains(&wrong_text[..40]));
        }
    }
}
