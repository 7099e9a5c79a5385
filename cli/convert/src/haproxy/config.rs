//! Groups lines into sections, and gives each proxy the lines of its `defaults`.

use std::{collections::BTreeMap, rc::Rc};

use super::{
    lexer::{Environment, Line},
    preprocessor::{self, Preprocessed},
};
use crate::{Note, SourceError, SourceFile};

const SECTIONS: [&str; 19] = [
    "acme",
    "backend",
    "cache",
    "crt-store",
    "defaults",
    "fcgi-app",
    "frontend",
    "global",
    "http-errors",
    "listen",
    "log-forward",
    "log-profile",
    "mailers",
    "peers",
    "program",
    "resolvers",
    "ring",
    "traces",
    "userlist",
];

#[derive(Debug)]
pub(super) struct Config {
    pub(super) sections: Vec<Section>,
    pub(super) environment: Environment,
    /// Notes on the lines that the preprocessor has consumed.
    pub(super) notes: Vec<Note>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Section {
    pub(super) header: Line,
    /// In a proxy, the inherited lines come first. The last of a setting wins, and rules run in this order.
    pub(super) lines: Vec<Rc<Line>>,
}

impl Config {
    pub(super) fn parse(source: &SourceFile) -> Result<Self, SourceError> {
        let Preprocessed { lines, environment, notes } = preprocessor::run(source)?;
        let mut sections: Vec<Section> = Vec::new();
        // The index of the latest `defaults`, under its name and under the empty one.
        let mut defaults = BTreeMap::new();
        for line in lines {
            if !SECTIONS.contains(&line.word(0)) {
                let Some(section) = sections.last_mut() else {
                    return Err(SourceError::new(
                        &line.position,
                        "expected a section, such as `global` or `frontend`",
                    )
                    .help(
                        "check that this is an HAProxy configuration, and give a fragment its section line",
                    ));
                };
                section.lines.push(Rc::new(line));
                continue;
            }
            let from = line.words.iter().skip(1).skip_while(|word| *word != "from").nth(1);
            let parent = match (from, line.word(0)) {
                (Some(name), _) => Some(*defaults.get(name).ok_or_else(|| {
                    SourceError::new(
                        &line.position,
                        format!("no earlier `defaults` section is named `{name}`"),
                    )
                })?),
                (None, "frontend" | "backend" | "listen") => defaults.get("").copied(),
                (None, _) => None,
            };
            let lines = parent.map(|index: usize| sections[index].lines.clone()).unwrap_or_default();
            if line.is("defaults") {
                defaults.extend([String::new(), line.word(1).to_owned()].map(|name| (name, sections.len())));
            }
            sections.push(Section { header: line, lines });
        }
        Ok(Self { sections, environment, notes })
    }

    pub(super) fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &Section> {
        self.sections.iter().filter(move |section| section.header.is(kind))
    }

    pub(super) fn named(&self, kind: &'static str, name: &str) -> Option<&Section> {
        self.of_kind(kind).find(|section| section.name() == name)
    }

    pub(super) fn backend(&self, name: &str) -> Option<&Section> {
        self.named("backend", name).or_else(|| self.named("listen", name))
    }
}

impl Section {
    pub(super) fn name(&self) -> &str {
        self.header.word(1)
    }

    /// Returns the lines with a keyword. Those that depend on an unknown variable are left to `keywords::review`.
    pub(super) fn all<'a>(&'a self, keyword: &str) -> Vec<&'a Line> {
        let lines = self.lines.iter().map(Rc::as_ref);
        lines.filter(|line| line.is(keyword) && line.unknown_variable.is_none()).collect()
    }

    pub(super) fn is_own(&self, line: &Line) -> bool {
        line.position > self.header.position
    }

    pub(super) fn is_http(&self) -> bool {
        self.all("mode").last().is_some_and(|line| line.word(1) == "http")
    }

    pub(super) fn is_disabled(&self) -> bool {
        self.lines
            .iter()
            .rfind(|line| line.is("disabled") || line.is("enabled"))
            .is_some_and(|line| line.is("disabled"))
    }
}
