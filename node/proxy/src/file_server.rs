//! The file server: finds the file for a request, and describes it as a response. `http::forward::files` sends it.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use flotilla_bundle::{Slot, Store};
use flotilla_rules::{
    model::FileSource,
    route::{FileRule, Router},
};
use flotilla_spec::{ContentCoding, Files};
use regex::bytes::Regex;

mod body;
mod disk;
pub(crate) mod lending;
mod listing;
mod media_type;
mod path;
pub(crate) mod response;
mod root;
#[cfg_attr(not(target_os = "linux"), path = "file_server/sys_unsupported.rs")]
mod sys;
mod tree;
mod watch;

pub(crate) use body::FileBody;
use disk::{Access, Disk};
pub(crate) use path::FilePath;
use root::Root;
use tree::{Content, Directory, Node, Tree};
pub(crate) use watch::RootWatch;

/// The sites of an app, by the index of their route.
pub(crate) struct Sites(BTreeMap<usize, Arc<Site>>);

/// The `files` of one route.
pub(crate) struct Site {
    pub(crate) spec: Files,
    source: Source,
    disk: Arc<Disk>,
}

enum Source {
    Root(Root),
    Bundle { slot: Arc<Slot>, hashed: Vec<Regex> },
}

/// What a request is looking for.
pub(crate) struct Lookup {
    /// `None` if no file may have the request's path.
    pub(crate) path: Option<FilePath>,
    /// Whether relative links in the response would resolve inside a directory of that path.
    pub(crate) is_directory_url: bool,
    /// Whether the client may be navigating, rather than loading a script, an image or the like.
    pub(crate) may_be_page: bool,
    /// The precompressed codings that the client accepts, the best one first.
    pub(crate) codings: Vec<ContentCoding>,
    /// The bundles of other versions to try after a miss.
    pub(crate) lenders: Vec<Arc<Slot>>,
}

pub(crate) enum Found {
    File(Representation),
    /// The `not_found` page.
    Page(Representation),
    Listing(Directory),
    /// A directory with something to serve, whose URL lacks the trailing slash.
    Directory,
    Nothing,
}

pub(crate) struct Representation {
    content: Content,
    /// Without the suffix of `coding`.
    pub(crate) path: PathBuf,
    coding: Option<ContentCoding>,
}

impl Sites {
    pub(crate) fn of(router: &Router) -> Sites {
        Sites(router.file_rules().map(|(route, rule)| (route, Arc::new(Site::new(rule)))).collect())
    }

    pub(crate) fn get(&self, route: usize) -> Option<&Arc<Site>> {
        self.0.get(&route)
    }
}

impl Site {
    fn new(rule: &FileRule) -> Site {
        let (source, directory) = match &rule.source {
            FileSource::Root { path, allowed_by } => {
                (Source::Root(Root::new(path, allowed_by.clone())), path.as_ref())
            }
            FileSource::Bundle { directory, id } => (
                Source::Bundle { slot: Store::at(directory).slot(*id), hashed: rule.hashed.clone() },
                directory.as_path(),
            ),
        };
        Site { spec: rule.spec.clone(), source, disk: Disk::of(directory) }
    }

    /// Never blocks: whatever the kernel has not cached is looked up on another thread.
    pub(crate) async fn find(self: &Arc<Self>, lookup: Lookup) -> io::Result<Found> {
        if let Ok(found) = self.find_with(Access::Cached, &lookup) {
            return Ok(found);
        }
        let site = Arc::clone(self);
        self.disk.run(move || site.find_with(Access::Blocking, &lookup)).await
    }

    /// Returns the HTML page for `directory`, whose URL has the path `title`.
    pub(crate) async fn list(&self, directory: Directory, title: String) -> io::Result<Vec<u8>> {
        self.disk.run(move || directory.list(&title)).await
    }

    /// Whether `spa` stands in for this path. A name such as `/users/j.doe` has no known extension.
    pub(crate) fn is_page(&self, path: &FilePath) -> bool {
        let media_type =
            media_type::of(&path.relative, &self.spec.types).filter(|_| !path.has_trailing_slash);
        media_type.is_none_or(|media_type| media_type.starts_with("text/html"))
    }

    /// Whether `path` names a hashed asset that this bundle lacks, and that of another version may have.
    pub(crate) fn may_borrow(&self, path: &FilePath) -> bool {
        let Source::Bundle { slot, hashed } = &self.source else { return false };
        let name = path.relative.as_os_str().as_encoded_bytes();
        !path.has_trailing_slash
            && slot.opened().is_none_or(|bundle| bundle.index.find(name).is_none())
            && hashed.iter().any(|pattern| pattern.is_match(&[b"/", name].concat()))
            && !media_type::of(&path.relative, &self.spec.types).is_some_and(|it| it.starts_with("text/html"))
    }

