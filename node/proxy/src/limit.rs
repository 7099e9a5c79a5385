//! Limits on open connections and on request rates.

pub(crate) mod admission;
pub(crate) mod rate_limit;
