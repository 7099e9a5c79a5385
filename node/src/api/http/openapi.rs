//! Generates the OpenAPI document of the HTTP API from the route table and the protobuf definitions with their comments.

use std::collections::{BTreeMap, HashMap};

use flotilla_api::RpcMethod;
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::json::{enum_json_name, is_json_field, method_descriptor};
use crate::security::rpcs::{ResponseMode, Route, rpc};

/// Builds the OpenAPI document of the HTTP API. Performs no I/O.
pub(super) fn document() -> Value {
    let mut document = DocumentBuilder::default();
    let mut paths = Map::new();
    for &method in RpcMethod::ALL {
        let Some(route) = rpc(method).route else { continue };
        let operation = document.operation(method, route);
        let path = paths.entry(route.path).or_insert_with(|| json!({}));
        path[route.http_method.name().to_ascii_lowercase()] = operation;
    }
    paths.insert("/v1/me".to_owned(), me_path());
    paths.insert("/v1/regions".to_owned(), regions_path());
    document.schemas.insert("Problem".to_owned(), problem_schema());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Flotilla",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Any node handles requests for the whole fleet. With `Accept: text/event-stream`, a GET \
                            returns a stream of server-sent events, which resumes after `Last-Event-ID`.",
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        "security": [{ "token": [] }, {}],
        "paths": paths,
        "components": {
            "schemas": document.schemas,
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "The token that `flotilla cluster user add` or `flotilla dashboard --token` prints.",
                },
            },
        },
    })
}

fn problem_schema() -> Value {
    let text = |description: &str| json!({ "type": "string", "description": description });
    json!({
        "type": "object",
        "description": "Why a request failed.",
        "required": ["code", "message", "help"],
        "properties": {
            "code": text("A stable error code for `flotilla explain`; empty if there is none."),
            "message": text("What failed, and why."),
            "help": text("What to do about it."),
        },
    })
}

fn me_path() -> Value {
    let schema = json!({
        "type": "object",
        "required": ["who", "role"],
        "properties": {
            "who": { "type": "string" },
            "role": { "type": "string", "enum": ["none", "viewer", "deployer", "operator", "admin"] },
            "team": { "type": "string" },
            "ssoUser": { "type": "string", "description": "The user's name, if the caller has a single sign-on session." },
        },
    });
    json!({ "get": {
        "operationId": "Me",
        "summary": "Returns the caller's identity and role.",
        "tags": ["Cluster"],
        "responses": { "200": success_response(schema, "application/json"), "default": error_response() },
    } })
}

fn regions_path() -> Value {
    let mut fields = json!({
        "name": { "type": "string" },
        "url": { "type": "string" },
        "problem": { "type": "string", "description": "Why the region could not be queried." },
    });
    for part in super::regions::RESOURCES {
        fields[part] =
            json!({ "type": "object", "description": format!("The region's response to `/v1/{part}`.") });
    }
    let region = json!({ "type": "object", "required": ["name", "url"], "properties": fields });
    let schema =
        json!({ "type": "object", "properties": { "regions": { "type": "array", "items": region } } });
    json!({ "get": {
        "operationId": "Regions",
        "summary": "Queries the other regions that are listed in the node's settings.",
        "tags": ["Cluster"],
        "responses": { "200": success_response(schema, "application/json"), "default": error_response() },
    } })
}

fn success_response(schema: Value, media_type: &str) -> Value {
    json!({ "description": "The request succeeded.", "content": { media_type: { "schema": schema } } })
}

fn error_response() -> Value {
    let schema = json!({ "$ref": "#/components/schemas/Problem" });
    json!({ "description": "The request failed.", "content": { "application/json": { "schema": schema } } })
}

#[derive(Default)]
struct DocumentBuilder {
    schemas: BTreeMap<String, Value>,
    /// The comments of each protobuf file, keyed by the descriptor path of the item that they document. They provide
    /// the descriptions in the OpenAPI document.
    comments: HashMap<String, HashMap<Vec<i32>, String>>,
}

