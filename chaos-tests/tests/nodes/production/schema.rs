//! Checks that the production deployment test uses every TOML table of the app spec schema, so that it covers each new
//! feature.

use std::{collections::BTreeSet, fs};

use toml::{Table, Value};

use super::site::shipped;

/// Returns the dotted paths of the TOML tables in the output of `flotilla app schema`. A test in the spec crate ensures
/// that this output is complete.
fn schema_tables() -> BTreeSet<String> {
    let headers =
        flotilla_spec::REFERENCE.lines().filter_map(|line| line.trim_start_matches('#').strip_prefix('['));
    let paths = headers.map(|header| header.trim_start_matches('[').split(']').next().unwrap());
    paths.map(without_pool_name).collect()
}

/// Replaces the user-defined name of a target pool in a dotted TOML table path with the placeholder `NAME`.
fn without_pool_name(path: &str) -> String {
    if path.starts_with("app.pool.") { "app.pool.NAME" } else { path }.to_owned()
}

/// Collects the dotted paths of all non-empty TOML tables in a parsed spec, recursively.
fn collect_tables(path: &str, value: &Value, tables: &mut BTreeSet<String>) {
    match value {
        Value::Table(table) if !table.is_empty() => {
            tables.insert(without_pool_name(path));
            // A route's `access` has the tables of the app's.
            tables
                .extend(path.strip_prefix("app.route.access.").map(|method| format!("app.access.{method}")));
            table.iter().for_each(|(key, value)| collect_tables(&format!("{path}.{key}"), value, tables));
        }
        Value::Array(items) => items.iter().for_each(|item| collect_tables(path, item, tables)),
        _ => {}
    }
}

#[test]
fn every_table_of_the_app_schema_is_used() {
    let mut used = BTreeSet::new();
    for entry in fs::read_dir(shipped().join("apps")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "toml") {
            let file: Table = fs::read_to_string(path).unwrap().parse().unwrap();
            file.iter().for_each(|(key, value)| collect_tables(key, value, &mut used));
        }
    }
    let schema = schema_tables();
    assert!(schema.len() >= 50, "failed to parse the schema: {schema:?}");
    let unused: Vec<_> = schema.difference(&used).collect();
    assert!(
        unused.is_empty(),
        "no app in deploy/production/apps uses {unused:?}: add each to an app, and a check to production/clients"
    );
}
