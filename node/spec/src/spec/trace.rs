//! Tracing settings of an app.

use crate::table::Table;

/// Request tracing. Each node exports spans to the OTLP collector in its own configuration.
#[derive(Clone, Debug, PartialEq, Table)]
pub struct Trace {
    /// Fraction of requests without trace context to sample; others follow the caller's sampling decision.
    #[setting(default = 0.01)]
    pub sample: f64,
}

impl std::hash::Hash for Trace {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        let Self { sample } = self;
        sample.to_bits().hash(state);
    }
}
