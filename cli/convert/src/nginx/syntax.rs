//! Parses nginx's syntax into a tree of directives, by the rules of `ngx_conf_read_token`.

use std::{fmt, iter::Peekable, str::Chars};

use crate::source::{Position, SourceError, SourceFile};

/// Deeper blocks are an error, which bounds the recursion of everything that walks the tree.
pub(super) const DEPTH_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Directive {
    pub(super) name: String,
    /// Without quotes and escapes.
    pub(super) args: Vec<String>,
    pub(super) block: Option<Vec<Directive>>,
    pub(super) position: Position,
}

impl Directive {
    /// Returns the empty string for a missing argument.
    pub(super) fn arg(&self, index: usize) -> &str {
        self.args.get(index).map_or("", String::as_str)
    }

    pub(super) fn has(&self, flag: &str) -> bool {
        self.args.iter().any(|arg| arg == flag)
    }

    /// Returns the value of an argument of the form `name=value`.
    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.args.iter().find_map(|arg| arg.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn children(&self) -> &[Self] {
        self.block.as_deref().unwrap_or_default()
    }

    /// Whether this directive, or one in its locations and conditions, passes the test.
    pub(super) fn contains(&self, test: &dyn Fn(&Self) -> bool) -> bool {
        test(self)
            || (["location", "if"].contains(&self.name.as_str())
                && self.children().iter().any(|child| child.contains(test)))
    }

    /// Returns the comment for what is converted from this directive.
    pub(super) fn comment(&self) -> String {
        let text: String = self.to_string().chars().take(80).collect();
        format!("{}: {text}", self.position)
    }
}

impl fmt::Display for Directive {
    /// Leaves out arguments that may be credentials, because notes end up in logs and tickets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_secret = |arg: &&String| arg.starts_with("Bearer ") || arg.starts_with("Basic ");
        f.write_str(&self.name)?;
        self.args.iter().take_while(|arg| !is_secret(arg)).try_for_each(|arg| match arg.as_str() {
            "" => f.write_str(" \"\""),
            _ => write!(f, " {arg}"),
        })
    }
}

pub(super) fn parse(file: &SourceFile) -> Result<Vec<Directive>, SourceError> {
    Parser { file, chars: file.text.chars().peekable(), line: 1 }.block(None, 0)
}

struct Parser<'a> {
    file: &'a SourceFile,
    chars: Peekable<Chars<'a>>,
    line: usize,
}

