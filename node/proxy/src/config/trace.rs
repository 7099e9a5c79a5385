//! Request tracing settings of an app.

/// Tracing of an app's requests. Active only while a consumer collects the spans; see [`crate::proxy::Proxy::traces`].
#[derive(Clone, Debug, PartialEq)]
pub struct TraceConfig {
    /// Fraction of the requests without trace context that start a new trace, from 0 to 1. Other requests follow the
    /// caller's sampling decision.
    pub sample: f64,
}
