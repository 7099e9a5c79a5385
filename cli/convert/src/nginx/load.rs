//! Builds one tree from a file and its includes, or from the output of `nginx -T`.

use std::{io, path::Path};

use super::{
    notes::Notes,
    syntax::{self, DEPTH_MAX, Directive},
};
use crate::{
    Reader,
    include::{glob_matches, is_pattern},
    source::{SourceError, SourceFile},
};

/// More directives are an error. Files that include each other repeatedly would otherwise fill the memory.
const DIRECTIVES_MAX: usize = 500_000;

/// What is assumed for a missing file that nginx, Debian or certbot installs.
const STOCK_FILES: [(&str, &str); 8] = [
    ("mime.types", ""),
    ("fastcgi_params", ""),
    ("fastcgi.conf", ""),
    ("uwsgi_params", ""),
    ("scgi_params", ""),
    ("fastcgi-php.conf", ""),
    ("options-ssl-nginx.conf", "ssl_protocols TLSv1.2 TLSv1.3;"),
    (
        "proxy_params",
        "proxy_set_header Host $http_host; proxy_set_header X-Real-IP $remote_addr;
         proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-Forwarded-Proto $scheme;",
    ),
];

/// The classes of glob(3) that are ranges. A [`Reader`] has only the latter.
const GLOB_CLASSES: [(&str, &str); 6] = [
    ("[:digit:]", "0-9"),
    ("[:lower:]", "a-z"),
    ("[:upper:]", "A-Z"),
    ("[:alpha:]", "a-zA-Z"),
    ("[:alnum:]", "a-zA-Z0-9"),
    ("[:xdigit:]", "a-fA-F0-9"),
];

pub(super) struct Tree {
    /// An `include` remains only where its file could not be read.
    pub(super) directives: Vec<Directive>,
    /// Where relative paths start: the directory of `nginx.conf`.
    pub(super) directory: String,
}

pub(super) fn load(file: &SourceFile, reader: Reader<'_>, notes: &Notes) -> Result<Tree, SourceError> {
    let dump = split_dump(file);
    let main = dump.first().unwrap_or(file);
    let directory = configuration_directory(&main.name);
    let mut loader = Loader { reader, dump: &dump, directory: &directory, notes, count: 0 };
    let directives = loader.expand(syntax::parse(main)?, 0)?;
    Ok(Tree { directives, directory })
}

pub(super) fn resolve(directory: &str, path: &str) -> String {
    Path::new(directory).join(path).to_string_lossy().into_owned()
}

fn configuration_directory(file: &str) -> String {
    let directory = Path::new(file).parent().unwrap_or(Path::new(""));
    let is_included =
        ["sites-available", "sites-enabled", "conf.d", "http.d"].iter().any(|name| directory.ends_with(name));
    directory.parent().filter(|_| is_included).unwrap_or(directory).to_string_lossy().into_owned()
}

/// Returns the files in the output of `nginx -T`, the main one first, or none if the text is an ordinary file.
fn split_dump(file: &SourceFile) -> Vec<SourceFile> {
    let mut files: Vec<SourceFile> = Vec::new();
    // With `2>&1`, the output also has the messages of the test.
    let is_message = |line: &str| {
        line.starts_with("nginx: ")
            || (line.starts_with(|c: char| c.is_ascii_digit()) && line.contains(" [warn] "))
    };
    for line in file.text.lines().filter(|line| !is_message(line)) {
        let name =
            line.strip_prefix("# configuration file ").and_then(|rest| rest.trim_end().strip_suffix(':'));
        match (name, files.last_mut()) {
            (Some(name), _) => files.push(SourceFile { name: name.into(), text: String::new() }),
            (None, Some(file)) => file.text.extend([line, "\n"]),
            (None, None) if line.trim().is_empty() => {}
            (None, None) => break,
        }
    }
    files
}

struct Loader<'a> {
    reader: Reader<'a>,
    dump: &'a [SourceFile],
    directory: &'a str,
    notes: &'a Notes,
    count: usize,
}

impl Loader<'_> {
    fn expand(&mut self, directives: Vec<Directive>, depth: usize) -> Result<Vec<Directive>, SourceError> {
        let mut expanded = Vec::new();
        for mut directive in directives {
            self.count += 1;
            if depth > DEPTH_MAX || self.count > DIRECTIVES_MAX {
                let error = SourceError::new(&directive.position, "the includes are too deep or too large");
                return Err(error.help("check that no file includes itself"));
            }
            if directive.name == "include" {
                expanded.extend(self.include(directive, depth + 1)?);
            } else {
                directive.block = directive.block.map(|block| self.expand(block, depth + 1)).transpose()?;
                expanded.push(directive);
            }
        }
        Ok(expanded)
    }

    fn include(&mut self, include: Directive, depth: usize) -> Result<Vec<Directive>, SourceError> {
        let path = resolve(self.directory, include.arg(0));
        let files = match self.read(&path) {
            Ok(files) => files,
            Err(error) => return self.substitute(include, &format!("failed to read {path}: {error}")),
        };
        if files.is_empty() && self.dump.is_empty() {
            let message = "no file matches here. If one does on the server, convert the output of `nginx -T`";
            self.notes.difference(&include, message);
        }
        let mut directives = Vec::new();
        for file in files {
            directives.extend(self.expand(syntax::parse(&file?)?, depth)?);
        }
        Ok(directives)
    }

    /// A dump is complete, and may come from another machine, so the local files do not count for it.
    fn read(&self, path: &str) -> io::Result<Vec<Result<SourceFile, SourceError>>> {
        let path =
            &GLOB_CLASSES.iter().fold(path.to_owned(), |path, (class, range)| path.replace(class, range));
        if [":]", "=]", "[[.", "[^", "[]"].iter().any(|syntax| path.contains(syntax)) {
            return Err(io::Error::other("the pattern has an unsupported character class"));
        }
        if self.dump.is_empty() {
            let files = (self.reader)(path)?;
            return Ok(files.iter().map(|(name, bytes)| SourceFile::decode(name, bytes)).collect());
        }
        let is_match = |name: &str| if is_pattern(path) { glob_matches(path, name) } else { name == path };
        let mut files: Vec<_> = self.dump.iter().filter(|file| is_match(&file.name)).collect();
        if files.is_empty() && !is_pattern(path) {
            return Err(io::Error::other("it is not in the output of `nginx -T`"));
        }
        files.sort_by_key(|file| &file.name);
        files.dedup_by_key(|file| &file.name);
        Ok(files.into_iter().cloned().map(Ok).collect())
    }

    fn substitute(&self, include: Directive, failure: &str) -> Result<Vec<Directive>, SourceError> {
        let Some((_, text)) = STOCK_FILES.iter().find(|(name, _)| Path::new(include.arg(0)).ends_with(name))
        else {
            let advice = "It may contain access rules. Convert the output of `nginx -T`, which has all files";
            self.notes.fails_closed(&include, &format!("{failure}. {advice}"));
            return Ok(vec![include]);
        };
        self.notes.difference(&include, &format!("{failure}. Its usual content is assumed"));
        let stock =
            syntax::parse(&SourceFile { name: include.position.file.clone(), text: (*text).to_owned() })?;
        Ok(stock
            .into_iter()
            .map(|directive| Directive { position: include.position.clone(), ..directive })
            .collect())
    }
}
