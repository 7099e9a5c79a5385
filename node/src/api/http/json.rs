//! Converts protobuf messages to and from JSON, using their descriptors.
//!
//! Performs no I/O. Field names and enum values are lowerCamelCase, integers are JSON numbers, and specs are embedded as JSON
//! objects. The output has every field except unset optional ones.

use std::sync::LazyLock;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use flotilla_api::RpcMethod;
use flotilla_spec::Format;
use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MapKey, MessageDescriptor,
    MethodDescriptor, ReflectMessage as _, Value as Field,
};
use serde_json::{Map, Value};

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(flotilla_api::DESCRIPTORS).expect("the generated descriptor set is valid")
});

/// The full names of the gRPC API's protobuf `bytes` fields that contain JSON.
const JSON_FIELDS: [&str; 8] = [
    "flotilla.v1.AppChange.spec",
    "flotilla.v1.AppDescription.spec",
    "flotilla.v1.HistoryEntry.spec",
    "flotilla.v1.ListAppsReply.ports",
    "flotilla.v1.NameIssuerRequest.settings",
    "flotilla.v1.PlanAppsRequest.acme",
    "flotilla.v1.PlanAppsRequest.ports",
    "flotilla.v1.SetPortsRequest.ports",
];
/// The protobuf field that holds the spec of an app to apply. In JSON requests it accepts the same shorthand syntax as
/// a spec file.
const SPEC_FIELD: &str = JSON_FIELDS[0];
/// Maximum nesting depth of a protobuf message in the JSON API. The deepest message in the protocol has three levels.
const DEPTH_MAX: usize = 16;

pub(crate) fn is_json_field(field: &FieldDescriptor) -> bool {
    JSON_FIELDS.contains(&field.full_name())
}

pub(crate) fn method_descriptor(method: RpcMethod) -> MethodDescriptor {
    let (service, name) = method.path()[1..].split_once('/').expect("a gRPC path is /SERVICE/METHOD");
    let service = POOL.get_service_by_name(service).expect("every service has a descriptor");
    let found = service.methods().find(|known| known.name() == name);
    found.expect("every method has a descriptor")
}

/// Returns the JSON name of an enum value: `OUTCOME_PROMOTE_IN_FULL` of the enum `Outcome` becomes `promoteInFull`.
pub(crate) fn enum_json_name(values: &EnumDescriptor, name: &str) -> String {
    let mut parts = name.split('_').map(str::to_ascii_lowercase);
    // Every value is prefixed with the name of its enum, which is one word.
    let is_prefixed =
        name.to_ascii_lowercase().starts_with(&format!("{}_", values.name().to_ascii_lowercase()));
    if is_prefixed {
        parts.next();
    }
    parts.enumerate().fold(String::new(), |camel_case, (index, part)| {
        match part.get(..1).filter(|_| index > 0) {
            Some(first) => camel_case + &first.to_ascii_uppercase() + &part[1..],
            None => camel_case + &part,
        }
    })
}

pub(crate) fn write(message: &DynamicMessage) -> Value {
    let mut object = Map::new();
    for field in message.descriptor().fields() {
        if field.supports_presence() && !message.has_field(&field) {
            continue;
        }
        object.insert(field.json_name().to_owned(), write_field(&field, &message.get_field(&field)));
    }
    Value::Object(object)
}

fn write_field(field: &FieldDescriptor, value: &Field) -> Value {
    match value {
        Field::Bool(value) => (*value).into(),
        Field::I32(value) => (*value).into(),
        Field::I64(value) => (*value).into(),
        Field::U32(value) => (*value).into(),
        Field::U64(value) => (*value).into(),
        Field::F32(value) => (*value).into(),
        Field::F64(value) => (*value).into(),
        Field::String(value) => value.as_str().into(),
        Field::Bytes(bytes) if is_json_field(field) => serde_json::from_slice(bytes).unwrap_or_default(),
        Field::Bytes(bytes) => BASE64.encode(bytes).into(),
        // A newer node may send enum values that are unknown here.
        Field::EnumNumber(number) => match field.kind() {
            Kind::Enum(values) => values
                .get_value(*number)
                .map_or_else(|| (*number).into(), |value| enum_json_name(&values, value.name()).into()),
            _ => (*number).into(),
        },
        Field::Message(message) => write(message),
        Field::List(values) => values.iter().map(|value| write_field(field, value)).collect(),
        Field::Map(entries) => {
            let values = map_value(field);
            let entries =
                entries.iter().map(|(key, value)| (key_to_string(key), write_field(&values, value)));
            let sorted: std::collections::BTreeMap<_, _> = entries.collect();
            Value::Object(sorted.into_iter().collect())
        }
    }
}

