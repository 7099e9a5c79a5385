//! Reads specs from files, directories or stdin, and reports the errors in them.
//!
//! `flotilla-spec` parses and validates specs. This module finds the files and shows the location of each error.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashSet},
    fmt, fs,
    io::{self, Read},
    ops::Deref,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use flotilla_bundle::Pack;
use flotilla_spec::{
    AppSpec, Diagnostic, Format, Source, Specs, Violation, decode_text, locate_violation, parse_with_uploads,
};
use miette::{
    GraphicalReportHandler, GraphicalTheme, LabeledSpan, MietteError, MietteSpanContents, SourceCode,
    SourceSpan, SpanContents,
};
use serde_json::{Value, json};

use crate::{
    exit::{Exit, Failure},
    output::{self, Output},
    style::Style,
};

mod includes;

/// Maximum size of a spec file, in bytes. A region has at most 10,000 apps, so a larger file cannot be a spec file.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Maximum number of spec file errors that are printed. Further errors are only counted.
const MAX_SHOWN: usize = 100;
/// Maximum length, in bytes, of a line that is shown in a source snippet. A longer line would fill the screen.
const MAX_SNIPPET_LINE_BYTES: usize = 500;

/// The specs of some files, and the directories that they upload.
#[derive(Debug)]
pub(crate) struct SpecSet {
    pub(crate) specs: Specs,
    pub(crate) packs: Vec<Pack>,
}

impl Deref for SpecSet {
    type Target = Specs;

    fn deref(&self) -> &Specs {
        &self.specs
    }
}

/// A spec file that has been read but not parsed yet.
#[derive(Debug)]
struct Document {
    name: String,
    format: Format,
    text: String,
    /// The error from decoding the spec file's bytes as text; `None` if decoding succeeded.
    decode_error: Option<Diagnostic>,
}

/// An error in a spec, with the file that contains it.
struct SpecError<'a> {
    document: &'a Document,
    diagnostic: Diagnostic,
}

/// The spec files, spec directories and `-` (stdin) given with `-f`. Stdin is cached, because it can be read only once.
#[derive(Debug)]
pub(crate) struct SpecFiles {
    inputs: Vec<String>,
    stdin: Option<Vec<u8>>,
    /// The additional files, such as error pages, that the app specs referred to when they were last read.
    included: Vec<PathBuf>,
}

/// A file's inode, length and modification time, for detecting changes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FileStamp {
    path: PathBuf,
    metadata: Option<(u64, u64, i64, i64)>,
}

/// Reads the apps from the given files, from the `*.toml *.yaml *.yml *.json` files in the given directories, and from
/// stdin (`-`), as one set. Spec errors are printed to stderr, and the returned failure then has no message, only exit
/// code 2.
pub(crate) fn read(inputs: &[String], output: &Output) -> Result<Vec<AppSpec>, Failure> {
    read_all(inputs, output).map(|set| set.specs.resolved_apps())
}

/// Reads the apps from spec files like [`read`], and also returns the cluster-wide settings in those files, such as
/// those for ACME.
pub(crate) fn read_all(inputs: &[String], output: &Output) -> Result<SpecSet, Failure> {
    SpecFiles::new(inputs.to_vec()).read_all(output)
}

/// Prints a warning for each piece of advice about these apps.
pub(crate) fn warn(specs: &Specs, output: &Output) {
    for app in &specs.apps {
        for warning in flotilla_spec::warnings(app) {
            output.note(format!("warning: app {}: {warning}", app.name));
        }
    }
}

impl SpecFiles {
    pub(crate) fn new(inputs: Vec<String>) -> Self {
        Self { inputs, stdin: None, included: Vec::new() }
    }

    /// Reads the apps and cluster-wide settings, such as those for ACME, from the spec files. Unlike the function
    /// [`read_all`], it can be called again after the files have changed.
    pub(crate) fn read_all(&mut self, output: &Output) -> Result<SpecSet, Failure> {
        let documents = self.documents()?;
        self.parse(&documents).map_err(|errors| {
            let shown = match output.format {
                output::Format::Json => {
                    output::json_line("Diagnostics", errors.iter().map(SpecError::json).collect()) + "\n"
                }
                output::Format::Table | output::Format::Wide => render(&errors, output.stderr),
            };
            eprint!("{shown}");
            Failure::new(Exit::Usage, "")
        })
    }

