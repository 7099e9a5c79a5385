//! Custom error pages.

use serde::Deserialize;

use crate::units;

/// A custom error page, which replaces the proxy's default error body. It is never sent to gRPC clients.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ErrorPage {
    /// HTTP status codes that the custom error page applies to, as inclusive ranges, written as `"500-599"` or `404`.
    /// If several pages match a code, the first one is used.
    #[serde(deserialize_with = "units::statuses")]
    pub status: Vec<(u16, u16)>,
    /// Media type of the custom error page.
    #[serde(rename = "type")]
    pub media_type: String,
    pub body: String,
    /// File with the body of the error page, relative to the spec file. Only in spec files: parsing loads its contents
    /// into `body`.
    pub file: Option<String>,
    /// Whether the error page also replaces the body of responses from targets that have a matching status code.
    pub targets: bool,
}

impl Default for ErrorPage {
    fn default() -> Self {
        Self {
            status: vec![(400, 599)],
            media_type: "text/html; charset=utf-8".to_owned(),
            body: String::new(),
            file: None,
            targets: false,
        }
    }
}
