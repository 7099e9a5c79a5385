//! The JSON Schema (draft 7) of a spec file, for completion in editors.
//!
//! The schema has the names, types and defaults of the documented forms. Ranges and cross-field rules are left to
//! `flotilla app validate`.

use flotilla_spec::{REFERENCE, parse_duration, parse_size};
use serde_json::{Map, Value, json};

use super::annotated::{self, Field, Kind, Table};

/// The tables in which `false` declines an inherited field.
const MERGED: [&str; 6] =
    ["app.listen.tls", "app.check", "app.balance", "app.upstream.tls", "app.retry", "app.cache"];
/// Required fields that may be inherited, or have an alternative.
const REPLACEABLE: [&str; 3] = ["origins", "audience", "require"];

pub(super) fn schema() -> Value {
    let tables = annotated::parse(REFERENCE);
    let distinct = tables.iter().filter(|table| !table.path.is_empty() && table.same_as().is_none());
    let definitions: Map<_, _> =
        distinct.map(|table| (table.path.to_owned(), definition(table, &tables))).collect();
    let mut properties = subtables("", &tables);
    properties
        .insert("version".to_owned(), json!({ "description": "version of the spec language", "const": 1 }));
    json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Flotilla app spec",
        "type": "object",
        "properties": properties,
        "additionalProperties": false,
        "definitions": definitions,
    })
}

fn definition_ref(path: &str) -> Value {
    json!({ "$ref": format!("#/definitions/{path}") })
}

fn definition(table: &Table<'_>, tables: &[Table<'_>]) -> Value {
    if table.is_map() {
        return json!({ "type": "object", "additionalProperties": { "type": "string" } });
    }
    let mut properties = subtables(table.path, tables);
    properties.extend(table.fields.iter().map(|field| (field.name.to_owned(), property(field))));
    if MERGED.iter().any(|merged| table.path.starts_with(merged)) {
        for schema in properties.values_mut() {
            let description = schema["description"].clone();
            *schema = json!({ "description": description, "anyOf": [schema, { "const": false }] });
        }
    }
    let required = table.fields.iter().filter(|field| field.kind == Kind::Required).map(|field| field.name);
    let required = required.filter(|name| !REPLACEABLE.contains(name));
    let mut long_form = json!({
        "type": "object",
        "properties": properties,
        "required": required.collect::<Vec<_>>(),
        "additionalProperties": false,
    });
    match table.path {
        "app.listen" => json!({ "anyOf": [long_form, { "type": ["integer", "string"] }] }),
        // A route that uses the app's login has only its own rules.
        "app.access.oidc" => {
            let client = json!({ "required": long_form["required"].take() });
            let rules = json!({ "propertyNames": { "enum": ["require", "any_user", "headers"] } });
            long_form["required"] = json!([]);
            long_form["anyOf"] = json!([client, rules]);
            long_form
        }
        path if table.short_form.is_some()
            || ["app.route.mirror", "app.balance.sticky_cookie"].contains(&path) =>
        {
            json!({ "anyOf": [long_form, { "type": "string" }] })
        }
        _ => long_form,
    }
}

/// Returns the JSON Schema properties for the spec's TOML tables directly below the table path `parent`.
fn subtables(parent: &str, tables: &[Table<'_>]) -> Map<String, Value> {
    let mut properties = Map::new();
    for table in tables.iter().filter(|table| !table.path.is_empty()) {
        let path = table.map_parent().unwrap_or(table.path);
        let (parent_path, name) = path.rsplit_once('.').unwrap_or(("", path));
        if parent_path != parent {
            continue;
        }
        let target = definition_ref(&table.same_as().unwrap_or_else(|| table.path.to_owned()));
        let mut schema = match (table.is_list, table.map_parent()) {
            (true, _) => json!({ "type": "array", "items": target }),
            (false, Some(_)) => json!({ "type": "object", "additionalProperties": target }),
            // Draft 7 ignores a description next to `$ref`.
            (false, None) => json!({ "allOf": [target] }),
        };
        if table.comment.contains("false = off") {
            schema = json!({ "anyOf": [schema, { "const": false }] });
        } else if table.comment.contains("one table or a list") {
            schema = json!({ "anyOf": [schema, { "type": "array", "items": schema }] });
        }
        schema["description"] = table.comment.into();
        properties.insert(name.to_owned(), schema);
    }
    properties
}

fn property(field: &Field<'_>) -> Value {
    let value = from_toml(field.value);
    let alternatives: Vec<Value> = field.alternatives().into_iter().map(from_toml).collect();
    let mut schema = match (field.name, &value) {
        ("targets", Value::Array(_)) => json!({ "type": "array", "items": definition_ref("app.targets") }),
        ("expect" | "status", Value::Array(_)) => {
            json!({ "type": "array", "items": { "type": ["integer", "string"] } })
        }
        ("path_prefix" | "hashed", _) => {
            json!({ "type": ["string", "array"], "items": { "type": "string" } })
        }
        ("port", Value::Array(_)) => json!({ "type": ["integer", "array"], "items": { "type": "integer" } }),
        ("certificate", _) => json!({ "type": ["string", "object", "array"] }),
        (_, Value::Array(items)) => json!({ "type": "array", "items": value_schema(items, &alternatives) }),
        (_, value) => value_schema(std::slice::from_ref(value), &alternatives),
    };
    schema["description"] = field.comment.into();
    match field.kind {
        Kind::Default => schema["default"] = value,
        Kind::Required | Kind::Example => schema["examples"] = json!([value]),
    }
    schema
}

/// Infers the JSON Schema of an app spec field from its example values. If the field's documentation lists alternative
/// values, they form an `enum`, unless one of them is a number or a pattern such as `"header:NAME"`.
fn value_schema(examples: &[Value], alternatives: &[Value]) -> Value {
    let all: Vec<&Value> = examples.iter().chain(alternatives).collect();
    let is_word = |value: &&Value| value.as_str().is_some_and(|word| !word.contains([':', '%']));
    if !alternatives.is_empty() && all.iter().all(is_word) {
        return json!({ "enum": all });
    }
    let mut types: Vec<&str> = all.iter().map(|value| type_of(value)).collect();
    types.sort_unstable();
    types.dedup();
    let has_unit = |text: &str| parse_duration(text).is_ok() || parse_size(text).is_ok();
    match examples.first().and_then(Value::as_str) {
        // Zero needs no unit, so it may be written without quotes.
        Some(text) if has_unit(text) => json!({ "anyOf": [{ "type": "string" }, { "const": 0 }] }),
        _ if alternatives.is_empty() => json!({ "type": types }),
        _ => json!({ "type": types, "examples": all }),
    }
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn from_toml(text: &str) -> Value {
    let mut document: Value =
        toml::from_str(&format!("value = {text}")).expect("the spec reference is tested to be valid TOML");
    document["value"].take()
}
