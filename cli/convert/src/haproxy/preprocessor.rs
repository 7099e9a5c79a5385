//! Applies `setenv` and the conditional blocks (`.if`, `.elif`, `.else`, `.endif`).

use std::collections::BTreeSet;

use super::lexer::{Environment, Line};
use crate::{Note, NoteKind, SourceError, SourceFile};

/// Actions that keep clients out. A skipped block that has one fails closed if the skip rests on a guess.
const GUARDS: [&str; 6] = ["auth", "deny", "reject", "silent-drop", "tarpit", "verify"];
const PARENTHESES_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Preprocessed {
    pub(super) lines: Vec<Line>,
    pub(super) environment: Environment,
    pub(super) notes: Vec<Note>,
}

struct Block {
    start: Line,
    is_active: bool,
    has_been_active: bool,
    /// The variable that was assumed to be unset.
    assumed: Option<String>,
}

pub(super) fn run(source: &SourceFile) -> Result<Preprocessed, SourceError> {
    let (mut result, mut blocks) = (Preprocessed::default(), Vec::<Block>::new());
    for (position, text) in source.lines() {
        let line = Line::parse(position, text, &result.environment)?;
        let skipped = blocks.iter().find(|block| !block.is_active);
        match (line.word(0), skipped) {
            ("", _) if line.words.is_empty() => {}
            (".if" | ".elif" | ".else" | ".endif", _) => result.branch(line, &mut blocks)?,
            (_, Some(Block { assumed: Some(name), .. })) if is_guard(&line) => {
                result.lines.push(Line { unknown_variable: Some(name.clone()), ..line });
            }
            (".diag" | ".notice" | ".warning" | ".alert", _) | (_, Some(_)) => {
                result.note(NoteKind::Tuning, &line, "")
            }
            ("setenv" | "presetenv" | "unsetenv", None) => result.assign(&line),
            (_, None) => result.lines.push(line),
        }
    }
    match blocks.last() {
        Some(block) => Err(SourceError::new(&block.start.position, "this `.if` has no `.endif`")),
        None => Ok(result),
    }
}

pub(super) fn variable_advice(name: &str) -> String {
    format!(
        "HAProxy's environment is unknown: add `setenv {name} VALUE` or `unsetenv {name}` to `global`, and convert again"
    )
}

fn is_guard(line: &Line) -> bool {
    line.words.iter().any(|word| GUARDS.contains(&word.as_str())) && !line.is("server") && !line.is("stats")
}

impl Preprocessed {
    fn note(&mut self, kind: NoteKind, line: &Line, message: &str) {
        self.notes.push(Note::new(kind, &line.position, &line.text, message));
    }

    fn assign(&mut self, line: &Line) {
        let (name, value) = (line.word(1).to_owned(), Some(line.word(2).to_owned()));
        match line.word(0) {
            "unsetenv" => self.environment.extend(line.words[1..].iter().map(|name| (name.clone(), None))),
            _ if line.unknown_variable.is_some() => drop(self.environment.remove(&name)),
            "presetenv" if matches!(self.environment.get(&name), Some(Some(_))) => {}
            _ => drop(self.environment.insert(name, value)),
        }
        // The value may be a password.
        let shown = Line { text: format!("{} {}", line.word(0), line.word(1)), ..line.clone() };
        match line.is("presetenv") {
            true => self.note(
                NoteKind::Difference,
                &shown,
                "this value is used, whatever HAProxy's environment has",
            ),
            false => self.note(NoteKind::Converted, &shown, ""),
        }
    }

    fn branch(&mut self, line: Line, blocks: &mut Vec<Block>) -> Result<(), SourceError> {
        self.note(NoteKind::Converted, &line, "");
        if line.is(".if") {
            blocks.push(Block {
                start: line.clone(),
                is_active: false,
                has_been_active: false,
                assumed: None,
            });
        }
        let Some(mut block) = blocks.pop() else {
            return Err(SourceError::new(&line.position, format!("`{}` has no `.if`", line.word(0))));
        };
        if line.is(".endif") {
            return Ok(());
        }
        let is_reached = !block.has_been_active && blocks.iter().all(|outer| outer.is_active);
        block.is_active = is_reached && line.is(".else");
        if is_reached && !line.is(".else") {
            let text = line.words[1..].concat();
            let mut expression =
                Expression { rest: &text, environment: &self.environment, unknown: BTreeSet::new() };
            let value = expression.any(0).filter(|_| expression.rest.is_empty());
            let unknown = expression.unknown.pop_first().or(line.unknown_variable.clone());
            block.is_active = value.ok_or_else(|| {
                SourceError::new(&line.position, "failed to evaluate the condition")
                    .help("remove the block, or keep only the branch that HAProxy uses")
            })?;
            if let Some(name) = unknown {
                let message = format!("the variable is assumed to be unset; {}", variable_advice("NAME"));
                self.note(NoteKind::Difference, &line, &message);
                block.assumed = Some(name);
            } else if ["feature(", "version_", "enabled("].iter().any(|predicate| text.contains(predicate)) {
                self.note(NoteKind::Difference, &line, "a current HAProxy with all features is assumed");
            }
        }
        block.has_been_active |= block.is_active;
        blocks.push(block);
        Ok(())
    }
}

/// Evaluates the condition of a block, without its spaces. Each method returns `None` for a syntax error.
struct Expression<'a> {
    rest: &'a str,
    environment: &'a Environment,
    unknown: BTreeSet<String>,
}

impl Expression<'_> {
    fn eat(&mut self, token: &str) -> bool {
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn any(&mut self, depth: usize) -> Option<bool> {
        let (mut any, mut all) = (false, self.term(depth)?);
        loop {
            if self.eat("&&") {
                all &= self.term(depth)?;
            } else if self.eat("||") {
                (any, all) = (any || all, self.term(depth)?);
            } else {
                return Some(any || all);
            }
        }
    }

    fn term(&mut self, depth: usize) -> Option<bool> {
        if depth > PARENTHESES_MAX {
            return None;
        } else if self.eat("!") {
            return self.term(depth + 1).map(|value| !value);
        } else if self.eat("(") {
            return self.any(depth + 1).filter(|_| self.eat(")"));
        }
        let (name, rest) =
            self.rest.split_at(self.rest.find(['(', ')', '&', '|']).unwrap_or(self.rest.len()));
        self.rest = rest;
        if !self.eat("(") {
            return if name.is_empty() {
                Some(false)
            } else {
                name.parse::<i64>().ok().map(|number| number != 0)
            };
        }
        let (arguments, rest) = self.rest.split_once(')')?;
        self.rest = rest;
        match (name, arguments.split_once(',')) {
            ("defined", _) => match self.environment.get(arguments) {
                Some(value) => Some(value.is_some()),
                None => {
                    self.unknown.insert(arguments.to_owned());
                    Some(false)
                }
            },
            ("streq", Some((one, other))) => Some(one == other),
            ("strneq", Some((one, other))) => Some(one != other),
            ("strstr", Some((one, other))) => Some(one.contains(other)),
            ("feature" | "enabled" | "version_atleast" | "openssl_version_atleast", _) => Some(true),
            ("version_before" | "openssl_version_before", _) => Some(false),
            _ => None,
        }
    }
}