fn map_value(field: &FieldDescriptor) -> FieldDescriptor {
    match field.kind() {
        Kind::Message(entry) => entry.map_entry_value_field(),
        _ => field.clone(),
    }
}

fn key_to_string(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}

/// Why a JSON document does not match the message type, with the field's path: `apps[0].ifVersion must be an integer`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DecodeError(pub(crate) String);

pub(crate) fn read(descriptor: &MessageDescriptor, value: &Value) -> Result<DynamicMessage, DecodeError> {
    read_message(descriptor, value, "", 0)
}

fn read_message(
    descriptor: &MessageDescriptor,
    value: &Value,
    path: &str,
    depth: usize,
) -> Result<DynamicMessage, DecodeError> {
    let location = if path.is_empty() { "the body" } else { path };
    let Value::Object(object) = value else {
        return Err(DecodeError(format!("{location} must be an object")));
    };
    if depth > DEPTH_MAX {
        return Err(DecodeError(format!("{location} is nested too deeply")));
    }
    let mut message = DynamicMessage::new(descriptor.clone());
    if descriptor.full_name() == "flotilla.v1.AppChange" {
        // Its spec is read as a file is.
        message.set_field_by_name("merges_tables", Field::Bool(true));
    }
    for (name, value) in object {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let field = find_field(descriptor, name).ok_or_else(|| unknown_field(descriptor, &path))?;
        if !value.is_null() {
            message.set_field(&field, read_field(&field, value, &path, depth)?);
        }
    }
    Ok(message)
}

/// Finds a field of a protobuf message by its JSON name or its protobuf name.
fn find_field(descriptor: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    descriptor.get_field_by_json_name(name).or_else(|| descriptor.get_field_by_name(name))
}

fn unknown_field(descriptor: &MessageDescriptor, path: &str) -> DecodeError {
    let names: Vec<_> = descriptor.fields().map(|field| field.json_name().to_owned()).collect();
    let expected = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    DecodeError(format!("unknown field {path}; valid fields: {expected}"))
}

fn read_field(
    field: &FieldDescriptor,
    value: &Value,
    path: &str,
    depth: usize,
) -> Result<Field, DecodeError> {
    if field.is_map() {
        let Value::Object(object) = value else {
            return Err(DecodeError(format!("{path} must be an object")));
        };
        let values = map_value(field);
        let read = |(key, value): (&String, &Value)| {
            let value = read_value(&values, value, &format!("{path}.{key}"), depth)?;
            Ok((MapKey::String(key.clone()), value))
        };
        return object.iter().map(read).collect::<Result<_, _>>().map(Field::Map);
    }
    if field.is_list() {
        let Value::Array(values) = value else { return Err(DecodeError(format!("{path} must be an array"))) };
        let read = |(index, value)| read_value(field, value, &format!("{path}[{index}]"), depth);
        return values.iter().enumerate().map(read).collect::<Result<_, _>>().map(Field::List);
    }
    read_value(field, value, path, depth)
}

