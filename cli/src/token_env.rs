//! The environment variables that give a command a user's token.

/// Used if no token file is set.
pub(crate) const TOKEN_ENV: &str = "FLOTILLA_TOKEN";
pub(crate) const TOKEN_FILE_ENV: &str = "FLOTILLA_TOKEN_FILE";

pub(crate) fn is_set() -> bool {
    [TOKEN_ENV, TOKEN_FILE_ENV].into_iter().filter_map(std::env::var_os).any(|value| !value.is_empty())
}
