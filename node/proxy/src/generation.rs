//! Config generations (immutable, compiled versions of an app's configuration), and the choice of which one serves a
//! client.

pub(crate) mod filters;
pub(crate) mod heavy_hitters;
pub mod layers;
mod log;
pub(crate) mod policy;
mod restrictions;
pub(crate) mod session;
pub(crate) mod split;
pub(crate) mod state;
pub(crate) mod stats;
