//! `flotilla app convert`: converts the configuration of another proxy to app specs.

mod fproxy;

use std::{
    fs,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use flotilla_convert::{Conversion, NoteKind, SourceError, SourceFile, haproxy, nginx, read_from_disk};

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

/// More input is an error: it is not a configuration.
const INPUT_BYTES_MAX: u64 = 64 << 20;

/// Convert the configuration of another proxy to app specs
///
/// Prints the specs to stdout. Prints to stderr a note for each directive that behaves differently or is left out, and
/// the commands and node settings that the specs need. Where a directive that guards or routes requests cannot be
/// converted, the specs reject those requests. Exits with 1 in that case, and if the specs must be corrected before they
/// can be applied.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app convert --from nginx nginx.conf > apps.toml
  nginx -T | flotilla app convert --from nginx - > apps.toml
  flotilla app convert --from haproxy haproxy.cfg > apps.toml
  flotilla app convert --from fproxy config.json > apps.toml
  flotilla app convert --from fproxy config.json | flotilla app apply -f -")]
pub(crate) struct Args {
    /// Proxy that the file was written for
    #[arg(long, value_enum)]
    from: SourceProxy,
    /// Configuration file to convert, or - for stdin
    file: PathBuf,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SourceProxy {
    /// nginx.conf with its includes, a file with only server blocks, or the output of `nginx -T`
    Nginx,
    /// haproxy.cfg
    Haproxy,
    /// The JSON file of fproxy, a small TCP proxy
    Fproxy,
}

pub(crate) fn run(args: &Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (name, bytes) = read(&args.file)?;
    let convert = match args.from {
        SourceProxy::Nginx => nginx::convert,
        SourceProxy::Haproxy => haproxy::convert,
        SourceProxy::Fproxy => return fproxy::run(&name, &bytes, globals),
    };
    let conversion = SourceFile::decode(&name, &bytes)
        .and_then(|file| convert(&file, &read_from_disk))
        .map_err(source_failure)?;
    globals.output.print_file(&conversion.specs)?;
    // The notes are part of the result, so `--quiet` keeps them.
    for line in conversion.report() {
        globals.output.eprint(&line);
    }
    if conversion.is_complete() { Ok(Exit::Done) } else { Err(incomplete(&conversion)) }
}

/// Returns the name of the input for messages, and its content.
fn read(path: &Path) -> Result<(String, Vec<u8>), Failure> {
    let is_stdin = path == Path::new("-");
    let name = if is_stdin { "<stdin>".to_owned() } else { path.display().to_string() };
    let mut bytes = Vec::new();
    let result = match is_stdin {
        true => io::stdin().lock().take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes),
        false => fs::File::open(path).and_then(|file| file.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes)),
    };
    match result {
        Ok(length) if length as u64 <= INPUT_BYTES_MAX => Ok((name, bytes)),
        Ok(_) => Err(Failure::usage(format!("failed to read {name}: it is larger than 64 MiB"))),
        Err(error) => Err(Failure::usage(format!("failed to read {name}: {error}"))),
    }
}

fn source_failure(error: SourceError) -> Failure {
    let failure = Failure::usage(error.to_string());
    error.help.into_iter().fold(failure, Failure::help)
}

fn incomplete(conversion: &Conversion) -> Failure {
    let fails_closed = conversion.notes.iter().any(|note| note.kind == NoteKind::FailsClosed);
    let failure = match conversion.errors.is_empty() {
        true => Failure::new(Exit::Failed, "the specs reject requests that the other proxy may serve"),
        false => Failure::new(Exit::Failed, "the specs must be corrected before they can be applied"),
    };
    let advice =
        fails_closed.then(|| "resolve each note that says `fails closed` before you move traffic".to_owned());
    conversion.errors.iter().cloned().chain(advice).fold(failure, Failure::help)
}
