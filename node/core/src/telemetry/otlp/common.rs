//! OTLP values that traces and metrics share: the resource, the scope, attributes and timestamps. Performs no I/O.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use opentelemetry_proto::tonic::{
    common::v1::{AnyValue, ArrayValue, InstrumentationScope, KeyValue, any_value::Value},
    resource::v1::Resource,
};

use crate::config::Config;

/// Returns the OTLP resource that identifies this node. `overrides` add attributes or replace the node's own.
pub(super) fn resource(config: &Config, overrides: &BTreeMap<String, String>) -> Resource {
    let mut attributes = BTreeMap::from([
        ("service.name", "flotilla"),
        ("service.instance.id", &config.name),
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("cloud.region", &config.region),
        ("cloud.availability_zone", &config.zone),
    ]);
    attributes.extend(overrides.iter().map(|(key, value)| (key.as_str(), value.as_str())));
    let attributes = attributes.into_iter().map(|(key, value)| string_attribute(key, value)).collect();
    Resource { attributes, ..Resource::default() }
}

pub(super) fn scope() -> Option<InstrumentationScope> {
    let version = env!("CARGO_PKG_VERSION").to_owned();
    Some(InstrumentationScope { name: "flotilla".to_owned(), version, ..InstrumentationScope::default() })
}

pub(super) fn string_attribute(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

/// Builds an OTLP attribute whose value is an array with one string.
pub(super) fn string_array_attribute(key: &str, value: &str) -> KeyValue {
    let values = vec![AnyValue { value: Some(Value::StringValue(value.to_owned())) }];
    attribute(key, Value::ArrayValue(ArrayValue { values }))
}

pub(super) fn int_attribute(key: &str, value: impl TryInto<i64>) -> KeyValue {
    attribute(key, Value::IntValue(value.try_into().unwrap_or(i64::MAX)))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}

/// Converts a system time to nanoseconds since the Unix epoch.
pub(super) fn unix_nanos(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()).unwrap_or(u64::MAX)
}
