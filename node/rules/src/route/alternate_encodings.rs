//! Route matching for path conditions that contain a percent-encoding which path normalisation changes, such as `%2f`.
//! They need special handling, because they would never match the normalised request path. Performs no I/O.

use super::{PathForm, RouteRequest};
use crate::path;

/// Which other percent-encodings of the request path a route's path condition is matched against, besides the
/// normalised path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spellings {
    None,
    /// The route's path condition is matched not only against the normalised request path, but also against the path as
    /// the client sent it and its other percent-encodings from [`path::alternate_spellings`].
    Encoded,
    /// Matching mode for a route's path condition that contains `%7E` (an encoded `~`). The condition is tried against
    /// the normalised request path, the path as the client sent it, and the other percent-encodings of that path. Each
    /// of these forms is also tried with `~` encoded as `%7E`, even if the request path has no escapes.
    EncodedTilde,
}

impl Spellings {
    pub(crate) fn for_condition(condition: &str, form: PathForm) -> Spellings {
        match form {
            PathForm::Normalized if path::contains_encoded_tilde(condition) => Spellings::EncodedTilde,
            PathForm::Normalized if path::contains_non_normal_spelling(condition) => Spellings::Encoded,
            PathForm::Normalized | PathForm::Raw => Spellings::None,
        }
    }

    /// Whether the predicate `matches` accepts another percent-encoded form of the request path, such as the form that
    /// the client sent. Without this check, a route's path condition that contains an escape such as `%2f` would never
    /// match, because path normalisation rewrites that escape.
    pub(crate) fn any(self, request: &RouteRequest<'_>, matches: impl Fn(&str) -> bool) -> bool {
        let with_tilde = |path: &str| {
            self == Spellings::EncodedTilde && path::encode_tildes(path).any(|path| matches(&path))
        };
        let either = |path: &str| matches(path) || with_tilde(path);
        let encoded = || {
            request.sent_path.is_some_and(either)
                || path::alternate_spellings(request.path).iter().any(|path| either(path))
        };
        self != Spellings::None && (with_tilde(request.path) || request.is_encoded && encoded())
    }
}