    /// Reads the spec files like [`read_all`], but returns the spec errors in the failure's message, one per line,
    /// instead of printing them.
    pub(crate) fn read_all_quiet(&mut self) -> Result<SpecSet, Failure> {
        let documents = self.documents()?;
        self.parse(&documents).map_err(|errors| {
            let lines: String = errors.iter().take(MAX_SHOWN).map(SpecError::line).collect();
            Failure::usage(lines.trim_end())
        })
    }

    /// Parses the spec files as one set of specs. The paths of the files that the specs refer to are appended to
    /// `included`.
    fn parse<'a>(&mut self, documents: &'a [Document]) -> Result<SpecSet, Vec<SpecError<'a>>> {
        let included = RefCell::default();
        let parsed = parse(documents, &included);
        self.included = included.into_inner();
        parsed
    }

    /// Returns the inode, length and modification time of every current spec file and every file that the specs refer
    /// to. The result changes when a file is modified, added or removed.
    pub(crate) fn stamps(&self) -> Vec<FileStamp> {
        let files = self.inputs.iter().filter(|input| *input != "-");
        let paths =
            files.flat_map(|input| expand_input(input).unwrap_or_else(|_| vec![PathBuf::from(input)]));
        let paths = paths.chain(self.included.iter().cloned());
        let stamp = |path: PathBuf| {
            let metadata = fs::metadata(&path).ok();
            let metadata = metadata
                .map(|metadata| (metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec()));
            FileStamp { path, metadata }
        };
        paths.map(stamp).collect()
    }

    fn documents(&mut self) -> Result<Vec<Document>, Failure> {
        let mut documents = Vec::new();
        let mut seen = HashSet::new();
        for input in &self.inputs {
            if input == "-" {
                if self.stdin.is_none() {
                    self.stdin = Some(read_limited("<stdin>", io::stdin().lock())?);
                }
                if seen.insert(PathBuf::from("-")) {
                    documents.push(document(
                        "<stdin>".to_owned(),
                        None,
                        self.stdin.as_deref().unwrap_or_default(),
                    ));
                }
                continue;
            }
            for path in expand_input(input)? {
                // A file that is given twice, or together with its directory, is read only once.
                if seen.insert(path.canonicalize().unwrap_or_else(|_| path.clone())) {
                    documents.push(open(&path)?);
                }
            }
        }
        Ok(documents)
    }
}

/// Expands an input path to spec files: a file stands for itself, and a directory for its spec files sorted by name.
/// Skips hidden files and editor backups such as `web.toml~`, `#web.toml#` and `web.toml.bak`.
fn expand_input(input: &str) -> Result<Vec<PathBuf>, Failure> {
    let path = Path::new(input);
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut paths = fs::read_dir(path)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<PathBuf>>>())
        .map_err(|error| read_error(input, &error))?;
    // Keep dangling symlinks so that they are reported later; otherwise their apps would silently be missing.
    let is_file = |path: &Path| fs::metadata(path).map_or(true, |metadata| metadata.is_file());
    paths.retain(|path| format_from_extension(path).is_some() && !is_hidden(path) && is_file(path));
    paths.sort();
    if paths.is_empty() {
        return Err(Failure::usage(format!("no *.toml, *.yaml, *.yml or *.json files found in {input}"))
            .help("subdirectories are not searched: pass each one with its own -f"));
    }
    Ok(paths)
}

/// Whether the directory contains spec files.
pub(crate) fn has_specs(dir: &Path) -> bool {
    expand_input(&dir.display().to_string()).is_ok()
}

fn open(path: &Path) -> Result<Document, Failure> {
    let name = path.display().to_string();
    let file = fs::File::open(path).map_err(|error| read_error(&name, &error))?;
    let bytes = read_limited(&name, file)?;
    Ok(document(name, format_from_extension(path), &bytes))
}

