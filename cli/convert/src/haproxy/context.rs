//! Records what becomes of each line, and the commands that the specs need.

use std::{collections::BTreeSet, time::Duration};

use super::{
    config::{Config, Section},
    lexer::Line,
    units,
};
use crate::{
    Command, Note, NoteKind, Reader, SourceFile,
    names::stored_name,
    output::{App, Output},
};

pub(super) struct Context<'a> {
    pub(super) config: &'a Config,
    reader: Reader<'a>,
    notes: BTreeSet<Note>,
    pub(super) commands: Vec<Command>,
}

impl<'a> Context<'a> {
    pub(super) fn new(config: &'a Config, reader: Reader<'a>) -> Self {
        Self { config, reader, notes: config.notes.iter().cloned().collect(), commands: Vec::new() }
    }

    pub(super) fn note(&mut self, kind: NoteKind, line: &Line, message: &str) {
        self.notes.insert(Note::new(kind, &line.position, &without_password(line), message));
    }

    pub(super) fn difference(&mut self, line: &Line, message: &str) {
        self.note(NoteKind::Difference, line, message);
    }

    pub(super) fn unsupported(&mut self, line: &Line, message: &str) {
        self.note(NoteKind::Unsupported, line, message);
    }

    pub(super) fn fails_closed(&mut self, line: &Line, message: &str) {
        self.note(NoteKind::FailsClosed, line, message);
    }

    /// Returns the lines of a section with a keyword, which the caller converts.
    pub(super) fn take_all(&mut self, section: &'a Section, keyword: &str) -> Vec<&'a Line> {
        let lines = section.all(keyword);
        lines.iter().for_each(|line| self.note(NoteKind::Converted, line, ""));
        lines
    }

    /// Returns the line that decides a setting, unless a later `no …` cancels it.
    pub(super) fn take(&mut self, section: &'a Section, keyword: &str) -> Option<&'a Line> {
        let line = self.take_all(section, keyword).pop()?;
        let negation = self.take_all(section, &format!("no {keyword}")).pop();
        negation.is_none_or(|negation| negation.position < line.position).then_some(line)
    }

    /// Returns the lines of a global setting that add up.
    pub(super) fn globals(&mut self, keyword: &str) -> Vec<&'a Line> {
        self.config.of_kind("global").flat_map(|section| self.take_all(section, keyword)).collect()
    }

    pub(super) fn global(&mut self, keyword: &str) -> Option<&'a Line> {
        self.config.of_kind("global").filter_map(|section| self.take(section, keyword)).last()
    }

    pub(super) fn timeout(&mut self, section: &'a Section, name: &str) -> Option<Duration> {
        let line = self.take(section, &format!("timeout {name}"))?;
        self.parsed(line, line.word(2), units::duration).filter(|timeout| !timeout.is_zero())
    }

    /// Parses a value of a line, and notes one that is invalid.
    pub(super) fn parsed<T>(
        &mut self,
        line: &Line,
        text: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let value = parse(text);
        if value.is_none() {
            self.unsupported(line, &format!("`{text}` is not a valid value, so the default applies"));
        }
        value
    }

    /// Reads a file that a line names. The error is a message for a note.
    pub(super) fn read(&self, path: &str) -> Result<String, String> {
        let failed = |reason: String| format!("failed to read {path} ({reason}): convert where that file is");
        let files = (self.reader)(path).map_err(|error| failed(error.kind().to_string()))?;
        let [(_, bytes)] = &files[..] else { return Err(failed("not a single file".to_owned())) };
        SourceFile::decode(path, bytes).map(|file| file.text).map_err(|error| failed(error.message))
    }

    /// Returns the name under which a certificate file is to be imported.
    pub(super) fn certificate(&mut self, path: &str) -> String {
        let key = self.separate_key(path);
        self.register(path, |name| Command::CertImport { name, cert: path.to_owned(), key: key.clone() })
    }

    /// Returns the file from which HAProxy loads the key of a certificate that has none in its own.
    pub(super) fn separate_key(&mut self, path: &str) -> Option<String> {
        let stem = match (self.global("ssl-load-extra-del-ext"), path.strip_suffix(".crt")) {
            (Some(_), Some(stem)) => stem,
            _ => path,
        };
        let key = format!("{stem}.key");
        let is_separate = match self.read(path) {
            Ok(text) => !text.contains("PRIVATE KEY-----"),
            Err(_) => self.read(&key).is_ok(),
        };
        is_separate.then_some(key)
    }

    /// Returns the `secret:NAME` under which a file is to be stored.
    pub(super) fn secret(&mut self, path: &str) -> String {
        format!("secret:{}", self.register(path, |name| Command::SecretPut { name, file: path.to_owned() }))
    }

    /// Resolves a relative path against a directory of `global`, such as `crt-base`.
    pub(super) fn resolve(&mut self, base: &str, path: &str) -> String {
        match self.global(base) {
            Some(line) if !path.starts_with('/') => format!("{}/{path}", line.word(1).trim_end_matches('/')),
            _ => path.to_owned(),
        }
    }

    fn register(&mut self, path: &str, command: impl Fn(String) -> Command) -> String {
        let name_of = |command: &Command| match command {
            Command::CertImport { name, .. } | Command::SecretPut { name, .. } => name.clone(),
        };
        if let Some(known) = self.commands.iter().find(|known| **known == command(name_of(known))) {
            return name_of(known);
        }
        let file = path.rsplit('/').next().unwrap_or(path);
        let taken =
            self.commands.iter().filter_map(|known| flotilla_spec::AppName::parse(&name_of(known)).ok());
        let name = stored_name(file.rsplit_once('.').map_or(file, |(stem, _)| stem), path, &taken.collect())
            .to_string();
        self.commands.push(command(name.clone()));
        name
    }

    pub(super) fn has_note(&self, line: &Line) -> bool {
        let first = Note::new(NoteKind::Converted, &line.position, "", "");
        self.notes.range(first..).next().is_some_and(|note| note.position == line.position)
    }

    pub(super) fn finish(self, apps: Vec<App>) -> Output {
        let has_message = |note: &&Note| note.kind > NoteKind::Tuning;
        let listed: BTreeSet<_> = self.notes.iter().filter(has_message).map(|note| &note.position).collect();
        let notes = self.notes.iter().filter(|note| has_message(note) || !listed.contains(&note.position));
        Output { apps, notes: notes.cloned().collect(), commands: self.commands, ..Output::default() }
    }
}

fn without_password(line: &Line) -> String {
    match line.is("user") || line.is("stats auth") {
        true => format!("{} {}", line.word(0), line.word(1)),
        false => line.text.clone(),
    }
}
