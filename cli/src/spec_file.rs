//! Reads specs from files, folders or stdin, and shows the mistakes in them.
//!
//! `flotilla-spec` knows what a spec means; this module finds the files and shows where their mistakes are.

use std::{
    cell::RefCell,
    collections::HashSet,
    fmt, fs,
    io::{self, Read},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use flotilla_spec::{AppSpec, Diagnostic, Format, Source, Specs, decode_text, parse_with_files};
use miette::{
    GraphicalReportHandler, GraphicalTheme, LabeledSpan, MietteError, MietteSpanContents, SourceCode,
    SourceSpan, SpanContents,
};
use serde_json::{Value, json};

use crate::{
    exit::{Exit, Failure},
    output::{self, Output, Style},
};

mod beside;

/// Largest file that is read, in bytes. A region has at most 10,000 apps, so a larger file is something else.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Most mistakes that are shown. More are only counted: nobody corrects more in one go.
const MAX_SHOWN: usize = 100;
/// Longest line, in bytes, that is drawn with the mistake in it. A longer one would be all there is on a screen.
const MAX_DRAWN_BYTES: usize = 500;

/// A file that should have specs in it.
#[derive(Debug)]
struct Document {
    name: String,
    format: Format,
    text: String,
    /// The mistake that the file is not text; `None` if it is.
    refused: Option<Diagnostic>,
}

/// A mistake and the file it is in.
struct Mistake<'a> {
    document: &'a Document,
    diagnostic: Diagnostic,
}

/// The files, folders and `-` (stdin) that `-f` names. Stdin is kept, because it can be read only once.
#[derive(Debug)]
pub(crate) struct Files {
    typed: Vec<String>,
    stdin: Option<Vec<u8>>,
    /// Files that the specs named when they were last read.
    beside: Vec<PathBuf>,
}

/// The state of a file, which differs once the file was changed: its inode, its length, and when it was written.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    path: PathBuf,
    seen: Option<(u64, u64, i64, i64)>,
}

/// Reads the apps of all files, of the `*.toml *.yaml *.yml *.json` in all folders, and of stdin (`-`), as one set.
/// Mistakes are printed to stderr, and the failure that is returned then has nothing to add but exit code 2.
pub(crate) fn read(typed: &[String], output: &Output) -> Result<Vec<AppSpec>, Failure> {
    read_all(typed, output).map(|specs| specs.apps)
}

/// Reads the same as [`read`], and what the files say about the whole region.
pub(crate) fn read_all(typed: &[String], output: &Output) -> Result<Specs, Failure> {
    Files::new(typed.to_vec()).read_all(output)
}

/// Prints the settings of these apps that are valid but insecure.
pub(crate) fn warn(apps: &[AppSpec], output: &Output) {
    for app in apps {
        for warning in flotilla_spec::warnings(app) {
            output.note(format!("warning: app {}: {warning}", app.name));
        }
    }
}

impl Files {
    pub(crate) fn new(typed: Vec<String>) -> Self {
        Self { typed, stdin: None, beside: Vec::new() }
    }

    /// Reads the same as the function [`read_all`]. It can be called again after files have changed.
    pub(crate) fn read_all(&mut self, output: &Output) -> Result<Specs, Failure> {
        let documents = self.documents()?;
        self.parse(&documents).map_err(|mistakes| {
            let shown = match output.format {
                output::Format::Json => {
                    output::line("Diagnostics", mistakes.iter().map(Mistake::json).collect()) + "\n"
                }
                output::Format::Table | output::Format::Wide => render(&mistakes, output.stderr),
            };
            eprint!("{shown}");
            Failure::new(Exit::Usage, "")
        })
    }

    /// Reads the same as [`read_all`], and returns the mistakes, a line each, instead of printing them.
    pub(crate) fn read_told(&mut self) -> Result<Specs, Failure> {
        let documents = self.documents()?;
        self.parse(&documents).map_err(|mistakes| {
            let lines: String = mistakes.iter().take(MAX_SHOWN).map(Mistake::line).collect();
            Failure::usage(lines.trim_end())
        })
    }