fn read_limited(name: &str, reader: impl Read) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    reader.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(|error| read_error(name, &error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(Failure::usage(format!("{name} is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    Ok(bytes)
}

fn document(name: String, format: Option<Format>, bytes: &[u8]) -> Document {
    let (text, decode_error) = match decode_text(bytes) {
        Ok(text) => (text, None),
        Err(decode_error) => (String::new(), Some(decode_error)),
    };
    let format = format.unwrap_or_else(|| Format::guess(&text));
    Document { name, format, text, decode_error }
}

fn read_error(name: &str, error: &io::Error) -> Failure {
    Failure::usage(format!("failed to read {name}: {error}"))
}

pub(crate) fn is_hidden(path: &Path) -> bool {
    path.file_name().is_none_or(|name| name.as_encoded_bytes().starts_with(b"."))
}

fn format_from_extension(path: &Path) -> Option<Format> {
    match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
        "toml" => Some(Format::Toml),
        "yaml" | "yml" => Some(Format::Yaml),
        "json" => Some(Format::Json),
        _ => None,
    }
}

fn parse<'a>(
    documents: &'a [Document],
    included: &RefCell<Vec<PathBuf>>,
) -> Result<SpecSet, Vec<SpecError<'a>>> {
    let is_text = |document: &&Document| document.decode_error.is_none();
    let texts: Vec<&Document> = documents.iter().filter(is_text).collect();
    let sources: Vec<Source<'_>> = texts
        .iter()
        .map(|Document { name, format, text, .. }| Source { name, text, format: *format })
        .collect();
    let read = |index: usize, file: &str, bytes_max: usize| {
        let path = includes::resolve_path(&texts[index].name, file)?;
        included.borrow_mut().push(path.clone());
        includes::read(&path, bytes_max)
    };
    let packs = RefCell::new(BTreeMap::<PathBuf, Pack>::new());
    let pack = |index: usize, name: &str| {
        let directory = includes::resolve_directory(&texts[index].name, name)?;
        if let Some(known) = packs.borrow().get(&directory) {
            return Ok(known.id);
        }
        let pack = Pack::of(&directory).map_err(|error| error.to_string())?;
        Ok(packs.borrow_mut().entry(directory).or_insert(pack).id)
    };
    let parsed = parse_with_uploads(&sources, &read, &pack);
    let mut errors: Vec<SpecError<'_>> = Vec::new();
    for document in documents {
        errors.extend(document.decode_error.clone().map(|diagnostic| SpecError { document, diagnostic }));
    }
    match parsed {
        Ok(specs) if errors.is_empty() => {
            // What a node would reject is reported at the name of its app.
            let rejected = |app: &AppSpec| {
                let message = flotilla_node::check_compiles(app)
                    .err()
                    .or_else(|| missing_page(app, &packs.borrow()))?;
                let (document, index) = texts.iter().enumerate().find_map(|(number, document)| {
                    let read = |_, file: &str, max| read(number, file, max);
                    let own =
                        parse_with_uploads(&sources[number..=number], &read, &|_, name| pack(number, name))
                            .ok()?;
                    Some((*document, own.apps.iter().position(|other| other.name == app.name)?))
                })?;
                let violation = Violation { path: "name".to_owned(), code: "E0113", message, help: None };
                Some(SpecError {
                    document,
                    diagnostic: locate_violation(&document.text, document.format, index, violation),
                })
            };
            errors.extend(specs.apps.iter().filter_map(rejected));
            if errors.is_empty() {
                return Ok(SpecSet { specs, packs: packs.take().into_values().collect() });
            }
        }
        Ok(_) => {}
        Err(per_file) => {
            for (document, diagnostics) in documents.iter().filter(is_text).zip(per_file) {
                errors.extend(diagnostics.into_iter().map(|diagnostic| SpecError { document, diagnostic }));
            }
        }
    }
    Err(errors)
}

/// Finds a page that a route names but does not upload. Nothing would notice that before the clients.
fn missing_page(app: &AppSpec, packs: &BTreeMap<PathBuf, Pack>) -> Option<String> {
    app.route.iter().flat_map(|route| &route.files).find_map(|files| {
        let pack = packs.values().find(|pack| Some(pack.id) == files.bundle())?;
        let mut pages = files.spa.iter().chain(&files.not_found);
        let page = pages.find(|page| pack.index.find(page.trim_start_matches('/').as_bytes()).is_none())?;
        Some(format!("{} has no file {page}", pack.directory.display()))
    })
}

/// Renders spec file errors: with source snippets on a terminal, and as one line each otherwise.
fn render(errors: &[SpecError<'_>], style: Style) -> String {
    let theme = if style.color { GraphicalTheme::unicode() } else { GraphicalTheme::unicode_nocolor() };
    let graphical = GraphicalReportHandler::new_themed(theme).with_links(false).with_width(110);
    let mut text = String::new();
    for error in errors.iter().take(MAX_SHOWN) {
        if (style.color || style.animate) && error.can_show_snippet() {
            graphical.render_report(&mut text, error).expect("writing to a String cannot fail");
            text.push('\n');
        } else {
            text += &error.line();
        }
    }
    let (text, count) = (output::sanitize::text(&text, style), errors.len());
    let shown =
        if count > MAX_SHOWN { format!(", of which the first {MAX_SHOWN} are shown") } else { String::new() };
    text + &format!(
        "{count} error{}{shown}; run `flotilla explain CODE` for details\n",
        if count == 1 { "" } else { "s" }
    )
}

impl SpecError<'_> {
    /// Formats the error as `FILE:LINE:COLUMN: …`, which editors and other tools can parse.
    fn line(&self) -> String {
        let Diagnostic { code, message, help, line, column, span: _ } = &self.diagnostic;
        let help = help.as_ref().map(|help| format!("\n  help: {help}")).unwrap_or_default();
        format!("{}:{line}:{column}: error[{code}]: {message}{help}\n", self.document.name)
    }

    fn json(&self) -> Value {
        let Diagnostic { code, message, help, line, column, span: _ } = &self.diagnostic;
        json!({
            "file": self.document.name,
            "line": line,
            "column": column,
            "code": code,
            "message": message,
            "help": help,
        })
    }
}

impl SpecError<'_> {
    /// Returns the byte offset and the text of the spec file line on which the error starts.
    fn first_line(&self) -> Option<(usize, &str)> {
        let text = &self.document.text;
        let at = self.diagnostic.span.as_ref()?.start;
        let start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
        Some((start, text[start..].split('\n').next().unwrap_or_default()))
    }

    fn can_show_snippet(&self) -> bool {
        self.first_line().is_some_and(|(_, line)| line.len() <= MAX_SNIPPET_LINE_BYTES)
    }
}

