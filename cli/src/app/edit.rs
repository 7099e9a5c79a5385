//! `flotilla app edit`: opens the spec of an app in an editor, and applies the result.

use std::{env, fs, path::Path, process::Command};

use anyhow::Context as _;
use flotilla_api::v1::{ApplyAppsReply, Sender};
use flotilla_spec::{AppSpec, SYNC_LABEL, to_toml};

use super::{
    apply::{self, Wait},
    describe, get,
};
use crate::{
    client::Client,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    spec_file,
};

/// Edit the spec of an app, apply it and wait until it is serving
///
/// The editor is the command in VISUAL or EDITOR, or else vi. Nothing is applied if the app has changed in the meantime.
/// If the edited spec is rejected or its rollout fails, its file is kept.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app edit web")]
pub(crate) struct Args {
    /// Name of the app
    app: String,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let description = describe(&globals.current_client().await?, &args.app).await?;
    let version = description.app.as_ref().map_or(0, |app| app.version);
    let spec = AppSpec::from_json(get::current_spec(globals, &description))
        .context("failed to parse the spec returned by the node")?;
    if let Some(sync) = spec.labels.get(SYNC_LABEL) {
        globals.output.note(format!("! sync `{sync}` manages this app, and will overwrite the edit"));
    }
    // Only the user can read the file.
    let file = tempfile::Builder::new().prefix(&format!("{}-", spec.name)).suffix(".toml").tempfile()?;
    let (file, original) = (file.into_temp_path(), to_toml(&spec));
    fs::write(&file, &original)?;
    run_editor(&file)?;
    let edited = fs::read(&file)?;
    if edited == original.as_bytes() || edited.trim_ascii().is_empty() {
        globals.output.note(format!("= {} is unchanged", spec.name));
        return Ok(Exit::Done);
    }
    // The earlier connection may have timed out while the editor was open.
    let mut client = globals.client();
    match submit(&client, globals, &file, &spec, version).await {
        Ok(reply) => {
            let exit = apply::wait_and_report(globals, &mut client, &reply.apps, Wait::Serving).await?;
            if exit == Exit::Failed {
                let kept = file.keep().map_err(|error| error.error)?;
                globals.output.eprint(&format!("your edit is saved in {}", kept.display()));
            }
            Ok(exit)
        }
        Err(failure) => {
            let kept = file.keep().map_err(|error| error.error)?;
            globals.output.eprint(&format!(
                "your edit is saved; compare it with the current spec: flotilla app plan -f {}",
                kept.display()
            ));
            Err(failure)
        }
    }
}

/// Runs the user's editor on `file`. The command goes through the shell, because it may have arguments: `code --wait`.
fn run_editor(file: &Path) -> Result<(), Failure> {
    let mut configured = ["VISUAL", "EDITOR"].into_iter().filter_map(|name| env::var(name).ok());
    let editor = configured.find(|editor| !editor.trim().is_empty()).unwrap_or_else(|| "vi".to_owned());
    let status = Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(file).status()?;
    match status.success() {
        true => Ok(()),
        false => Err(Failure::new(
            Exit::Failed,
            format!("the editor `{editor}` failed ({status}); nothing was changed"),
        )
        .help("set EDITOR to the command of your editor")),
    }
}

/// Applies an app spec file that the user has edited. `original` is the spec before the edit. Fails unless the file
/// contains only that same app, and the app is still at `version` in the cluster.
async fn submit(
    client: &Client,
    globals: &GlobalArgs,
    file: &Path,
    original: &AppSpec,
    version: u64,
) -> Result<ApplyAppsReply, Failure> {
    let specs = spec_file::read_all(&[file.display().to_string()], &globals.output)?;
    if specs.has_settings() || !matches!(&specs.apps[..], [edited] if edited.name == original.name) {
        return Err(Failure::usage(format!("the edited file must contain only the app `{}`", original.name)));
    }
    spec_file::warn(&specs, &globals.output);
    let changes = apply::app_changes(&specs.apps, Some(version))?;
    apply::upload(globals, client, &specs, &changes, Sender::User).await?;
    apply::send(globals, client, changes, Sender::User, apply::Pace::AsSpecified).await
}