    fn parse<'a>(&mut self, documents: &'a [Document]) -> Result<Specs, Vec<Mistake<'a>>> {
        let beside = RefCell::default();
        let parsed = parse(documents, &beside);
        self.beside = beside.into_inner();
        parsed
    }

    /// The state of every file there is now, those included that the specs name. The result differs once a file was changed,
    /// added or taken away.
    pub(crate) fn stamps(&self) -> Vec<Stamp> {
        let files = self.typed.iter().filter(|typed| *typed != "-");
        let paths = files.flat_map(|typed| files_of(typed).unwrap_or_else(|_| vec![PathBuf::from(typed)]));
        let paths = paths.chain(self.beside.iter().cloned());
        let stamp = |path: PathBuf| {
            let seen = fs::metadata(&path).ok();
            let seen = seen.map(|seen| (seen.ino(), seen.len(), seen.mtime(), seen.mtime_nsec()));
            Stamp { path, seen }
        };
        paths.map(stamp).collect()
    }

    fn documents(&mut self) -> Result<Vec<Document>, Failure> {
        let mut documents = Vec::new();
        let mut seen = HashSet::new();
        for typed in &self.typed {
            if typed == "-" {
                if self.stdin.is_none() {
                    self.stdin = Some(bytes("<stdin>", io::stdin().lock())?);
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
            for path in files_of(typed)? {
                // A file that is named twice, or as well as its folder, is read once.
                if seen.insert(path.canonicalize().unwrap_or_else(|_| path.clone())) {
                    documents.push(open(&path)?);
                }
            }
        }
        Ok(documents)
    }
}

/// The file itself, or the specs of a folder in the order of their names. Hidden files are left out, and so are those
/// that editors keep beside a file: `web.toml~`, `#web.toml#`, `web.toml.bak`.
fn files_of(typed: &str) -> Result<Vec<PathBuf>, Failure> {
    let path = Path::new(typed);
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut paths = fs::read_dir(path)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<PathBuf>>>())
        .map_err(|error| unreadable(typed, &error))?;
    // A link to nothing stays in the list and is reported later; without it its apps would silently be missing.
    let is_file = |path: &Path| fs::metadata(path).map_or(true, |found| found.is_file());
    paths.retain(|path| format_of(path).is_some() && !is_hidden(path) && is_file(path));
    paths.sort();
    if paths.is_empty() {
        return Err(Failure::usage(format!("there is no *.toml, *.yaml, *.yml or *.json in {typed}"))
            .help("folders in it are not looked into: name each with an -f of its own"));
    }
    Ok(paths)
}

/// Whether there are specs in `folder`.
pub(crate) fn has_specs(folder: &Path) -> bool {
    files_of(&folder.display().to_string()).is_ok()
}

fn open(path: &Path) -> Result<Document, Failure> {
    let name = path.display().to_string();
    let file = fs::File::open(path).map_err(|error| unreadable(&name, &error))?;
    let bytes = bytes(&name, file)?;
    Ok(document(name, format_of(path), &bytes))
}

