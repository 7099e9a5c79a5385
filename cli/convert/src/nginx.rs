//! Converts an nginx configuration.
//!
//! The files become a tree of directives (`load`). For each `server`, the `router` follows nginx's phases and produces
//! routes that have all their settings; `app` then moves the common ones up. The `catalog` accounts for every directive.

// The configuration.
mod catalog;
mod load;
mod notes;
mod scope;
mod setup;
mod syntax;
mod units;

// Values and conditions.
mod condition;
mod encoding;
mod fidelity;
mod pattern;
mod template;

// nginx's processing of a request.
mod location;
mod request;
mod route;
mod router;
mod script;
mod variables;

// The settings of a route.
mod access;
mod files;
mod headers;
mod index;
mod log;
mod media_type;
mod path_rewrite;
mod policy;
mod proxy;
mod respond;
mod try_files;
mod upstream;

// Apps.
mod app;
mod hoist;
mod http;
mod listen;
mod server;
mod stream;
mod tls;

#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use self::{notes::Notes, server::Extent, setup::Setup, syntax::Directive};
use crate::{
    Conversion, Reader, SourceError, SourceFile,
    output::{App, Output},
    table::{Table, Value},
};

/// Converts `nginx.conf`, a file with only `server` blocks, or the output of `nginx -T`.
///
/// # Errors
///
/// Fails if a file has a syntax error. What cannot be converted is a note of the result instead.
pub fn convert(file: &SourceFile, reader: Reader<'_>) -> Result<Conversion, SourceError> {
    let notes = Notes::default();
    let tree = load::load(file, reader, &notes)?;
    let setup = Setup::new(&tree.directory);
    let is_complete = tree
        .directives
        .iter()
        .any(|directive| ["http", "stream", "events"].contains(&directive.name.as_str()));
    let (extent, directives) = match is_complete {
        true => (Extent::Complete, tree.directives),
        false => (Extent::Fragment, vec![enclose(file, tree.directives)]),
    };
    catalog::audit(&directives, "", &notes);
    let mut names = BTreeSet::new();
    let apps = directives.iter().flat_map(|block| match block.name.as_str() {
        "http" => http::apps(block, extent, &mut names, &setup, &notes),
        "stream" => stream::apps(block, &mut names, &setup, &notes),
        _ => Vec::new(),
    });
    let apps: Vec<_> = apps.collect();
    let node_settings = node_settings(&apps);
    Ok(Conversion::new(Output { apps, notes: notes.finish(), commands: setup.finish(), node_settings }))
}

/// Puts a fragment into the block that it was written for. Only in `stream` does a server itself have `proxy_pass`.
fn enclose(file: &SourceFile, directives: Vec<Directive>) -> Directive {
    let mut servers = directives.iter().filter(|directive| directive.name == "server");
    let is_stream = servers.any(|server| server.children().iter().any(|child| child.name == "proxy_pass"));
    let name = if is_stream { "stream" } else { "http" }.to_owned();
    Directive { name, args: Vec::new(), block: Some(directives), position: file.position(1) }
}

fn node_settings(apps: &[App]) -> Table {
    let roots =
        apps.iter().flat_map(|app| &app.routes).filter_map(|route| match route.table.get("files.root") {
            Some(Value::Text(root)) => Some(root.as_str()),
            _ => None,
        });
    let roots: BTreeSet<_> = roots.collect();
    let is_inside_another = |root: &str| roots.iter().any(|other| root.starts_with(&format!("{other}/")));
    let outermost: Vec<_> = roots.iter().copied().filter(|root| !is_inside_another(root)).collect();
    if outermost.is_empty() { Table::new() } else { Table::new().with("files.roots", outermost) }
}
