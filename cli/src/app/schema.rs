//! `flotilla app schema`: prints the reference of the app spec format.

use std::{fs, path::PathBuf};

use flotilla_spec::REFERENCE;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
    output::Format,
};

pub(crate) mod annotated;
mod json;

/// Print an annotated spec with every field, its default and its purpose
///
/// The output is a valid minimal spec: all optional fields are commented out. With `-o json` it is a JSON Schema, for
/// completion in editors.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app schema | less
  flotilla app schema --file web.toml     start a new spec
  flotilla app schema -o json > flotilla.schema.json")]
pub(crate) struct Args {
    /// Write to this file instead of stdout; fails if the file exists
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
}

pub(crate) fn run(args: &Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let text = match globals.output.format {
        Format::Json => format!("{:#}\n", json::schema()),
        Format::Table | Format::Wide => REFERENCE.to_owned(),
    };
    let Some(path) = &args.file else {
        globals.output.print(&text)?;
        return Ok(Exit::Done);
    };
    let created =
        fs::File::create_new(path).and_then(|mut file| std::io::Write::write_all(&mut file, text.as_bytes()));
    created
        .map_err(|err| Failure::new(Exit::Failed, format!("failed to write {}: {err}", path.display())))?;
    globals.output.note(format!("wrote {}", path.display()));
    Ok(Exit::Done)
}