fn bytes(name: &str, reader: impl Read) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    reader.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(|error| unreadable(name, &error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(Failure::usage(format!("{name} is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    Ok(bytes)
}

fn document(name: String, format: Option<Format>, bytes: &[u8]) -> Document {
    let (text, refused) = match decode_text(bytes) {
        Ok(text) => (text, None),
        Err(refused) => (String::new(), Some(refused)),
    };
    let format = format.unwrap_or_else(|| Format::guess(&text));
    Document { name, format, text, refused }
}

fn unreadable(name: &str, error: &io::Error) -> Failure {
    Failure::usage(format!("read {name}: {error}"))
}

pub(crate) fn is_hidden(path: &Path) -> bool {
    path.file_name().is_none_or(|name| name.as_encoded_bytes().starts_with(b"."))
}

fn format_of(path: &Path) -> Option<Format> {
    match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
        "toml" => Some(Format::Toml),
        "yaml" | "yml" => Some(Format::Yaml),
        "json" => Some(Format::Json),
        _ => None,
    }
}

/// `beside`: gets the paths of the files that the specs name.
fn parse<'a>(documents: &'a [Document], beside: &RefCell<Vec<PathBuf>>) -> Result<Specs, Vec<Mistake<'a>>> {
    let is_text = |document: &&Document| document.refused.is_none();
    let texts: Vec<&Document> = documents.iter().filter(is_text).collect();
    let sources: Vec<Source<'_>> = texts
        .iter()
        .map(|Document { name, format, text, .. }| Source { name, text, format: *format })
        .collect();
    let read = |number: usize, file: &str, most: usize| {
        let path = beside::path(&texts[number].name, file)?;
        beside.borrow_mut().push(path.clone());
        beside::read(&path, most)
    };
    let parsed = parse_with_files(&sources, &read);
    let mut mistakes: Vec<Mistake<'_>> = Vec::new();
    for document in documents {
        mistakes.extend(document.refused.clone().map(|diagnostic| Mistake { document, diagnostic }));
    }
    match parsed {
        Ok(specs) if mistakes.is_empty() => return Ok(specs),
        Ok(_) => {}
        Err(found) => {
            for (document, diagnostics) in documents.iter().filter(is_text).zip(found) {
                mistakes.extend(diagnostics.into_iter().map(|diagnostic| Mistake { document, diagnostic }));
            }
        }
    }
    Err(mistakes)
}

/// Renders mistakes: with the lines of the file for people at a terminal, and as one line each otherwise.
fn render(mistakes: &[Mistake<'_>], style: Style) -> String {
    let theme = if style.color { GraphicalTheme::unicode() } else { GraphicalTheme::unicode_nocolor() };
    let graphical = GraphicalReportHandler::new_themed(theme).with_links(false).with_width(110);
    let mut text = String::new();
    for mistake in mistakes.iter().take(MAX_SHOWN) {
        if (style.color || style.animate) && mistake.can_be_drawn() {
            graphical.render_report(&mut text, mistake).expect("a String takes all text");
            text.push('\n');
        } else {
            text += &mistake.line();
        }
    }
    let count = mistakes.len();
    let shown =
        if count > MAX_SHOWN { format!(", of which the first {MAX_SHOWN} are shown") } else { String::new() };
    text + &format!(
        "{count} mistake{}{shown}; `flotilla explain CODE` says more\n",
        if count == 1 { "" } else { "s" }
    )
}

impl Mistake<'_> {
    /// The mistake as `FILE:LINE:COLUMN: …`, which editors and `grep` know.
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

impl Mistake<'_> {
    /// The line that the mistake begins in, and the position of that line in the text, in bytes.
    fn first_line(&self) -> Option<(usize, &str)> {
        let text = &self.document.text;
        let at = self.diagnostic.span.as_ref()?.start;
        let begins = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
        Some((begins, text[begins..].split('\n').next().unwrap_or_default()))
    }

    fn can_be_drawn(&self) -> bool {
        self.first_line().is_some_and(|(_, line)| line.len() <= MAX_DRAWN_BYTES)
    }
}

/// What miette needs to draw the mistake.
impl miette::Diagnostic for Mistake<'_> {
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

/// Finds the lines around the mistake. miette would look for them from the beginning of the file, for each mistake
/// anew.
impl SourceCode for Mistake<'_> {
    fn read_span<'a>(
        &'a self,
        span: &SourceSpan,
        lines_before: usize,
        lines_after: usize,
    ) -> Result<Box<dyn SpanContents<'a> + 'a>, MietteError> {
        let text = self.document.text.as_str();
        let (first, _) = self.first_line().ok_or(MietteError::OutOfBounds)?;
        let newlines = text[..first].rmatch_indices('\n');
        let begins = newlines.map(|(at, _)| at + 1).nth(lines_before).unwrap_or(0);
        let above = text[begins..first].matches('\n').count();
        let inner = text[begins..].read_span(
            &(span.offset() - begins, span.len()).into(),
            lines_before,
            lines_after,
        )?;
        let moved = SourceSpan::new((inner.span().offset() + begins).into(), inner.span().len());
        let line = self.diagnostic.line - 1 - above + inner.line();
        let name = self.document.name.clone();
        let (data, column, lines) = (inner.data(), inner.column(), inner.line_count());
        Ok(Box::new(MietteSpanContents::new_named(name, data, moved, line, column, lines)))
    }
}

impl std::error::Error for Mistake<'_> {}

impl fmt::Display for Mistake<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.diagnostic.message)
    }
}

