//! `[regions.NAME]`: other clusters that the dashboard shows beside its own.

use std::path::PathBuf;

use anyhow::Context as _;
use serde::Deserialize;

use super::Remote;

/// `[regions.NAME]`: where the dashboard of another region is, and what lets this node read it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegionSection {
    /// `http://HOST:PORT` or `https://HOST:PORT` of the dashboard there.
    pub url: String,
    /// File with the token of a viewer there. It is read each time, so it can be replaced. Default: no token is sent.
    pub token_file: Option<PathBuf>,
    /// PEM file with the authorities that the certificate there may come from. Default: those of the machine.
    pub ca: Option<PathBuf>,
}

/// Another region that the dashboard shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherRegion {
    pub name: String,
    pub dashboard: Remote,
    /// File with the token of a viewer there; `None` = no token is sent.
    pub token_file: Option<PathBuf>,
}

impl RegionSection {
    pub(super) fn resolve(self, name: String) -> anyhow::Result<OtherRegion> {
        let dashboard =
            Remote::parse(&self.url, self.ca, None).with_context(|| format!("[regions.{name}] url"))?;
        Ok(OtherRegion { name, dashboard, token_file: self.token_file })
    }
}
