//! What exists only for older leaders.

pub(crate) mod older_leader;