impl fmt::Debug for Mistake<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MISSPELT: &str = "[[app]]\nname = \"web\"\nbalanse = \"p2c\"\n";

    fn document(name: &str, text: &str) -> Document {
        super::document(name.to_owned(), format_of(Path::new(name)), text.as_bytes())
    }

    fn rendered(documents: &[Document], style: Style) -> String {
        render(&parse(documents, &RefCell::default()).unwrap_err(), style)
    }

    #[test]
    fn at_a_terminal_a_mistake_is_shown_in_its_lines() {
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

1 mistake; `flotilla explain CODE` says more
"
        );
    }

    #[test]
    fn colour_is_used_exactly_when_it_is_asked_for() {
        let files = [document("a.toml", MISSPELT)];
        assert!(rendered(&files, Style { color: true, animate: true }).contains("\x1b["));
        assert!(!rendered(&files, Style { color: false, animate: true }).contains("\x1b["));
        assert!(!rendered(&files, Style::PLAIN).contains("\x1b["));
    }

    #[test]
    fn elsewhere_a_mistake_is_one_line_that_tools_can_read() {
        assert_eq!(
            rendered(&[document("a.toml", MISSPELT)], Style::PLAIN),
            "a.toml:3:1: error[E0102]: unknown field `balanse`\n  help: did you mean `balance`?\n\
             1 mistake; `flotilla explain CODE` says more\n"
        );
    }

    #[test]
    fn as_json_a_mistake_has_its_file_and_place() {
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
    fn apps_of_two_files_that_want_the_same_port_are_a_mistake_in_the_second() {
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
    fn an_old_copy_beside_a_file_is_a_mistake_for_each_of_its_apps_and_of_many_the_first_are_shown() {
        let app = |number| {
            format!("[[app]]\nname = \"a{number}\"\nlisten = [{}]\ntargets = [\"a:1\"]\n", 1000 + number)
        };
        let apps: String = (0..1000).map(app).collect();
        let files = [document("apps-old.toml", &apps), document("apps.toml", &apps)];
        for style in [Style::PLAIN, Style { color: false, animate: true }] {
            let said = rendered(&files, style);
            assert!(said.contains("another app is named `a99` too") && !said.contains("`a100`"), "{said}");
            assert!(said.contains("the first one is in apps-old.toml, line 398"), "{said}");
            let last = said.lines().last();
            let count = "1000 mistakes, of which the first 100 are shown; `flotilla explain CODE` says more";
            assert_eq!(last, Some(count));
        }
    }

    #[test]
    fn a_folder_is_read_in_the_order_of_its_names() {
        let folder = tempfile::tempdir().unwrap();
        let one = |name: &str, port| {
            format!("{{\"app\":[{{\"name\":\"{name}\",\"listen\":[{port}],\"targets\":[\"a:1\"]}}]}}")
        };
        fs::write(folder.path().join("b.json"), one("second", 2)).unwrap();
        fs::write(folder.path().join("a.yaml"), one("first", 1)).unwrap();
        fs::write(folder.path().join(".c.json"), "hidden").unwrap();
        fs::write(folder.path().join("README.md"), "no spec").unwrap();
        fs::write(
            folder.path().join("C.TOML"),
            "[[app]]\nname = \"third\"\nlisten = [3]\ntargets = [\"a:1\"]",
        )
        .unwrap();
        fs::write(folder.path().join("b.json~"), "what an editor keeps").unwrap();
        let folder = folder.path().display().to_string();
        // The folder, and a file of it once more.
        let mut files = Files::new(vec![folder.clone(), format!("{folder}/b.json")]);
        let before = files.stamps();
        assert_eq!(files.stamps(), before);
        let documents = files.documents().unwrap();
        let specs = parse(&documents, &RefCell::default())
            .map_err(|mistakes| render(&mistakes, Style::PLAIN))
            .unwrap();
        assert_eq!(
            specs.apps.iter().map(|app| app.name.as_str()).collect::<Vec<_>>(),
            ["third", "first", "second"]
        );
        fs::write(format!("{folder}/d.toml"), "").unwrap();
        assert_ne!(files.stamps(), before);
    }

    #[test]
    fn what_is_no_text_is_a_mistake_like_others() {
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
    fn a_folder_without_specs_and_a_missing_file_are_usage_errors() {
        let folder = tempfile::tempdir().unwrap();
        for source in [folder.path().to_str().unwrap(), "/nowhere/web.toml"] {
            let mut files = Files::new(vec![source.to_owned()]);
            assert_eq!(files.documents().unwrap_err().exit, Exit::Usage, "{source}");
        }
    }

    #[test]
    fn what_comes_by_stdin_tells_its_format_by_its_first_words() {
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
