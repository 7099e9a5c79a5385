//! Cross-origin resource sharing (CORS), as the Fetch standard defines it.

use std::time::Duration;

use crate::table::{OFF, Table, days, secs, texts};

/// The CORS policy of an app or a route. The proxy responds to preflight requests itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Cors {
    /// Allowed origins; "*" = all, but not with credentials.
    #[setting(always_written, required, example = r#"["https://*.shop.example"]"#)]
    pub origins: Vec<String>,
    /// Allowed methods.
    #[setting(default = texts(["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"]))]
    pub methods: Vec<String>,
    /// Allowed request headers; default: any.
    #[setting(example = r#"["authorization"]"#)]
    pub headers: Vec<String>,
    /// Response headers that scripts may read.
    #[setting(example = r#"["etag"]"#)]
    pub expose: Vec<String>,
    /// `true`: allow requests with cookies or other credentials.
    pub credentials: bool,
    /// How long browsers may cache the response to a preflight request.
    #[setting(default = secs(600), range = OFF..=days(1))]
    pub max_age: Duration,
}
