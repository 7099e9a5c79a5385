//! The `files` action of a route.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    BundleId, ContentCoding, Upload,
    serde_impls::{one_or_list, one_or_more},
    table::{Table, days, secs},
};

/// Serves the file that the request's path names, after the route's `rewrite`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Files {
    /// Directory on each node, below one of its `[files]` roots; set either this or upload.
    #[setting(example = r#""/srv/www/shop""#)]
    pub root: Option<String>,
    /// Directory in that of the spec, which is uploaded as a bundle, or the name of a bundle.
    #[setting(example = r#""dist""#)]
    pub upload: Option<Upload>,
    /// Files that stand for their directory; default: index.html, but none with fall_through.
    #[setting(example = r#"["index.html", "index.htm"]"#)]
    pub index: Option<Vec<String>>,
    /// `true`: list a directory that has no index file.
    pub listing: bool,
    /// Codings to serve from FILE.br, FILE.zst and FILE.gz, in order of preference.
    #[setting(example = r#"["br", "gzip"]"#)]
    pub precompressed: Vec<ContentCoding>,
    /// Media types by extension, in addition to the built-in ones.
    #[setting(example = r#"{ log = "text/plain; charset=iso-8859-1" }"#)]
    pub types: BTreeMap<String, String>,
    /// File to serve with status 200 for a missing page, but not for a missing script or image.
    #[setting(example = r#""/index.html""#)]
    pub spa: Option<String>,
    /// File to serve with status 404.
    #[setting(example = r#""/404.html""#)]
    pub not_found: Option<String>,
    /// `true`: the route matches only a GET or HEAD whose file exists.
    pub fall_through: bool,
    /// `true`: clients get 404, and only the `X-Accel-Redirect` of a target reaches the files.
    pub internal: bool,
    /// Directories of the bundle, or regexes for paths, whose files the neighbouring versions serve too; one or a list.
    #[setting(read = one_or_more, write = one_or_list, example = r#""/assets/""#)]
    pub hashed: Vec<String>,
    /// How long those of a version are served after its end.
    #[setting(default = secs(3600), range = secs(0)..=days(30))]
    pub keep_hashed: Duration,
}

impl Files {
    /// Returns the names of the index files, in order of preference.
    pub fn indexes(&self) -> impl Iterator<Item = &str> {
        let default = (self.index.is_none() && !self.fall_through).then_some("index.html");
        self.index.iter().flatten().map(String::as_str).chain(default)
    }

    /// Returns each entry of `hashed` as a regex. One that starts and ends with a slash and has no operator is a directory.
    pub fn hashed_patterns(&self) -> impl Iterator<Item = String> {
        let is_directory = |text: &str| {
            text.starts_with('/') && text.ends_with('/') && !text.contains(|it| r"\()[]{}|*+?^$".contains(it))
        };
        self.hashed
            .iter()
            .map(move |it| if is_directory(it) { format!("^{}", regex::escape(it)) } else { it.clone() })
    }

    /// Returns the root or the name of the bundle.
    pub fn source(&self) -> String {
        self.bundle().map(|id| id.to_string()).or_else(|| self.root.clone()).unwrap_or_default()
    }

    pub fn bundle(&self) -> Option<BundleId> {
        match self.upload.as_ref()? {
            Upload::Bundle(id) => Some(*id),
            Upload::Directory(_) => None,
        }
    }
}
