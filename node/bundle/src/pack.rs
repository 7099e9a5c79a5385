//! Presents a directory as a bundle, without copying it.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read as _},
    os::unix::{ffi::OsStrExt as _, fs::FileExt as _},
    path::{Path, PathBuf},
};

use digest_io::IoWrapper;
use flotilla_spec::BundleId;
use sha2::{Digest as _, Sha256};

use crate::{
    FILES_MAX,
    index::{Index, PATHS_BYTES_MAX},
    is_visible,
};

pub struct Pack {
    /// Without symbolic links.
    pub directory: PathBuf,
    pub id: BundleId,
    pub index: Index,
    paths: Vec<PathBuf>,
}

/// Lists the visible files below `root`, and stops at the first limit.
#[derive(Default)]
struct Walk {
    root: PathBuf,
    files: Vec<(PathBuf, u64)>,
    /// The real paths of the directories that are being read.
    ancestors: Vec<PathBuf>,
    directories: usize,
    path_bytes: usize,
    content_bytes: u64,
}

impl Pack {
    /// Reads every file once. A symbolic link is stored as a copy of its target, which must be inside `directory`.
    pub fn of(directory: &Path) -> io::Result<Pack> {
        let root = directory.canonicalize().map_err(about(directory))?;
        let mut walk = Walk { root: root.clone(), ..Walk::default() };
        walk.add_directory(Path::new(""), root.clone())?;
        if walk.files.is_empty() {
            return Err(io::Error::other(format!("{} has no files", directory.display())));
        }
        walk.files.sort_unstable_by(|one, other| one.0.as_os_str().cmp(other.0.as_os_str()));
        let mut files = Vec::with_capacity(walk.files.len());
        for (path, length) in &walk.files {
            let file = root.join(path);
            files.push((path.as_os_str().as_bytes(), *length, hash(&file, *length).map_err(about(&file))?));
        }
        let index = Index::build(&files);
        if index.id().size > BundleId::BYTES_MAX {
            return Err(too_large(&root));
        }
        let paths = walk.files.into_iter().map(|(path, _)| path).collect();
        Ok(Pack { directory: root, id: index.id(), index, paths })
    }

    /// Fills `buffer` with the bundle from `offset` on. Its receiver notices a file that has changed.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let index =
            self.index.as_bytes().get(usize::try_from(offset).unwrap_or(usize::MAX)..).unwrap_or_default();
        let (start, mut rest) = buffer.split_at_mut(index.len().min(buffer.len()));
        start.copy_from_slice(&index[..start.len()]);
        let mut position = offset + start.len() as u64;
        for entry in self.index.overlapping(position..position + rest.len() as u64) {
            let length = usize::try_from(entry.range.end - position).unwrap_or(usize::MAX).min(rest.len());
            let (part, path) = (rest.split_off_mut(..length), self.directory.join(&self.paths[entry.number]));
            let read =
                |file: File| file.read_exact_at(part.unwrap_or_default(), position - entry.range.start);
            File::open(&path).and_then(read).map_err(about(&path))?;
            position += length as u64;
        }
        Ok(())
    }
}

impl fmt::Debug for Pack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

impl Walk {
    fn add_directory(&mut self, relative: &Path, real: PathBuf) -> io::Result<()> {
        self.directories += 1;
        self.ancestors.push(real.clone());
        for entry in fs::read_dir(&real).map_err(about(&real))? {
            let entry = entry.map_err(about(&real))?;
            if is_visible(entry.file_name().as_bytes()) {
                self.add(relative.join(entry.file_name()), entry.path())?;
            }
        }
        self.ancestors.pop();
        Ok(())
    }

    fn add(&mut self, relative: PathBuf, path: PathBuf) -> io::Result<()> {
        let refuse = |reason: &str| Err(io::Error::other(format!("{} {reason}", path.display())));
        let real = if path.is_symlink() { path.canonicalize().map_err(about(&path))? } else { path.clone() };
        let metadata = fs::metadata(&real).map_err(about(&path))?;
        if !real.starts_with(&self.root) {
            return refuse("is a link that leads out of the directory: copy its target instead");
        } else if self.ancestors.contains(&real) {
            return refuse("is a link to a directory that contains it");
        } else if metadata.is_dir() {
            self.add_directory(&relative, real)?;
        } else if metadata.is_file() {
            self.path_bytes += relative.as_os_str().len();
            self.content_bytes += metadata.len();
            self.files.push((relative, metadata.len()));
        } else {
            return refuse("is neither a file nor a directory");
        }
        let is_within_limits = self.files.len().max(self.directories) <= FILES_MAX
            && self.path_bytes <= PATHS_BYTES_MAX
            && self.content_bytes <= BundleId::BYTES_MAX;
        if is_within_limits { Ok(()) } else { Err(too_large(&self.root)) }
    }
}

fn hash(path: &Path, length: u64) -> io::Result<[u8; 32]> {
    let mut hasher = IoWrapper(Sha256::new());
    match io::copy(&mut File::open(path)?.take(length + 1), &mut hasher)? == length {
        true => Ok(hasher.0.finalize().into()),
        false => Err(io::Error::other("it is being written")),
    }
}

fn too_large(root: &Path) -> io::Error {
    io::Error::other(format!(
        "{} exceeds a bundle's limits of {FILES_MAX} files, {} GiB, and {} MiB of paths: serve it with `root`",
        root.display(),
        BundleId::BYTES_MAX >> 30,
        PATHS_BYTES_MAX >> 20,
    ))
}

fn about(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("failed to read {}: {error}", path.display()))
}
