//! Config generations (immutable, compiled versions of an app's configuration), and the choice of which one serves a
//! client.

pub(crate) mod filters;
pub mod layers;
pub(crate) mod listener_filters;
pub(crate) mod outcome;
pub(crate) mod state;
pub(crate) mod stats;
