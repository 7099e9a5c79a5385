//! Converts an HAProxy configuration: each `frontend` or `listen` section becomes an app, and its backends become pools.
//!
//! HAProxy runs every rule whose condition holds, whereas only the first matching route of an app applies. The module
//! `routes` therefore follows each way through the rules, and writes one route for each.

// Syntax.
mod config;
mod lexer;
mod preprocessor;
mod units;

// Conditions and rules.
mod acl;
mod action;
mod condition;
mod format;
mod map_file;
mod pattern;
mod redirect;
mod rewrite;
mod rules;

// Routes.
mod edits;
mod matcher;
mod routes;

// Apps.
mod access;
mod bind;
mod check;
mod context;
mod frontend;
mod http;
mod keywords;
mod pool;
mod response;
mod server;
mod settings;
mod tcp;
mod trust;

#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(test)]
mod tests;

use self::{config::Config, context::Context};
use crate::{Conversion, Reader, SourceError, SourceFile};

/// `reader` supplies pattern files, maps, certificate lists and error pages. The environment of HAProxy is unknown, so
/// variables come only from `setenv`, `presetenv` and `unsetenv`.
pub fn convert(source: &SourceFile, reader: Reader<'_>) -> Result<Conversion, SourceError> {
    let config = Config::parse(source)?;
    let mut cx = Context::new(&config, reader);
    let apps = frontend::apps(&mut cx);
    keywords::review_rest(&mut cx);
    Ok(Conversion::new(cx.finish(apps)))
}
