//! The names of bundles: the directories of static files that have been uploaded to a fleet.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{AppSpec, ModuleDigest, wasm::DIGEST_PREFIX};

/// Written as `sha256:DIGEST:SIZE`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BundleId {
    pub digest: [u8; 32],
    /// In bytes.
    pub size: u64,
}

/// The value of `files.upload`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Upload {
    /// Relative to the spec file. Only in spec files: parsing replaces it by its bundle.
    Directory(String),
    Bundle(BundleId),
}

impl BundleId {
    /// Every node stores each version of a bundle.
    pub const BYTES_MAX: u64 = 4 << 30;
}

impl AppSpec {
    /// Returns the bundle of each route that has one.
    pub fn bundles(&self) -> impl Iterator<Item = BundleId> {
        self.route.iter().filter_map(|route| route.files.as_ref()?.bundle())
    }
}

impl fmt::Display for BundleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", ModuleDigest(self.digest), self.size)
    }
}

impl fmt::Debug for BundleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for BundleId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |(digest, size): (&str, &str)| {
            let size = size.parse().ok().filter(|size| (1..=Self::BYTES_MAX).contains(size))?;
            Some(Self { digest: digest.parse::<ModuleDigest>().ok()?.0, size })
        };
        (text.rsplit_once(':').and_then(parse))
            .ok_or_else(|| format!("`{text}` names no bundle: expected `{DIGEST_PREFIX}DIGEST:SIZE`"))
    }
}

impl Serialize for Upload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Directory(name) => serializer.serialize_str(name),
            Self::Bundle(id) => serializer.collect_str(id),
        }
    }
}

impl<'de> Deserialize<'de> for Upload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        match text.starts_with(DIGEST_PREFIX) {
            true => text.parse().map(Self::Bundle).map_err(D::Error::custom),
            false => Ok(Self::Directory(text)),
        }
    }
}
