//! Converts a file without building the CLI: `cargo run -p flotilla-convert --example convert -- nginx nginx.conf`.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the output of a program")]

use std::{env, error::Error, fs, process::ExitCode};

use flotilla_convert::{Conversion, Reader, SourceError, SourceFile, haproxy, nginx, read_from_disk};

type Converter = fn(&SourceFile, Reader<'_>) -> Result<Conversion, SourceError>;

const LANGUAGES: &[(&str, Converter)] = &[("haproxy", haproxy::convert), ("nginx", nginx::convert)];

fn main() -> ExitCode {
    match convert() {
        Ok(conversion) => {
            print!("{}", conversion.specs);
            conversion.report().iter().for_each(|line| eprintln!("{line}"));
            conversion.errors.iter().for_each(|error| eprintln!("error: {error}"));
            ExitCode::from(u8::from(!conversion.is_complete()))
        }
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

fn convert() -> Result<Conversion, Box<dyn Error>> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [language, path] = arguments.as_slice() else { return Err("usage: convert LANGUAGE FILE".into()) };
    let (_, converter) = LANGUAGES.iter().find(|(name, _)| name == language).ok_or("unknown language")?;
    Ok(converter(&SourceFile::decode(path, &fs::read(path)?)?, &read_from_disk)?)
}
