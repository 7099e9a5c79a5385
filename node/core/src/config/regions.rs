//! `[regions.NAME]`: other clusters that the dashboard shows in addition to the local one.

use std::path::PathBuf;

use anyhow::Context as _;
use serde::Deserialize;

use super::Remote;

/// `[regions.NAME]`: the URL of another region's dashboard, and the credentials for reading it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegionSection {
    /// URL of the dashboard of another cluster (region): `http://HOST:PORT` or `https://HOST:PORT`.
    pub url: String,
    /// File with a viewer-role access token for the remote cluster (region). It is read on each use, so the token can
    /// be rotated. Default: no token is sent.
    pub token_file: Option<PathBuf>,
    /// PEM file with the CA certificates used to verify the dashboard server of another cluster (region). Default: the
    /// system roots.
    pub ca: Option<PathBuf>,
}

/// A remote cluster (region) that the dashboard shows in addition to the local one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherRegion {
    pub name: String,
    pub dashboard: Remote,
    /// File with a read-only (viewer) token with which the dashboard queries the cluster of another region; `None` = no
    /// token is sent.
    pub token_file: Option<PathBuf>,
}

impl RegionSection {
    pub(super) fn resolve(self, name: String) -> anyhow::Result<OtherRegion> {
        let dashboard = Remote::parse(&self.url, self.ca, None)
            .with_context(|| format!("invalid [regions.{name}] url"))?;
        Ok(OtherRegion { name, dashboard, token_file: self.token_file })
    }
}
