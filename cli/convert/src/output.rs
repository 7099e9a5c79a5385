//! What a language's converter produces, before it is rendered and validated.

use flotilla_spec::AppName;

use crate::{Note, setup::Command, table::Table};

#[derive(Debug, Default)]
pub(crate) struct Output {
    pub(crate) apps: Vec<App>,
    /// In any order, and with repetitions.
    pub(crate) notes: Vec<Note>,
    /// What must run before the specs are applied.
    pub(crate) commands: Vec<Command>,
    /// The fields that `node.toml` needs.
    pub(crate) node_settings: Table,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct App {
    pub(crate) name: AppName,
    /// The fields below `[[app]]`, except the name, the pools and the routes.
    pub(crate) section: Section,
    pub(crate) pools: Vec<(String, Section)>,
    pub(crate) routes: Vec<Section>,
}

/// A table with a header of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Section {
    /// The lines above the header, without `#`, such as `nginx.conf:12: location /api/`.
    pub(crate) comments: Vec<String>,
    pub(crate) table: Table,
}
