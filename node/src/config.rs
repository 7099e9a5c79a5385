//! Node configuration: [`ConfigFile`] is `node.toml` as written, and [`Config`] is the validated result with defaults
//! applied.

pub(crate) use flotilla_node_core::config::{ClientSecretSource, OidcConfig, OtherRegion, Remote};
pub use flotilla_node_core::config::{Config, ConfigFile, LogFormat};