    pub(crate) fn bundle(&self) -> Option<Arc<Slot>> {
        let Source::Bundle { slot, .. } = &self.source else { return None };
        Some(Arc::clone(slot))
    }

    /// Whether no operation on its disk has finished since one timed out.
    pub(crate) fn is_hung(&self) -> bool {
        self.disk.is_hung.load(Relaxed)
    }

    /// Returns the root or the bundle, as the spec has it.
    fn name(&self) -> String {
        self.spec.source()
    }

    /// Fails unless the files are available. Blocks.
    fn check(&self) -> io::Result<()> {
        match &self.source {
            // The lookup of any name fails unless the directory is searchable.
            Source::Root(root) => root.open()?.open(".flotilla".as_ref()).map(drop),
            Source::Bundle { slot, .. } => slot.check().map(drop),
        }
    }

    fn find_with(&self, access: Access, lookup: &Lookup) -> io::Result<Found> {
        let tree = match (&self.source, access) {
            (Source::Root(root), Access::Cached) => {
                Tree::Root(root.open_cached().ok_or(io::ErrorKind::WouldBlock)?)
            }
            (Source::Root(root), Access::Blocking) => Tree::Root(root.open()?),
            (Source::Bundle { slot, .. }, _) => Tree::of_bundle(slot, access)?,
        };
        if let Some(path) = &lookup.path {
            if let Some(found) = self.find_own(&tree, path, lookup)? {
                return Ok(found);
            }
            if let Some(asset) = borrow(access, path, lookup)? {
                return Ok(Found::File(asset));
            }
        }
        let fixed = |name: Option<&String>| match name {
            Some(name) => open_file(&tree, Path::new(name.trim_start_matches('/')), lookup),
            None => Ok(None),
        };
        let is_page = || lookup.may_be_page && lookup.path.as_ref().is_some_and(|path| self.is_page(path));
        Ok(match fixed(self.spec.spa.as_ref().filter(|_| is_page()))? {
            Some(index) => Found::File(index),
            None => fixed(self.spec.not_found.as_ref())?.map_or(Found::Nothing, Found::Page),
        })
    }

    fn find_own(&self, tree: &Tree, path: &FilePath, lookup: &Lookup) -> io::Result<Option<Found>> {
        let FilePath { relative, has_trailing_slash } = path;
        if !has_trailing_slash {
            match tree.open(relative)? {
                Some(Node::File(content)) => {
                    return Ok(Some(Found::File(best_variant(tree, relative, content, lookup)?)));
                }
                Some(Node::Directory(_)) => {}
                None => return Ok(None),
            }
        }
        let mut indexes = self.spec.indexes().map(|name| open_file(tree, &relative.join(name), lookup));
        let found = match indexes.find_map(Result::transpose).transpose()? {
            Some(index) => Some(Found::File(index)),
            None if self.spec.listing => match tree.open(relative)? {
                Some(Node::Directory(directory)) => Some(Found::Listing(directory)),
                Some(Node::File(_)) | None => None,
            },
            None => None,
        };
        Ok(found.map(|found| if lookup.is_directory_url { found } else { Found::Directory }))
    }
}

/// A page of another version, from another node or from before a rollout, loads that version's assets.
fn borrow(access: Access, path: &FilePath, lookup: &Lookup) -> io::Result<Option<Representation>> {
    let mut result = Ok(None);
    for slot in &lookup.lenders {
        match Tree::of_bundle(slot, access).and_then(|tree| open_file(&tree, &path.relative, lookup)) {
            Ok(None) => {}
            Err(error) => result = Err(error),
            found => return found,
        }
    }
    result
}

fn open_file(tree: &Tree, path: &Path, lookup: &Lookup) -> io::Result<Option<Representation>> {
    tree.open_file(path)?.map(|content| best_variant(tree, path, content, lookup)).transpose()
}

fn best_variant(tree: &Tree, path: &Path, original: Content, lookup: &Lookup) -> io::Result<Representation> {
    for &coding in &lookup.codings {
        let mut name = path.as_os_str().to_owned();
        name.push(match coding {
            ContentCoding::Brotli => ".br",
            ContentCoding::Zstd => ".zst",
            ContentCoding::Gzip => ".gz",
        });
        match tree.open_file(name.as_ref()) {
            Ok(Some(content)) => {
                return Ok(Representation { content, path: path.to_owned(), coding: Some(coding) });
            }
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => return Err(error),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(Representation { content: original, path: path.to_owned(), coding: None })
}
