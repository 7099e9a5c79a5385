//! Writes to stdout and stderr, and chooses the style of each stream once.
//!
//! Data goes to stdout; progress, hints and errors go to stderr. A stream is coloured or animated only if *that stream*
//! is a terminal, so `flotilla app list 2>log | less` works as expected for both. The subcommands decide what is
//! written.

use std::{
    env,
    ffi::OsStr,
    io::{self, IsTerminal, Write},
    path::PathBuf,
    sync::{Mutex, PoisonError},
};

use clap::{
    Arg, Command, ValueEnum,
    builder::{EnumValueParser, PossibleValue, TypedValueParser},
};
use serde_json::{Value, json};

use crate::{exit::Failure, style::Style};

pub(crate) mod sanitize;

/// The `apiVersion` of every JSON document that the CLI prints. Within one version, fields are only ever added.
const API_VERSION: &str = "flotilla/v1";

/// The name of the cluster that the command has written to last.
static CLUSTER: Mutex<Option<String>> = Mutex::new(None);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Format {
    #[default]
    Table,
    Wide,
    Json,
}

/// The output formats that the CLI flag `-o` accepts. YAML and TOML are for app specs only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputArg {
    #[default]
    Table,
    Wide,
    Json,
    Yaml,
    Toml,
    Short,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ColorChoice {
    #[default]
    Auto,
    Always,
    Never,
}

/// The value of the output flag `-o`: an output format or, for `debug dump`, the file to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OutputTarget {
    Format(OutputArg),
    File(PathBuf),
}

/// Parses the CLI flag `-o`, which takes an output format or a file. A value that contains `.` or `/`, or is `-`, is a
/// file. Help and completion list only the formats.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OutputTargetParser;

impl TypedValueParser for OutputTargetParser {
    type Value = OutputTarget;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<OutputTarget, clap::Error> {
        let text = value.to_string_lossy();
        if text == "-" || text.contains(['.', '/']) {
            return Ok(OutputTarget::File(value.into()));
        }
        EnumValueParser::<OutputArg>::new().parse_ref(command, arg, value).map(OutputTarget::Format)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(OutputArg::value_variants().iter().filter_map(ValueEnum::to_possible_value)))
    }
}

/// ECMA-48 escape sequences that move the cursor home and erase to the end of the screen.
pub(crate) const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) format: Format,
    /// Whether progress and hints are suppressed. Data and errors are still printed.
    pub(crate) quiet: bool,
    /// Whether the tables that the CLI prints have a header row.
    pub(crate) headers: bool,
    pub(crate) stdout: Style,
    pub(crate) stderr: Style,
}

impl OutputArg {
    pub(crate) fn format(self) -> Format {
        match self {
            Self::Table | Self::Yaml | Self::Toml | Self::Short => Format::Table,
            Self::Wide => Format::Wide,
            Self::Json => Format::Json,
        }
    }

    pub(crate) fn is_for_specs(self) -> bool {
        matches!(self, Self::Yaml | Self::Toml)
    }
}

impl Output {
    pub(crate) fn new(format: Format, quiet: bool, headers: bool, choice: ColorChoice) -> Self {
        let no_color = env::var("NO_COLOR").is_ok_and(|value| !value.is_empty());
        let dumb = env::var("TERM").is_ok_and(|value| value == "dumb");
        Self {
            format,
            quiet,
            headers,
            stdout: choose_style(choice, io::stdout().is_terminal(), no_color, dumb),
            stderr: choose_style(choice, io::stderr().is_terminal(), no_color, dumb),
        }
    }