/// Lets the `miette` crate render an error in a spec file with a source snippet.
impl miette::Diagnostic for SpecError<'_> {
    fn code<'b>(&'b self) -> Option<Box<dyn fmt::Display + 'b>> {
        Some(Box::new(self.diagnostic.code))
    }

    fn help<'b>(&'b self) -> Option<Box<dyn fmt::Display + 'b>> {
        self.diagnostic.help.as_ref().map(|help| Box::new(help) as _)
    }

    fn source_code(&self) -> Option<&dyn SourceCode> {
        Some(self)
    }

    fn labels(&self) -> Option<Box<dyn Iterator<Item = LabeledSpan> + '_>> {
        let span = self.diagnostic.span.clone()?;
        // Only the first line of a table or list is marked.
        let text = &self.document.text[span.clone()];
        let end = span.start + text.find('\n').unwrap_or(text.len());
        Some(Box::new([LabeledSpan::new_with_span(Some("here".to_owned()), span.start..end)].into_iter()))
    }
}

/// Provides the source lines around an error in a spec file for its diagnostic. The `miette` crate's own implementation
/// would scan from the start of the file for every error.
impl SourceCode for SpecError<'_> {
    fn read_span<'a>(
        &'a self,
        span: &SourceSpan,
        lines_before: usize,
        lines_after: usize,
    ) -> Result<Box<dyn SpanContents<'a> + 'a>, MietteError> {
        let text = self.document.text.as_str();
        let (first, _) = self.first_line().ok_or(MietteError::OutOfBounds)?;
        let newlines = text[..first].rmatch_indices('\n');
        let start = newlines.map(|(at, _)| at + 1).nth(lines_before).unwrap_or(0);
        let above = text[start..first].matches('\n').count();
        let inner = text[start..].read_span(
            &(span.offset() - start, span.len()).into(),
            lines_before,
            lines_after,
        )?;
        let moved = SourceSpan::new((inner.span().offset() + start).into(), inner.span().len());
        let line = self.diagnostic.line - 1 - above + inner.line();
        let name = self.document.name.clone();
        let (data, column, lines) = (inner.data(), inner.column(), inner.line_count());
        Ok(Box::new(MietteSpanContents::new_named(name, data, moved, line, column, lines)))
    }
}

