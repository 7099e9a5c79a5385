//! The requests for which the bundle of one version may stand in for that of another. Pure.

use flotilla_spec::covers;

/// An app, its generation, and the index of a route.
pub type RouteKey = (String, u64, usize);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loan {
    /// Patterns as in `hosts`.
    pub hosts: Vec<String>,
    /// Path prefixes; none = all paths.
    pub below: Vec<String>,
    /// Path prefixes that other routes have taken.
    pub except: Vec<String>,
}

impl Loan {
    /// `host` is in lower case and has no port. `is_below` tells whether the request's path has a prefix.
    pub fn covers(&self, host: &str, path: &str, is_below: impl Fn(&String) -> bool) -> bool {
        self.hosts.iter().any(|pattern| covers(pattern, &format!("{host}{path}")))
            && (self.below.is_empty() || self.below.iter().any(&is_below))
            && !self.except.iter().any(is_below)
    }
}
