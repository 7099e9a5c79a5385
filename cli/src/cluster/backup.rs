//! `flotilla cluster backup`: saves a backup of the cluster state.

use std::io::{self, IsTerminal as _, Write as _};

use flotilla_api::v1::BackupRequest;
use tempfile::NamedTempFile;
use tokio::time::timeout;

use super::{
    backup_file::{self, BackupFile},
    recovery_key::{self, NewKey},
};
use crate::{
    client::{Client, cluster},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    style::Style,
};

/// Write the state of the cluster to a file: apps, bundles, ports, balancers, users, and encrypted secrets and certificates
///
/// Any node that has a leader can create the backup. The file has a checksum, and replaces an existing file only once it is complete. It
/// contains the specs unredacted, so only its owner can read it. Its secrets and private keys are encrypted for the recovery key; a
/// cluster that has none gets one now.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster backup /var/backups/fra.flotilla
  flotilla cluster backup - | ssh vault 'cat > fra.flotilla'
  flotilla cluster verify /var/backups/fra.flotilla")]
pub(crate) struct Args {
    /// File to write the backup to, or - for stdout
    #[arg(value_name = "FILE|-")]
    file: String,
    /// Also write the backup if the cluster has no leader or has lost a bundle; it may then lack the latest changes
    #[arg(long)]
    allow_stale: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    if args.file == "-" && io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write a backup to a terminal")
            .help("redirect it to a file or a pipe"));
    }
    let client = globals.client();
    // This only chooses a node that has a leader. The backup reports its own errors.
    client.find_leader().await?;
    let (mut file, mut received) = download(&args, globals, &client, BackupRequest::default()).await?;
    let head = &received.backup.head;
    if backup_file::lacks_keys(head) && (!head.unled || args.allow_stale) {
        let mut request = BackupRequest::default();
        if head.unled {
            let key = NewKey::write(&head.cluster_name, None)?;
            key.announce(globals);
            request.stale_recipient = key.recipient.to_string();
        } else {
            recovery_key::ensure(&head.cluster_name, globals, &client).await?;
        }
        (file, received) = download(&args, globals, &client, request).await?;
    }
    let backup = &received.backup;
    if backup.head.unled && !args.allow_stale {
        let message = format!(
            "nothing was written: {} has no leader, so it may lack the latest changes",
            backup.head.node
        );
        return Err(Failure::new(Exit::NoLeader, message)
            .help("try again when the cluster has a leader, or write to a new file with --allow-stale"));
    }
    if received.listed.lacks_current && !args.allow_stale {
        let message =
            "nothing was written: no reachable node has an intact copy of a bundle that an app serves";
        return Err(Failure::new(Exit::Failed, message).code("E0531").help(
            "`flotilla status` names the app: apply it again, or write to a new file with --allow-stale",
        ));
    }
    if backup_file::lacks_keys(&backup.head) && !args.allow_stale {
        return Err(Failure::new(Exit::Failed, "nothing was written: the node did not use the recovery key")
            .code("E0530")
            .help("try again"));
    }
    if let Some(copy) = backup_file::preserve_foreign(&args.file, &backup.head)? {
        globals
            .output
            .note(format!("! {} was the backup of another cluster; it is kept as {copy}", args.file));
    }
    backup_file::finish(&args.file, file)?;
    received.warn_of_missing(&globals.output);
    if backup.head.unled {
        globals.output.note(format!(
            "! {} has no leader: the most recently committed changes may be missing",
            backup.head.node
        ));
    }
    let text = |style: Style| {
        let (summary, keys) =
            (backup_file::describe(&backup.head), backup_file::describe_keys(&backup.head, style));
        format!("{} backup of {summary}\n{keys}", style.green("✓"))
    };
    if args.file == "-" {
        globals.output.note(text(globals.output.stderr));
        return Ok(Exit::Done);
    }
    globals.output.emit("Backup", || backup_file::as_json(&received), text)?;
    Ok(Exit::Done)
}

async fn download(
    args: &Args,
    globals: &GlobalArgs,
    client: &Client,
    request: BackupRequest,
) -> Result<(NamedTempFile, BackupFile), Failure> {
    // The caller checks whether the file is complete.
    let request = BackupRequest { allow_stale: true, ..request };
    let fetch = async |channel| {
        cluster(channel).backup(flotilla_api::migration::outgoing(tonic::Request::new(request.clone()))).await
    };
    let mut parts = client.read(fetch).await?;
    let interrupted = |reason: &str| {
        let message = format!("the backup failed, and nothing was written: {reason}");
        Failure::new(Exit::Unreachable, message).help("try again, on this node or any other")
    };
    let mut file = backup_file::create(&args.file)?;
    loop {
        match timeout(globals.request_timeout(), parts.message()).await {
            Ok(Ok(Some(part))) => file.write_all(&part.data).map_err(backup_file::write_error(&args.file))?,
            Ok(Ok(None)) => break,
            Ok(Err(status)) => return Err(interrupted(status.message())),
            Err(_) => return Err(interrupted("timed out waiting for data from the node")),
        }
    }
    let received = backup_file::verify(file.reopen()?)?;
    Ok((file, received.map_err(|reason| interrupted(&format!("the received data {reason}")))?))
}
