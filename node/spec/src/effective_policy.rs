//! Lists the settings in effect for a route or a pool, each with the level of the spec (app, route or pool) that sets
//! it. Performs no I/O.

use serde_json::Value;

use crate::AppSpec;

/// One setting of an app spec that is in effect for a request, with its value and the level (app, route or pool) that
/// sets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EffectiveSetting {
    /// The setting's field path in the app spec, such as `limits.max_body_size`.
    pub field: String,
    /// The value of an app spec setting that is in effect for a route or pool, in canonical JSON form.
    pub value: Value,
    pub level: Level,
}

/// The level of an app spec at which a setting is defined: the app, a route or a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    App,
    Route,
    Pool,
}

/// How a setting of a route or an upstream pool combines with the same setting of its app: by adding to it, replacing
/// it, or overriding individual fields.
#[derive(Clone, Copy)]
enum Inheritance {
    /// A setting of a route or an upstream pool applies in addition to the same setting of its app, instead of
    /// replacing it.
    Adds,
    Replaces,
    /// A route or pool inherits a group of settings from its app field by field: each field that it sets overrides the
    /// app's, and the others keep the app's values.
    ReplacesFields,
}

const ROUTE_FIELDS: [(&str, Inheritance); 20] = [
    ("tls.client_ca", Inheritance::Adds),
    ("access", Inheritance::Adds),
    ("limits.rate", Inheritance::Adds),
    ("limits.max_body_size", Inheritance::Replaces),
    ("limits.buffer_requests", Inheritance::Replaces),
    ("limits.max_in_flight", Inheritance::Replaces),
    ("cors", Inheritance::Replaces),
    ("filter", Inheritance::Replaces),
    ("request_headers", Inheritance::Adds),
    ("rewrite", Inheritance::Replaces),
    ("cache", Inheritance::Replaces),
    ("share_cache", Inheritance::Replaces),
    ("mirror", Inheritance::Replaces),
    ("timeout", Inheritance::Replaces),
    ("timeouts", Inheritance::ReplacesFields),
    ("cancel_on_half_close", Inheritance::Replaces),
    ("retry", Inheritance::Replaces),
    ("response_headers", Inheritance::Adds),
    ("compression", Inheritance::Replaces),
    ("log", Inheritance::Replaces),
];

const POOL_FIELDS: [(&str, Inheritance); 9] = [
    ("targets", Inheritance::Replaces),
    ("balance", Inheritance::Replaces),
    ("check", Inheritance::Replaces),
    ("outlier", Inheritance::Replaces),
    ("breaker", Inheritance::Replaces),
    ("upstream", Inheritance::ReplacesFields),
    ("limits.scope", Inheritance::Replaces),
    ("limits.target_soft", Inheritance::Replaces),
    ("limits.target_hard", Inheritance::Replaces),
];

impl AppSpec {
    /// Returns the effective settings for requests that match the route at the given index, or that match no route if
    /// it is `None`. Settings at their default are omitted.
    pub fn route_settings(&self, route: Option<usize>) -> Vec<EffectiveSetting> {
        let mut app = self.to_value();
        let own = route.map(|index| app["route"][index].clone()).unwrap_or_default();
        if route.and_then(|index| self.route.get(index)).is_some_and(|route| !route.access.inherit) {
            app["access"] = Value::Null;
        }
        let filters = self.filter.iter().filter(|filter| filter.enabled).map(|filter| filter.name.as_str());
        app["filter"] = Some(filters.collect::<Vec<_>>()).filter(|names| !names.is_empty()).into();
        let client_ca = self.listen.iter().find_map(|listen| listen.tls.as_ref()?.client_ca.as_deref());
        app["tls"] = serde_json::json!({ "client_ca": client_ca });
        merge(&app, &own, Level::Route, &ROUTE_FIELDS)
    }

    /// Returns the effective settings of the named upstream pool. Settings at their default are omitted.
    pub fn pool_settings(&self, pool: &str) -> Vec<EffectiveSetting> {
        let app = self.to_value();
        merge(&app, &app["pool"][pool], Level::Pool, &POOL_FIELDS)
    }

    fn to_value(&self) -> Value {
        serde_json::from_slice(&self.to_json()).expect("the canonical form is JSON")
    }
}

fn merge(app: &Value, own: &Value, level: Level, fields: &[(&str, Inheritance)]) -> Vec<EffectiveSetting> {
    let mut settings = Vec::new();
    for &(field, inheritance) in fields {
        let (mut inherited, own) = (flatten(app, field, Level::App), flatten(own, field, level));
        inherited.retain(|setting| match inheritance {
            Inheritance::Adds => true,
            Inheritance::Replaces => own.is_empty(),
            Inheritance::ReplacesFields => own.iter().all(|own| own.field != setting.field),
        });
        settings.extend(inherited.into_iter().chain(own));
    }
    settings
}

/// Lists the settings at the path `field` of a spec's JSON: one per entry if the value is a table, and otherwise one
/// for the value itself.
fn flatten(parent: &Value, field: &str, level: Level) -> Vec<EffectiveSetting> {
    let setting = |field: String, value: &Value| EffectiveSetting { field, value: value.clone(), level };
    match field.split('.').fold(parent, |value, key| &value[key]) {
        Value::Null => Vec::new(),
        Value::Object(table) if !table.is_empty() => {
            table.iter().map(|(key, value)| setting(format!("{field}.{key}"), value)).collect()
        }
        value => vec![setting(field.to_owned(), value)],
    }
}
