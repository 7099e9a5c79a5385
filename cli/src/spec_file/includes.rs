//! Reads the files that a spec refers to: error pages, filter modules and the directories of bundles.

use std::{
    fs::{self, File},
    io::Read as _,
    path::{Component, Path, PathBuf},
};

/// Resolves `file` relative to the directory of the spec file `spec`. Absolute paths and `..` are rejected, because
/// they would let the author of a spec, for example in a repository, read the files of the user who applies it.
pub(super) fn resolve_path(spec: &str, file: &str) -> Result<PathBuf, String> {
    let is_allowed = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    match Path::new(file).components().all(is_allowed) {
        true => Ok(Path::new(spec).parent().unwrap_or(Path::new("")).join(file)),
        false => Err(format!("`{file}` must be a relative path inside the directory of the spec")),
    }
}

/// Like [`resolve_path`], but no link may lead out either, because everything in the directory is published.
pub(super) fn resolve_directory(spec: &str, name: &str) -> Result<PathBuf, String> {
    let real = |path: PathBuf| {
        path.canonicalize().map_err(|error| format!("failed to read {}: {error}", path.display()))
    };
    let (directory, base) = (real(resolve_path(spec, name)?)?, real(resolve_path(spec, ".")?)?);
    match directory.starts_with(base) && !name.is_empty() {
        true => Ok(directory),
        false => Err(format!(
            "`{name}` must be a directory inside that of the spec, and no link that leads out of it"
        )),
    }
}

/// Reads a regular file of at most `bytes_max` bytes.
pub(super) fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, String> {
    let name = path.display();
    let read_error = |error| format!("failed to read {name}: {error}");
    // Opening a pipe would block.
    if !fs::metadata(path).map_err(read_error)?.is_file() {
        return Err(format!("failed to read {name}: not a regular file"));
    }
    let mut content = Vec::new();
    File::open(path)
        .and_then(|file| file.take(bytes_max as u64 + 1).read_to_end(&mut content))
        .map_err(read_error)?;
    match content.len() <= bytes_max {
        true => Ok(content),
        false => Err(format!("{name} is larger than {} KiB", bytes_max >> 10)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_in_or_below_the_spec_directory_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let spec = dir.path().join("apps/web.toml").display().to_string();
        fs::create_dir_all(dir.path().join("apps/pages")).unwrap();
        fs::write(dir.path().join("apps/pages/sorry.html"), "<h1>Sorry</h1>").unwrap();
        fs::write(dir.path().join("apps/large"), "x".repeat((64 << 10) + 1)).unwrap();
        fs::write(dir.path().join("secret"), "x").unwrap();
        let read = |file: &str| super::read(&resolve_path(&spec, file)?, 64 << 10);
        assert_eq!(read("pages/sorry.html").unwrap(), b"<h1>Sorry</h1>");
        let absolute = dir.path().join("secret").display().to_string();
        for (file, expected) in [
            ("../secret", "must be a relative path inside"),
            (&*absolute, "must be a relative path inside"),
            ("none.html", "No such file"),
            ("pages", "not a regular file"),
            ("large", "is larger than 64 KiB"),
        ] {
            assert!(read(file).unwrap_err().contains(expected), "{file}: {:?}", read(file));
        }
    }
}