fn read_value(
    field: &FieldDescriptor,
    value: &Value,
    path: &str,
    depth: usize,
) -> Result<Field, DecodeError> {
    let type_error = |expected: &str| DecodeError(format!("{path} must be {expected}"));
    let number = |max: u64| {
        // Languages that have only floating-point numbers send large integers as strings.
        let number = value.as_u64().or_else(|| value.as_str()?.parse().ok());
        number
            .filter(|number| *number <= max)
            .ok_or_else(|| type_error(&format!("an integer from 0 to {max}")))
    };
    Ok(match field.kind() {
        Kind::Bool => Field::Bool(value.as_bool().ok_or_else(|| type_error("a boolean"))?),
        Kind::Uint32 | Kind::Fixed32 => {
            Field::U32(u32::try_from(number(u32::MAX.into())?).map_err(|_| type_error("a number"))?)
        }
        Kind::Uint64 | Kind::Fixed64 => Field::U64(number(u64::MAX)?),
        Kind::String => Field::String(value.as_str().ok_or_else(|| type_error("a string"))?.to_owned()),
        Kind::Bytes if field.full_name() == SPEC_FIELD => Field::Bytes(read_spec(value, path)?.into()),
        Kind::Bytes if is_json_field(field) => Field::Bytes(value.to_string().into()),
        Kind::Bytes => {
            let bytes = value.as_str().and_then(|text| BASE64.decode(text).ok());
            Field::Bytes(bytes.ok_or_else(|| type_error("a Base64 string"))?.into())
        }
        Kind::Enum(values) => Field::EnumNumber(read_enum(&values, value, path)?),
        Kind::Message(descriptor) => Field::Message(read_message(&descriptor, value, path, depth + 1)?),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            let number = value.as_i64().and_then(|number| i32::try_from(number).ok());
            Field::I32(number.ok_or_else(|| type_error("an integer"))?)
        }
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            Field::I64(value.as_i64().ok_or_else(|| type_error("an integer"))?)
        }
        Kind::Float | Kind::Double => {
            return Err(type_error("omitted: floating-point fields are not supported"));
        }
    })
}

/// Parses an app spec from an HTTP API request and returns it as canonical JSON.
fn read_spec(value: &Value, path: &str) -> Result<Vec<u8>, DecodeError> {
    let errors = match flotilla_spec::parse(&value.to_string(), Format::Json) {
        Ok(specs) => match specs.as_slice() {
            [spec] => return Ok(spec.to_json()),
            _ => return Err(DecodeError(format!("{path} must contain exactly one app"))),
        },
        Err(errors) => errors,
    };
    let messages = errors.iter().map(|error| match &error.help {
        Some(help) => format!("{} ({help})", error.message),
        None => error.message.clone(),
    });
    Err(DecodeError(format!("{path} is not a valid spec: {}", messages.collect::<Vec<_>>().join("; "))))
}

fn read_enum(values: &EnumDescriptor, value: &Value, path: &str) -> Result<i32, DecodeError> {
    let text = value.as_str().unwrap_or_default();
    let found =
        values.values().find(|known| enum_json_name(values, known.name()) == text || known.name() == text);
    found.map(|known| known.number()).ok_or_else(|| {
        let known: Vec<_> = values
            .values()
            .filter(|known| known.number() != 0)
            .map(|known| enum_json_name(values, known.name()))
            .collect();
        DecodeError(format!("{path} must be one of {}", known.join(", ")))
    })
}

