//! What a lookup finds in a directory or a bundle.

use std::{fs::File, io, os::unix::ffi::OsStrExt as _, path::Path, sync::Arc};

use flotilla_bundle::{Bundle, Entry, Slot};

use super::{
    disk::Access,
    listing,
    root::{OpenFile, OpenRoot},
    sys,
};

pub(super) enum Tree {
    Root(OpenRoot),
    Bundle(Arc<Bundle>, Access),
}

pub(super) enum Node {
    File(Content),
    Directory(Directory),
}

pub(super) enum Content {
    Own(OpenFile),
    Bundled(Arc<Bundle>, Entry),
}

pub(crate) struct Directory(Entries);

enum Entries {
    Own(OpenFile),
    /// With the prefix of their paths.
    Bundled(Arc<Bundle>, Vec<u8>),
}

impl Tree {
    pub(super) fn of_bundle(slot: &Slot, access: Access) -> io::Result<Tree> {
        let bundle = match (slot.opened(), access) {
            (Some(bundle), Access::Cached) => bundle,
            (None, Access::Cached) => return Err(io::ErrorKind::WouldBlock.into()),
            (_, Access::Blocking) => slot.open().map_err(io::Error::other)?,
        };
        Ok(Tree::Bundle(bundle, access))
    }

    pub(super) fn open(&self, path: &Path) -> io::Result<Option<Node>> {
        let (bundle, access) = match self {
            Tree::Bundle(bundle, access) => (bundle, *access),
            Tree::Root(root) => {
                return Ok(root.open(path)?.and_then(|file| match file.metadata.file_type() {
                    kind if kind.is_file() => Some(Node::File(Content::Own(file))),
                    kind => kind.is_dir().then_some(Node::Directory(Directory(Entries::Own(file)))),
                }));
            }
        };
        let path = path.as_os_str().as_bytes();
        let Some(entry) = bundle.index.find(path.strip_prefix(b"./").unwrap_or(path)) else {
            let prefix = if path == b"." { Vec::new() } else { [path, b"/"].concat() };
            let exists = bundle.index.below(&prefix).next().is_some();
            return Ok(
                exists.then(|| Node::Directory(Directory(Entries::Bundled(Arc::clone(bundle), prefix))))
            );
        };
        match access {
            Access::Cached if !bundle.is_verified(&entry) => return Err(io::ErrorKind::WouldBlock.into()),
            Access::Cached => {}
            Access::Blocking => bundle.verify(&entry)?,
        }
        Ok(Some(Node::File(Content::Bundled(Arc::clone(bundle), entry))))
    }

    pub(super) fn open_file(&self, path: &Path) -> io::Result<Option<Content>> {
        Ok(self.open(path)?.and_then(|node| match node {
            Node::File(content) => Some(content),
            Node::Directory(_) => None,
        }))
    }
}

impl Content {
    pub(super) fn length(&self) -> u64 {
        match self {
            Content::Own(file) => file.metadata.len(),
            Content::Bundled(_, entry) => entry.range.end - entry.range.start,
        }
    }

    /// Returns the file that has the content, and where it begins.
    pub(super) fn location(&self) -> (&File, u64) {
        match self {
            Content::Own(file) => (file.file(), 0),
            Content::Bundled(bundle, entry) => (&bundle.file, entry.range.start),
        }
    }
}

impl Directory {
    /// Returns the HTML page for the URL with the path `title`. Blocks.
    pub(super) fn list(&self, title: &str) -> io::Result<Vec<u8>> {
        let (bundle, prefix) = match &self.0 {
            Entries::Own(directory) => return listing::render(title, sys::entries(directory.file())?),
            Entries::Bundled(bundle, prefix) => (bundle, prefix),
        };
        let mut previous = None;
        let children = bundle.index.below(prefix).filter_map(|path| {
            let name = path.split(|byte| *byte == b'/').next()?;
            let entry = || Ok(listing::Entry { is_file: name.len() == path.len(), name: name.into() });
            (previous.replace(name) != Some(name)).then(entry)
        });
        listing::render(title, children)
    }
}
