//! `flotilla cluster verify` checks a backup file and shows its contents.

use std::path::PathBuf;

use flotilla_api::v1::BackupApp;

use super::{backup_file, recovery_key};
use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::plural,
    table::{self, number, text},
};

/// Verify a backup and show its contents, without contacting a node
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla cluster verify /var/backups/fra.flotilla
  flotilla cluster verify fra.flotilla --recovery-key fra.key
  ssh vault 'cat fra.flotilla' | flotilla cluster verify -
  flotilla cluster verify fra.flotilla -o json | jq -r '.apps[].name'

Exits with 2 if the file is truncated, modified, from a newer version or not a backup, or if the recovery key is wrong.")]
pub(crate) struct Args {
    /// File written by `cluster backup`, or - for stdin
    #[arg(value_name = "FILE|-")]
    file: String,
    /// File with the recovery key that must decrypt the backup [default: the matching one in ~/.config/flotilla/recovery-keys]
    #[arg(long, value_name = "KEYFILE")]
    recovery_key: Option<PathBuf>,
}

pub(crate) fn run(args: &Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    const COLUMNS: [&str; 4] = ["APP", "VERSION", "HISTORY", "LISTEN"];
    let file = backup_file::read(&args.file)?;
    file.warn_of_missing(&globals.output);
    let backup = &file.backup;
    if let Some(path) =
        args.recovery_key.clone().or_else(|| recovery_key::find(&backup.head.recovery_recipient))
    {
        recovery_key::decrypt(backup, &path)?;
        globals.output.note(format!("✓ {} decrypts the backup", path.display()));
    } else if !backup.head.encrypted_key.is_empty() {
        globals
            .output
            .note("The recovery key is not on this machine; --recovery-key KEYFILE checks your copy");
    }
    let row = |app: &BackupApp| {
        vec![
            text(&app.name),
            number(app.version.to_string()),
            number(app.past.to_string()),
            text(app.listen.join(" ")),
        ]
    };
    globals.output.emit(
        "Backup",
        || backup_file::as_json(&file),
        |style| {
            let head = &backup.head;
            let mut out = format!("{} intact: {}\n", style.green("✓"), backup_file::describe(head));
            out += &format!("  cluster {}, {}", head.cluster_id, plural(head.nodes.len(), "node"));
            out += &format!(" ({}), written by version {}\n", head.nodes.join(", "), head.version);
            out += &format!("{}\n", backup_file::describe_keys(head, style));
            if head.unled {
                out += &format!(
                    "{} {} had no leader at the time: the latest changes may be missing\n",
                    style.yellow("!"),
                    head.node
                );
            }
            if !head.apps.is_empty() {
                let headers = globals.output.headers.then_some(&COLUMNS[..]);
                out += &table::render(style, headers, head.apps.iter().map(row).collect());
            }
            out
        },
    )?;
    Ok(Exit::Done)
}