/// Sets a field of a protobuf request message from a URL path or query parameter.
pub(crate) fn set(message: &mut DynamicMessage, name: &str, text: &str) -> Result<(), DecodeError> {
    let descriptor = message.descriptor();
    let field = find_field(&descriptor, name).ok_or_else(|| unknown_field(&descriptor, name))?;
    let value = match field.kind() {
        // `?follow` is equivalent to `?follow=true`.
        Kind::Bool if text.is_empty() => Value::Bool(true),
        Kind::Bool => text.parse::<bool>().map_or_else(|_| text.into(), Value::Bool),
        _ => text.into(),
    };
    if field.is_map() || matches!(field.kind(), Kind::Message(_)) {
        return Err(DecodeError(format!("{name} can only be set in the request body")));
    }
    let value = read_value(&field, &value, name, 0)?;
    match field.is_list() {
        true => {
            if let Field::List(values) = message.get_field_mut(&field) {
                values.push(value);
            }
        }
        false => message.set_field(&field, value),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn every_json_field_exists_in_the_protocol() {
        for name in JSON_FIELDS {
            let (message, field) = name.rsplit_once('.').unwrap();
            assert!(POOL.get_message_by_name(message).unwrap().get_field_by_name(field).is_some(), "{name}");
        }
    }

    #[test]
    fn messages_round_trip_through_json() {
        let apply = method_descriptor(RpcMethod::FleetApplyApps).input();
        let document = json!({
            "request": { "client": "ci", "sequence": 7 },
            "apps": [{ "spec": { "name": "web", "listen": [80], "targets": ["a:81"] }, "ifVersion": 3 }],
        });
        let message = read(&apply, &document).unwrap();
        let written = write(&message);
        assert_eq!(written["request"], document["request"]);
        assert_eq!(write(&read(&apply, &written).unwrap()), written);
        let decoded = flotilla_api::v1::ApplyAppsRequest::decode(&*message.encode_to_vec()).unwrap();
        let spec = flotilla_spec::AppSpec::from_json(&decoded.apps[0].spec).unwrap();
        assert_eq!((spec.name.as_str(), decoded.apps[0].if_version), ("web", Some(3)));
        assert!(decoded.apps[0].merges_tables);
    }

    #[test]
    fn enum_values_are_camel_case_strings() {
        let steer = method_descriptor(RpcMethod::FleetSteerRollout).input();
        let message = read(&steer, &json!({ "app": "web", "word": "promoteInFull" })).unwrap();
        let decoded = flotilla_api::v1::SteerRolloutRequest::decode(&*message.encode_to_vec()).unwrap();
        assert_eq!(decoded.word(), flotilla_api::v1::steer_rollout_request::Word::PromoteInFull);
        assert_eq!(write(&message)["word"], "promoteInFull");
    }

    #[test]
    fn errors_name_the_field_and_the_expected_value() {
        let set_node = method_descriptor(RpcMethod::FleetSetNode).input();
        let apply = method_descriptor(RpcMethod::FleetApplyApps).input();
        let deep = (0..40).fold(json!({}), |inner, _| json!({ "apps": [inner] }));
        for (descriptor, document, expected) in [
            (&set_node, json!([]), "the body must be an object"),
            (&set_node, json!({ "act": "drain" }), "unknown field act; valid fields: request, node, action"),
            (&set_node, json!({ "action": "dance" }), "action must be one of cordon, uncordon, drain"),
            (&set_node, json!({ "deadlineMs": -1 }), "deadlineMs must be an integer from 0"),
            (&set_node, json!({ "force": "yes" }), "force must be a boolean"),
            (&apply, json!({ "apps": {} }), "apps must be an array"),
            (&apply, json!({ "apps": [{ "ifVersion": 1.5 }] }), "apps[0].ifVersion must be an integer"),
            (
                &apply,
                json!({ "apps": [{ "spec": { "name": "web", "lsten": [80] } }] }),
                "apps[0].spec is not a valid spec: ",
            ),
            (&apply, deep, "unknown field apps[0].apps"),
        ] {
            let error = read(descriptor, &document).unwrap_err();
            assert!(error.0.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn query_parameters_set_fields_of_every_scalar_type() {
        let mut message = DynamicMessage::new(method_descriptor(RpcMethod::FleetWatchLogs).input());
        for (name, value) in [("app", "web"), ("statusMin", "500"), ("follow", ""), ("since_ms", "9")] {
            set(&mut message, name, value).unwrap();
        }
        let decoded = flotilla_api::v1::WatchLogsRequest::decode(&*message.encode_to_vec()).unwrap();
        assert_eq!((decoded.app.as_str(), decoded.status_min, decoded.follow), ("web", 500, true));
        assert_eq!(decoded.since_ms, Some(9));
        set(&mut message, "statusMin", "many").unwrap_err();
        set(&mut message, "request", "x").unwrap_err();
        let mut export = DynamicMessage::new(method_descriptor(RpcMethod::FleetExport).input());
        for (name, value) in [("apps", "web"), ("apps", "api"), ("format", "prometheusSd")] {
            set(&mut export, name, value).unwrap();
        }
        let decoded = flotilla_api::v1::ExportRequest::decode(&*export.encode_to_vec()).unwrap();
        assert_eq!(decoded.apps, ["web", "api"]);
        assert_eq!(decoded.format(), flotilla_api::v1::export_request::Format::PrometheusSd);
    }
}
