//! Conditions that spell out something that normalisation changes, such as `%2f`, and so would never match the
//! normalised path alone. Pure.

use super::{PathForm, RouteRequest};
use crate::http::path;

/// The spellings of a path that a regex or an expression is compared with, besides the normalised one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spellings {
    None,
    /// The path as it was sent, and [`path::alternate_spellings`].
    Encoded,
    /// Also all of them with `~` encoded, so that even a plain path has other spellings.
    EncodedTilde,
}

impl Spellings {
    pub(super) fn for_condition(condition: &str, form: PathForm) -> Spellings {
        match form {
            PathForm::Normalized if path::contains_encoded_tilde(condition) => Spellings::EncodedTilde,
            PathForm::Normalized if path::contains_non_normal_spelling(condition) => Spellings::Encoded,
            PathForm::Normalized | PathForm::Raw => Spellings::None,
        }
    }

    /// Whether `matches` holds for one of these spellings of the request's path.
    pub(super) fn any(self, request: &RouteRequest<'_>, matches: impl Fn(&str) -> bool) -> bool {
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