    /// Prints a command's result to stdout: with `-o json` as a JSON document of the given `kind`, otherwise as
    /// human-readable text.
    pub(crate) fn emit(
        &self,
        kind: &str,
        json: impl FnOnce() -> Value,
        text: impl FnOnce(Style) -> String,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.print(&document(kind, json())),
            Format::Table | Format::Wide => self.print(&text(self.stdout)),
        }
    }

    /// Prints the result of a command that sets something, like [`Self::emit`], and whether it has changed anything.
    pub(crate) fn emit_change(
        &self,
        is_changed: bool,
        kind: &str,
        json: impl FnOnce() -> Value,
        text: impl FnOnce(Style) -> String,
    ) -> Result<(), Failure> {
        let text = |style| match text(style) {
            text if is_changed || text.is_empty() => text,
            text => match text.split_once('\n') {
                Some((first, rest)) => format!("{first} (unchanged)\n{rest}"),
                None => format!("{text} (unchanged)"),
            },
        };
        self.emit(kind, || with_changed(json(), is_changed), text)
    }

    /// Prints a JSON document with `-o json`, and nothing otherwise. For results whose text has already been printed.
    pub(crate) fn json(&self, kind: &str, json: impl FnOnce() -> Value) -> Result<(), Failure> {
        self.emit(kind, json, |_| String::new())
    }

    /// Prints text to stdout, without control characters other than those of the CLI's own styling.
    pub(crate) fn print(&self, text: &str) -> Result<(), Failure> {
        self.write_stdout(&sanitize::text(text, self.stdout))
    }

    /// Prints the content of a file, such as a spec, to stdout. Unsafe control characters are replaced only if stdout
    /// is a terminal.
    pub(crate) fn print_file(&self, content: &str) -> Result<(), Failure> {
        if io::stdout().is_terminal() { self.print(content) } else { self.write_stdout(content) }
    }

    /// Writes to stdout. On a broken pipe (`| head`), the command exits silently instead of panicking.
    fn write_stdout(&self, text: &str) -> Result<(), Failure> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(text.as_bytes())?;
        if !text.is_empty() && !text.ends_with('\n') {
            stdout.write_all(b"\n")?;
        }
        Ok(stdout.flush()?)
    }

    /// Prints progress or a hint to stderr, unless `--quiet` is given. Write errors are ignored.
    pub(crate) fn note(&self, text: impl AsRef<str>) {
        if !self.quiet {
            self.eprint(text.as_ref());
        }
    }

    /// Names the cluster that the command is changing: once on stderr, and in the JSON documents that follow.
    pub(crate) fn name_cluster(&self, name: &str) {
        let previous = CLUSTER.lock().unwrap_or_else(PoisonError::into_inner).replace(name.to_owned());
        if previous.as_deref() != Some(name) && self.format != Format::Json {
            self.note(format!("Cluster: {}", name.escape_debug()));
        }
    }

    /// Notes that this binary is not optimised, if so, before a user draws conclusions about its speed.
    pub(crate) fn note_debug_build(&self) {
        if cfg!(debug_assertions) {
            self.note(
                "note: this is a debug build, which is many times slower; for production and measurements, run `cargo build --release`",
            );
        }
    }

    /// Prints a warning, error or prompt to stderr, even with `--quiet`.
    pub(crate) fn eprint(&self, text: &str) {
        to_stderr(&sanitize::text(text, self.stderr));
    }

    /// Asks on the terminal; anything but yes is no.
    pub(crate) fn confirm(&self, question: &str) -> std::io::Result<bool> {
        self.eprint(&format!("{question} [y/N]"));
        let mut input = String::new();
        std::io::stdin().read_line(&mut input)?;
        Ok(matches!(input.trim(), "y" | "Y" | "yes"))
    }

    /// Prints the error of a command to stderr, as one line of JSON with `-o json`.
    pub(crate) fn error(&self, failure: &Failure) {
        match self.format {
            Format::Json => self.eprint(&json_line("Error", failure.json())),
            Format::Table | Format::Wide => self.eprint(&failure.render(self.stderr)),
        }
    }
}

/// Chooses whether CLI output on stdout or stderr uses colour and animation. `NO_COLOR` (no-color.org) and `TERM=dumb`
/// disable colour on a terminal; `--color` overrides both. Output that does not go to a terminal is never animated.
fn choose_style(choice: ColorChoice, terminal: bool, no_color: bool, dumb: bool) -> Style {
    let color = match choice {
        ColorChoice::Always => true,
        ColorChoice::Never => false,
        ColorChoice::Auto => terminal && !no_color && !dumb,
    };
    Style { color, animate: terminal && !dumb }
}

/// Returns a pretty-printed JSON document with `apiVersion`, `kind` and the fields of `body`. A `body` that is not an
/// object becomes the field `items`.
pub(crate) fn document(kind: &str, body: Value) -> String {
    let mut text = serde_json::to_string_pretty(&envelope(kind, body)).expect("a Value has string keys");
    text.push('\n');
    sanitize::json(&text)
}

/// Returns the same JSON document as [`document`], but on one line, for streams of documents.
pub(crate) fn json_line(kind: &str, body: Value) -> String {
    sanitize::json(&envelope(kind, body).to_string())
}

pub(crate) fn with_changed(mut document: Value, is_changed: bool) -> Value {
    document["changed"] = is_changed.into();
    document
}

fn envelope(kind: &str, body: Value) -> Value {
    let mut object = json!({ "apiVersion": API_VERSION, "kind": kind });
    if let Some(name) = &*CLUSTER.lock().unwrap_or_else(PoisonError::into_inner) {
        object["cluster"] = json!(name);
    }
    match body {
        Value::Object(fields) => object.as_object_mut().expect("the envelope is an object").extend(fields),
        items => object["items"] = items,
    }
    object
}

/// Writes `text` to stderr with private keys masked, because it may quote an argument or a response that contains one.
fn to_stderr(text: &str) {
    let text = flotilla_spec::mask(text);
    let mut stderr = io::stderr().lock();
    let newline = if text.ends_with('\n') { "" } else { "\n" };
    // If stderr is closed, there is nowhere left to report that.
    drop(write!(stderr, "{text}{newline}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colour_depends_on_the_terminal_the_environment_and_the_flag() {
        use ColorChoice::{Always, Auto, Never};
        let check = |choice, terminal, no_color, dumb, color, animate| {
            let style = choose_style(choice, terminal, no_color, dumb);
            assert_eq!(
                style,
                Style { color, animate },
                "{choice:?} terminal={terminal} no_color={no_color} dumb={dumb}"
            );
        };
        //    choice  terminal no_color dumb  -> color  animate
        check(Auto, true, false, false, true, true);
        check(Auto, true, true, false, false, true);
        check(Auto, true, false, true, false, false);
        check(Auto, false, false, false, false, false);
        check(Always, false, false, false, true, false);
        check(Always, true, true, true, true, false);
        check(Never, true, false, false, false, true);
    }

    #[test]
    fn a_document_has_api_version_kind_and_the_body_fields() {
        let document: Value = serde_json::from_str(&document("AppList", json!({ "items": [] }))).unwrap();
        assert_eq!(document, json!({ "apiVersion": "flotilla/v1", "kind": "AppList", "items": [] }));
    }

    #[test]
    fn plain_text_has_no_escapes() {
        assert_eq!(Style::PLAIN.red("x"), "x");
        assert_eq!(Style { color: true, animate: false }.red("x"), "\x1b[31mx\x1b[0m");
    }
}