impl std::error::Error for SpecError<'_> {}

impl fmt::Display for SpecError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.diagnostic.message)
    }
}

impl fmt::Debug for SpecError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MISSPELT: &str = "[[app]]\nname = \"web\"\nbalanse = \"p2c\"\n";

    fn document(name: &str, text: &str) -> Document {
        super::document(name.to_owned(), format_from_extension(Path::new(name)), text.as_bytes())
    }

    fn rendered(documents: &[Document], style: Style) -> String {
        render(&parse(documents, &RefCell::default()).unwrap_err(), style)
    }

    #[test]
    fn on_a_terminal_an_error_is_shown_with_a_source_snippet() {
        let style = Style { color: false, animate: true };
        assert_eq!(
            rendered(&[document("a.toml", MISSPELT)], style),
            "E0102

  × unknown field `balanse`
   ╭─[a.toml:3:1]
 2 │ name = \"web\"
 3 │ balanse = \"p2c\"
   · ───┬───
   ·    ╰── here
   ╰────
  help: did you mean `balance`?

1 error; run `flotilla explain CODE` for details
"
        );
    }

    #[test]
    fn colour_is_used_exactly_when_it_is_enabled() {
        let files = [document("a.toml", MISSPELT)];
        assert!(rendered(&files, Style { color: true, animate: true }).contains("\x1b["));
        assert!(!rendered(&files, Style { color: false, animate: true }).contains("\x1b["));
        assert!(!rendered(&files, Style::PLAIN).contains("\x1b["));
    }

    #[test]
    fn an_error_does_not_repeat_the_control_characters_of_a_value() {
        let file = document("a.toml", "[[app]]\nname = 'a'\nbalance = \"\\u001b[2J\"");
        assert!(rendered(&[file], Style::PLAIN).contains("\u{fffd}[2J"));
    }

    #[test]
    fn without_a_terminal_an_error_is_one_machine_readable_line() {
        assert_eq!(
            rendered(&[document("a.toml", MISSPELT)], Style::PLAIN),
            "a.toml:3:1: error[E0102]: unknown field `balanse`\n  help: did you mean `balance`?\n\
             1 error; run `flotilla explain CODE` for details\n"
        );
    }

    #[test]
    fn a_json_error_has_its_file_and_position() {
        let files = [document("a.toml", MISSPELT)];
        assert_eq!(
            parse(&files, &RefCell::default()).unwrap_err()[0].json(),
            json!({
                "file": "a.toml", "line": 3, "column": 1, "code": "E0102",
                "message": "unknown field `balanse`", "help": "did you mean `balance`?"
            })
        );
    }

    #[test]
    fn a_port_conflict_between_two_files_is_reported_in_the_second() {
        let one = |name: &str| format!("[[app]]\nname = \"{name}\"\nlisten = [80]\ntargets = [\"a:1\"]\n");
        let files = [document("a.toml", &one("web")), document("b.toml", &one("blog"))];
        assert_eq!(
            rendered(&files, Style::PLAIN).lines().take(2).collect::<Vec<_>>(),
            [
                "b.toml:3:11: error[E0111]: app `web` listens on port 80 too",
                "  help: the first one is in a.toml, line 2"
            ]
        );
    }

    #[test]
    fn a_duplicate_file_gives_one_error_per_app_and_only_the_first_errors_are_shown() {
        let app = |number| {
            format!("[[app]]\nname = \"a{number}\"\nlisten = [{}]\ntargets = [\"a:1\"]\n", 1000 + number)
        };
        let apps: String = (0..1000).map(app).collect();
        let files = [document("apps-old.toml", &apps), document("apps.toml", &apps)];
        for style in [Style::PLAIN, Style { color: false, animate: true }] {
            let output = rendered(&files, style);
            assert!(
                output.contains("another app is named `a99` too") && !output.contains("`a100`"),
                "{output}"
            );
            assert!(output.contains("the first one is in apps-old.toml, line 398"), "{output}");
            let last = output.lines().last();
            let count =
                "1000 errors, of which the first 100 are shown; run `flotilla explain CODE` for details";
            assert_eq!(last, Some(count));
        }
    }

    #[test]
    fn a_directory_is_read_in_file_name_order() {
        let dir = tempfile::tempdir().unwrap();
        let one = |name: &str, port| {
            format!("{{\"app\":[{{\"name\":\"{name}\",\"listen\":[{port}],\"targets\":[\"a:1\"]}}]}}")
        };
        fs::write(dir.path().join("b.json"), one("second", 2)).unwrap();
        fs::write(dir.path().join("a.yaml"), one("first", 1)).unwrap();
        fs::write(dir.path().join(".c.json"), "hidden").unwrap();
        fs::write(dir.path().join("README.md"), "no spec").unwrap();
        fs::write(dir.path().join("C.TOML"), "[[app]]\nname = \"third\"\nlisten = [3]\ntargets = [\"a:1\"]")
            .unwrap();
        fs::write(dir.path().join("b.json~"), "what an editor keeps").unwrap();
        let dir = dir.path().display().to_string();
        // Pass the directory, and one of its files a second time.
        let mut files = SpecFiles::new(vec![dir.clone(), format!("{dir}/b.json")]);
        let before = files.stamps();
        assert_eq!(files.stamps(), before);
        let documents = files.documents().unwrap();
        let specs =
            parse(&documents, &RefCell::default()).map_err(|errors| render(&errors, Style::PLAIN)).unwrap();
        assert_eq!(
            specs.apps.iter().map(|app| app.name.as_str()).collect::<Vec<_>>(),
            ["third", "first", "second"]
        );
        fs::write(format!("{dir}/d.toml"), "").unwrap();
        assert_ne!(files.stamps(), before);
    }

    #[test]
    fn invalid_utf_8_is_reported_like_any_other_error() {
        let latin = super::document("a.toml".to_owned(), Some(Format::Toml), b"# m\xfcller\n");
        assert_eq!(
            rendered(&[latin, document("b.toml", MISSPELT)], Style::PLAIN).lines().next(),
            Some(
                "a.toml:1:4: error[E0101]: the byte 0xFC is not UTF-8: the file is in an older encoding such as \
                 Windows-1252 or Shift JIS"
            )
        );
    }

    #[test]
    fn a_directory_without_specs_and_a_missing_file_are_usage_errors() {
        let dir = tempfile::tempdir().unwrap();
        for source in [dir.path().to_str().unwrap(), "/nowhere/web.toml"] {
            let mut files = SpecFiles::new(vec![source.to_owned()]);
            assert_eq!(files.documents().unwrap_err().exit, Exit::Usage, "{source}");
        }
    }

    #[test]
    fn the_format_of_stdin_is_detected_from_its_first_tokens() {
        for (text, format) in [
            ("# comment\n\n[[app]]\n", Format::Toml),
            ("version = 1", Format::Toml),
            ("url = \"http://a\"", Format::Toml),
            ("app:\n  - name: web", Format::Yaml),
            ("---\napp: []", Format::Yaml),
            ("\n {\"app\": []}", Format::Json),
            ("[\n{}]", Format::Json),
        ] {
            assert_eq!(Format::guess(text), format, "{text}");
        }
    }
}
