//! The HTTP API as an OpenAPI document, made of the routes and of the protocol with its comments.

use std::collections::{BTreeMap, HashMap};

use flotilla_api::Method;
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::{
    json::{described, is_document, word},
    routes::{Answer, Route, route},
};

/// PURE.
pub(super) fn document() -> Value {
    let mut document = Document::default();
    let mut paths = Map::new();
    for &method in Method::ALL {
        let Some(route) = route(method) else { continue };
        let operation = document.operation(method, route);
        let path = paths.entry(route.path).or_insert_with(|| json!({}));
        path[route.verb.name().to_ascii_lowercase()] = operation;
    }
    paths.insert("/v1/me".to_owned(), me());
    paths.insert("/v1/regions".to_owned(), regions());
    document.schemas.insert("Problem".to_owned(), problem());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Flotilla",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Every node answers for the whole fleet. With `Accept: text/event-stream` a GET is a stream of \
                            server-sent events, which goes on after `Last-Event-ID`.",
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
                    "description": "What `flotilla cluster user add` prints. The node's own user needs none on its machine.",
                },
            },
        },
    })
}

fn problem() -> Value {
    let text = |description: &str| json!({ "type": "string", "description": description });
    json!({
        "type": "object",
        "description": "Why a request was refused.",
        "required": ["code", "message", "help"],
        "properties": {
            "code": text("Code that `flotilla explain` knows; it keeps its meaning. Empty: there is none."),
            "message": text("What was refused, and why."),
            "help": text("What to do about it."),
        },
    })
}

fn me() -> Value {
    let schema = json!({
        "type": "object",
        "required": ["who", "role"],
        "properties": {
            "who": { "type": "string" },
            "role": { "type": "string", "enum": ["none", "viewer", "deployer", "operator", "admin"] },
        },
    });
    json!({ "get": {
        "operationId": "Me",
        "summary": "Tells callers who they are, and what they may do.",
        "tags": ["Cluster"],
        "responses": { "200": answer(schema, "application/json"), "default": refused() },
    } })
}

fn regions() -> Value {
    let mut fields = json!({
        "name": { "type": "string" },
        "url": { "type": "string" },
        "problem": { "type": "string", "description": "Why the region has told nothing." },
    });
    for part in super::regions::PARTS {
        fields[part] =
            json!({ "type": "object", "description": format!("The answer to `/v1/{part}` there.") });
    }
    let region = json!({ "type": "object", "required": ["name", "url"], "properties": fields });
    let schema =
        json!({ "type": "object", "properties": { "regions": { "type": "array", "items": region } } });
    json!({ "get": {
        "operationId": "Regions",
        "summary": "Asks the other regions that the node's settings name.",
        "tags": ["Cluster"],
        "responses": { "200": answer(schema, "application/json"), "default": refused() },
    } })
}

fn answer(schema: Value, kind: &str) -> Value {
    json!({ "description": "The answer.", "content": { kind: { "schema": schema } } })
}

fn refused() -> Value {
    let schema = json!({ "$ref": "#/components/schemas/Problem" });
    json!({ "description": "The request was refused.", "content": { "application/json": { "schema": schema } } })
}

#[derive(Default)]
struct Document {
    schemas: BTreeMap<String, Value>,
    /// The comments of each protobuf file, by the path of the item that they describe.
    comments: HashMap<String, HashMap<Vec<i32>, String>>,
}

impl Document {
    fn operation(&mut self, method: Method, route: Route) -> Value {
        let call = described(method);
        let (input, output) = (call.input(), call.output());
        let is_in_path = |field: &FieldDescriptor| route.path.contains(&format!("{{{}}}", field.name()));
        let mut parameters = Vec::new();
        for field in input.fields() {
            let is_in_query = !route.verb.has_body() && !matches!(field.kind(), Kind::Message(_));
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
        let mut success = match route.answer {
            Answer::File => {
                answer(json!({ "type": "string", "format": "binary" }), "application/octet-stream")
            }
            Answer::One | Answer::Newest | Answer::All { .. } => {
                answer(self.refer(&output), "application/json")
            }
        };
        if route.verb.name() == "GET" && route.answer != Answer::File {
            let events = "Events, each with such a document as its data.";
            success["content"]["text/event-stream"] = json!({ "schema": { "description": events } });
        }
        let comment = self.comment(&call.parent_file(), call.path());
        let mut operation = json!({
            "operationId": call.name(),
            "summary": comment,
            "tags": [call.parent_service().name()],
            "parameters": parameters,
            "responses": { "200": success, "default": refused() },
        });
        if route.verb.has_body() {
            let content = json!({ "application/json": { "schema": self.refer(&input) } });
            operation["requestBody"] = json!({ "required": true, "content": content });
        }
        operation
    }

    /// Names the schema of a message, and describes it if nobody has.
    fn refer(&mut self, message: &MessageDescriptor) -> Value {
        let name = message.full_name().trim_start_matches("flotilla.v1.").to_owned();
        if !self.schemas.contains_key(&name) {
            // A message may be a part of itself.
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
                let values = self.one(&entry.map_entry_value_field());
                json!({ "type": "object", "additionalProperties": values })
            }
            _ if field.is_list() => json!({ "type": "array", "items": self.one(field) }),
            _ => self.one(field),
        };
        let comment = self.comment(&field.parent_message().parent_file(), field.path());
        if !comment.is_empty() {
            schema["description"] = comment.into();
        }
        schema
    }

    fn one(&mut self, field: &FieldDescriptor) -> Value {
        match field.kind() {
            Kind::Message(message) => self.refer(&message),
            Kind::Enum(values) => {
                let words: Vec<_> = values.values().map(|value| word(&values, value.name())).collect();
                json!({ "type": "string", "enum": words })
            }
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes if is_document(field) => json!({ "type": "object" }),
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

    /// What the protocol says about something; empty: nothing.
    fn comment(&mut self, file: &FileDescriptor, path: &[i32]) -> String {
        let comments = self.comments.entry(file.name().to_owned()).or_insert_with(|| {
            let info = file.file_descriptor_proto().source_code_info.as_ref();
            let places = info.map(|info| info.location.as_slice()).unwrap_or_default();
            let comment = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
            places.iter().map(|place| (place.path.clone(), comment(place.leading_comments()))).collect()
        });
        comments.get(path).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_has_every_route_and_every_name_that_it_uses() {
        let document = document();
        for method in Method::ALL {
            let Some(route) = route(*method) else { continue };
            let operation = &document["paths"][route.path][route.verb.name().to_ascii_lowercase()];
            assert!(operation["summary"].as_str().is_some_and(|summary| !summary.is_empty()), "{route:?}");
        }
        let text = document.to_string();
        for part in text.split("#/components/schemas/").skip(1) {
            let name = part.split('"').next().unwrap();
            assert!(document["components"]["schemas"][name]["type"].is_string(), "{name}");
        }
    }
}
