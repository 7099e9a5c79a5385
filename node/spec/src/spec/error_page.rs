//! Custom error pages.

use crate::table::Table;

/// A custom error page, which replaces the proxy's default error body. It is never sent to gRPC clients.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct ErrorPage {
    /// Status codes; the first matching page is used.
    #[setting(default = vec![(400, 599)])]
    pub status: Vec<(u16, u16)>,
    /// Content type of the page.
    #[setting(key = "type", default = "text/html; charset=utf-8".into())]
    pub media_type: String,
    /// Content of the page.
    #[setting(example = r#""<h1>Back soon</h1>""#)]
    pub body: String,
    /// Instead of body, a file in the spec's directory or below it; read when the spec is applied.
    ///
    /// Only in spec files: parsing loads it into `body`.
    #[setting(example = r#""sorry.html""#)]
    pub file: Option<String>,
    /// `true`: also replace responses from targets that have such a status.
    pub targets: bool,
}