impl DocumentBuilder {
    fn operation(&mut self, method: RpcMethod, route: Route) -> Value {
        let call = method_descriptor(method);
        let (input, output) = (call.input(), call.output());
        let is_in_path = |field: &FieldDescriptor| route.path.contains(&format!("{{{}}}", field.name()));
        let mut parameters = Vec::new();
        for field in input.fields() {
            let is_in_query = !route.http_method.has_body() && !matches!(field.kind(), Kind::Message(_));
            if !is_in_path(&field) && !is_in_query {
                continue;
            }
            let mut schema = self.schema(&field);
            let description = schema.as_object_mut().and_then(|schema| schema.remove("description"));
            parameters.push(json!({
                "name": if is_in_path(&field) { field.name() } else { field.json_name() },
                "in": if is_in_path(&field) { "path" } else { "query" },
                "required": is_in_path(&field),
                "description": description.unwrap_or_default().as_str().unwrap_or_default(),
                "schema": schema,
            }));
        }
        let mut success = match route.response_mode {
            ResponseMode::File => {
                success_response(json!({ "type": "string", "format": "binary" }), "application/octet-stream")
            }
            ResponseMode::Single | ResponseMode::Latest | ResponseMode::Incremental { .. } => {
                success_response(self.schema_ref(&output), "application/json")
            }
        };
        if route.http_method.name() == "GET" && route.response_mode != ResponseMode::File {
            let events = "Server-sent events, each with the JSON response as its data.";
            success["content"]["text/event-stream"] = json!({ "schema": { "description": events } });
        }
        let comment = self.comment(&call.parent_file(), call.path());
        let mut operation = json!({
            "operationId": call.name(),
            "summary": comment,
            "tags": [call.parent_service().name()],
            "parameters": parameters,
            "responses": { "200": success, "default": error_response() },
        });
        if route.http_method.has_body() {
            let content = json!({ "application/json": { "schema": self.schema_ref(&input) } });
            operation["requestBody"] = json!({ "required": true, "content": content });
        }
        operation
    }

    /// Returns an OpenAPI `$ref` to the schema of a protobuf message, and adds that schema to the document on first
    /// use.
    fn schema_ref(&mut self, message: &MessageDescriptor) -> Value {
        let name = message.full_name().trim_start_matches("flotilla.v1.").to_owned();
        if !self.schemas.contains_key(&name) {
            // Insert a placeholder first, because a message may be recursive.
            self.schemas.insert(name.clone(), Value::Null);
            let mut properties = Map::new();
            for field in message.fields() {
                properties.insert(field.json_name().to_owned(), self.schema(&field));
            }
            let mut schema = json!({ "type": "object", "properties": properties });
            let comment = self.comment(&message.parent_file(), message.path());
            if !comment.is_empty() {
                schema["description"] = comment.into();
            }
            self.schemas.insert(name.clone(), schema);
        }
        json!({ "$ref": format!("#/components/schemas/{name}") })
    }

    fn schema(&mut self, field: &FieldDescriptor) -> Value {
        let mut schema = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let values = self.value_schema(&entry.map_entry_value_field());
                json!({ "type": "object", "additionalProperties": values })
            }
            _ if field.is_list() => json!({ "type": "array", "items": self.value_schema(field) }),
            _ => self.value_schema(field),
        };
        let comment = self.comment(&field.parent_message().parent_file(), field.path());
        if !comment.is_empty() {
            schema["description"] = comment.into();
        }
        schema
    }

    fn value_schema(&mut self, field: &FieldDescriptor) -> Value {
        match field.kind() {
            Kind::Message(message) => self.schema_ref(&message),
            Kind::Enum(values) => {
                let names: Vec<_> =
                    values.values().map(|value| enum_json_name(&values, value.name())).collect();
                json!({ "type": "string", "enum": names })
            }
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes if is_json_field(field) && field.name() == "ports" => {
                json!({ "type": "array", "items": { "type": "object" } })
            }
            Kind::Bytes if is_json_field(field) => json!({ "type": "object" }),
            Kind::Bytes => json!({ "type": "string", "contentEncoding": "base64" }),
            Kind::Uint32 | Kind::Fixed32 | Kind::Uint64 | Kind::Fixed64 => {
                json!({ "type": "integer", "minimum": 0 })
            }
            Kind::Int32 | Kind::Int64 | Kind::Sint32 | Kind::Sint64 | Kind::Sfixed32 | Kind::Sfixed64 => {
                json!({ "type": "integer" })
            }
            Kind::Float | Kind::Double => json!({ "type": "number" }),
        }
    }

    /// Returns the comment in the `.proto` file for the item at the descriptor path `path`; empty if it has none.
    fn comment(&mut self, file: &FileDescriptor, path: &[i32]) -> String {
        let comments = self.comments.entry(file.name().to_owned()).or_insert_with(|| {
            let info = file.file_descriptor_proto().source_code_info.as_ref();
            let locations = info.map(|info| info.location.as_slice()).unwrap_or_default();
            let comment = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
            locations
                .iter()
                .map(|location| (location.path.clone(), comment(location.leading_comments())))
                .collect()
        });
        comments.get(path).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_has_every_route_and_every_referenced_schema() {
        let document = document();
        for method in RpcMethod::ALL {
            let Some(route) = rpc(*method).route else { continue };
            let operation = &document["paths"][route.path][route.http_method.name().to_ascii_lowercase()];
            assert!(operation["summary"].as_str().is_some_and(|summary| !summary.is_empty()), "{route:?}");
        }
        let text = document.to_string();
        for part in text.split("#/components/schemas/").skip(1) {
            let name = part.split('"').next().unwrap();
            assert!(document["components"]["schemas"][name]["type"].is_string(), "{name}");
        }
    }
}