impl Parser<'_> {
    /// Reads up to the `}` of the block that starts at `opened`, or else to the end of the file.
    fn block(&mut self, opened: Option<&Position>, depth: usize) -> Result<Vec<Directive>, SourceError> {
        let mut directives = Vec::new();
        loop {
            match (self.next_token_start(), opened) {
                (None, None) => return Ok(directives),
                (None, Some(opened)) => return Err(SourceError::new(opened, "the block has no closing `}`")),
                (Some('}'), Some(_)) => {
                    self.advance();
                    return Ok(directives);
                }
                (Some(c @ ('}' | '{' | ';')), _) => return Err(self.error(format!("unexpected `{c}`"))),
                (Some(_), _) => directives.push(self.directive(depth)?),
            }
        }
    }

    fn directive(&mut self, depth: usize) -> Result<Directive, SourceError> {
        let position = self.file.position(self.line);
        let (name, mut args) = (self.word()?, Vec::new());
        loop {
            match self.next_token_start() {
                Some(';') => {
                    self.advance();
                    return Ok(Directive { name, args, block: None, position });
                }
                Some('{') if depth >= DEPTH_MAX => return Err(self.error("blocks are nested too deeply")),
                Some('{') => {
                    self.advance();
                    let block = match name.ends_with("_by_lua_block") {
                        true => self.skip_lua(&position).map(|()| Vec::new())?,
                        false => self.block(Some(&position), depth + 1)?,
                    };
                    return Ok(Directive { name, args, block: Some(block), position });
                }
                None | Some('}') => {
                    let error = SourceError::new(&position, "the directive does not end with `;` or a block");
                    return Err(error.help("check the file with `nginx -t`"));
                }
                Some(_) => args.push(self.word()?),
            }
        }
    }

    fn word(&mut self) -> Result<String, SourceError> {
        let start = self.file.position(self.line);
        let quote = self.chars.next_if(|c| matches!(c, '"' | '\''));
        let mut word = String::new();
        while let Some(&c) = self.chars.peek() {
            let is_delimiter = is_space(c) || c == ';' || (c == '{' && !word.ends_with('$'));
            if quote.is_none() && is_delimiter {
                break;
            }
            self.advance();
            match c {
                _ if Some(c) == quote => return Ok(word),
                '\\' => match self.advance() {
                    Some(c @ ('"' | '\'' | '\\')) => word.push(c),
                    Some('t') => word.push('\t'),
                    Some('r') => word.push('\r'),
                    Some('n') => word.push('\n'),
                    other => word.extend(['\\'].into_iter().chain(other)),
                },
                _ => word.push(c),
            }
        }
        match quote {
            Some(quote) => Err(SourceError::new(&start, format!("the string has no closing `{quote}`"))),
            None => Ok(word),
        }
    }

    /// Skips the Lua code of an OpenResty block, whose strings and comments may contain braces.
    fn skip_lua(&mut self, opened: &Position) -> Result<(), SourceError> {
        let mut depth = 1_usize;
        while depth > 0 {
            match self.advance().ok_or_else(|| SourceError::new(opened, "the block has no closing `}`"))? {
                '{' => depth += 1,
                '}' => depth -= 1,
                '[' if self.chars.next_if_eq(&'[').is_some() => self.skip_long_string(),
                '-' if self.chars.next_if_eq(&'-').is_some() => {
                    match self.chars.clone().take(2).eq(['[', '[']) {
                        true => self.skip_long_string(),
                        false => self.skip_line(),
                    }
                }
                quote @ ('"' | '\'') => {
                    while let Some(c) = self.advance().filter(|c| *c != quote) {
                        if c == '\\' {
                            self.advance();
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn skip_long_string(&mut self) {
        while self.advance().is_some_and(|c| c != ']' || self.chars.next_if_eq(&']').is_none()) {}
    }

    fn skip_line(&mut self) {
        while self.advance().is_some_and(|c| c != '\n') {}
    }

    /// Skips spaces and comments, and returns the next character without consuming it.
    fn next_token_start(&mut self) -> Option<char> {
        loop {
            match *self.chars.peek()? {
                '#' => self.skip_line(),
                c if is_space(c) => _ = self.advance(),
                c => return Some(c),
            }
        }
    }

    fn advance(&mut self) -> Option<char> {
        self.chars.next().inspect(|c| self.line += usize::from(*c == '\n'))
    }

    fn error(&self, message: impl Into<String>) -> SourceError {
        SourceError::new(&self.file.position(self.line), message)
    }
}

/// Includes the no-break space, which text copied from a web page has.
fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n' | '\u{a0}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<Vec<Directive>, String> {
        parse(&SourceFile::decode("f", text.as_bytes()).unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn words_end_where_they_do_in_nginx() {
        for (text, args) in [
            ("a b\t'c d' \"\"; # e", &["b", "c d", ""][..]),
            ("a b#c ${d}e f}g;", &["b#c", "${d}e", "f}g"]),
            (r#"a "\"\n" \.x\\ b\;c;"#, &["\"\n", r"\.x\", r"b\;c"]),
            ("if ($a = 'b'){}", &["($a", "=", "b", ")"]),
            ("a # b;\n c;", &["c"]),
            ("x_by_lua_block { a = { '}', [[}]] } -- it's }\n }", &[]),
        ] {
            let directives = check(text).unwrap();
            assert_eq!(
                (directives.len(), &directives[0].args[..]),
                (1, &Vec::from_iter(args.iter().map(ToString::to_string))[..]),
                "{text}"
            );
        }
    }

    #[test]
    fn an_error_names_the_line_to_correct() {
        for (text, error) in [
            ("a;\nb {\n c;", "f:2: the block has no closing `}`"),
            ("a {\n b\n}", "f:2: the directive does not end with `;` or a block"),
            ("a;\n}", "f:2: unexpected `}`"),
            ("a\n 'b;\n", "f:2: the string has no closing `'`"),
            (&"a {".repeat(1000), "f:1: blocks are nested too deeply"),
        ] {
            assert_eq!(check(text).unwrap_err(), error);
        }
    }
}
