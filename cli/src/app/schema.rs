//! `flotilla app schema`: what an app spec may say.

use std::{fs, path::PathBuf};

use flotilla_spec::REFERENCE;

use crate::{
    args::GlobalArgs,
    exit::{Exit, Failure},
    output::Format,
};

pub(crate) mod annotated;
mod json;

/// Print a spec with every field, its default and what it is for
///
/// The output is a valid, small spec as it is: every field that may be left out is in a comment. With `-o json` it
/// is a JSON Schema, for completion in editors.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app schema | less
  flotilla app schema --file web.toml     to begin with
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
    created.map_err(|err| Failure::new(Exit::Failed, format!("write {}: {err}", path.display())))?;
    globals.output.note(format!("wrote {}", path.display()));
    Ok(Exit::Done)
}
