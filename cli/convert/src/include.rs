//! Access to the files that a configuration names.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

/// A larger file is an error: it is not a configuration.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Returns the path and the content of each file that matches a path or a glob pattern, sorted by path. A pattern may
/// match nothing; a plain path that does not exist is an error.
pub type Reader<'a> = &'a dyn Fn(&str) -> io::Result<Vec<(String, Vec<u8>)>>;

/// The [`Reader`] for the local file system.
pub fn read_from_disk(pattern: &str) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut paths = vec![PathBuf::new()];
    for component in Path::new(pattern) {
        let name = component.to_string_lossy();
        paths = if is_pattern(&name) {
            let found: io::Result<Vec<_>> = paths.iter().map(|path| entries(path, &name)).collect();
            found?.concat()
        } else {
            paths.iter().map(|path| path.join(component)).collect()
        };
    }
    paths.retain(|path| !is_pattern(pattern) || (path.symlink_metadata().is_ok() && !path.is_dir()));
    paths.sort();
    paths.iter().map(|path| Ok((path.to_string_lossy().into_owned(), read(path)?))).collect()
}

pub(crate) fn is_pattern(path: &str) -> bool {
    path.contains(['*', '?', '['])
}

/// Matches as glob(3) does: a wildcard matches neither a slash nor the leading dot of a name.
pub(crate) fn glob_matches(pattern: &str, path: &str) -> bool {
    pattern.split('/').count() == path.split('/').count()
        && pattern.split('/').zip(path.split('/')).all(|(pattern, name)| name_matches(pattern, name))
}

fn name_matches(pattern: &str, name: &str) -> bool {
    let mut regex = String::from("^");
    let mut in_class = false;
    for c in pattern.chars() {
        match c {
            '!' if in_class && regex.ends_with('[') => regex.push('^'),
            '-' if in_class => regex.push(c),
            '[' | ']' if in_class == (c == ']') => {
                in_class = !in_class;
                regex.push(c);
            }
            '*' if !in_class => regex.push_str(".*"),
            '?' if !in_class => regex.push('.'),
            _ => regex.push_str(&regex::escape(&c.to_string())),
        }
    }
    (pattern.starts_with('.') || !name.starts_with('.'))
        && regex::Regex::new(&format!("{regex}$")).is_ok_and(|regex| regex.is_match(name))
}

fn entries(directory: &Path, pattern: &str) -> io::Result<Vec<PathBuf>> {
    let listed = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
    let entries = match fs::read_dir(listed) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let names = entries.iter().map(fs::DirEntry::file_name);
    Ok(names
        .filter(|name| name_matches(pattern, &name.to_string_lossy()))
        .map(|name| directory.join(name))
        .collect())
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other("the file is larger than 16 MiB"));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_a_shell() {
        for (pattern, path, expected) in [
            ("conf.d/*.conf", "conf.d/a.conf", true),
            ("conf.d/*.conf", "conf.d/a.conf.bak", false),
            ("conf.d/*", "conf.d/.a.swp", false),
            ("*", "conf.d/a", false),
            ("[0-9]?-a", "10-a", true),
            ("[!0-9]*", "10-a", false),
        ] {
            assert_eq!(glob_matches(pattern, path), expected, "{pattern} {path}");
        }
    }

    #[test]
    fn only_a_plain_path_must_exist() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().display();
        for name in ["b.conf", "a.conf", "c.txt"] {
            fs::write(directory.path().join(name), name).unwrap();
        }
        let files = read_from_disk(&format!("{root}/*.conf")).unwrap();
        assert_eq!(files.into_iter().map(|(_, bytes)| bytes).collect::<Vec<_>>(), [b"a.conf", b"b.conf"]);
        assert_eq!(read_from_disk(&format!("{root}/missing/*")).unwrap(), []);
        assert!(read_from_disk(&format!("{root}/missing")).is_err());
    }
}
