//! Lists the settings in effect for a route or a pool, each with the level of the spec (app, route or pool) that sets
//! it. Performs no I/O.

use serde_json::Value;

use crate::{
    AppSpec, Pool, Route,
    table::{Field, Inheritance, Table as _},
};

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

/// The settings of a request in the order of the pipeline. Any others that a route can override follow.
const REQUEST_ORDER: &str = "tls.client_ca access limits.rate limits.max_body_size limits.buffer_requests \
    limits.max_in_flight cors filter request_headers rewrite forward_body cache share_cache mirror timeout timeouts \
    cancel_on_half_close retry response_headers response_rule error_page compression log";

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
        let mut others = overridable(Route::FIELDS);
        let mut fields = Vec::from_iter(REQUEST_ORDER.split_whitespace().map(|path| {
            let declared = others.iter().position(|(other, _)| other == path);
            declared.map_or_else(|| (path.to_owned(), Inheritance::Replaces), |index| others.remove(index))
        }));
        fields.append(&mut others);
        merge(&app, &own, Level::Route, &fields)
    }

    /// Returns the effective settings of the named upstream pool. Settings at their default are omitted.
    pub fn pool_settings(&self, pool: &str) -> Vec<EffectiveSetting> {
        let app = self.to_value();
        merge(&app, &app["pool"][pool], Level::Pool, &overridable(Pool::FIELDS))
    }

    fn to_value(&self) -> Value {
        serde_json::from_slice(&self.to_stored()).expect("the canonical form is JSON")
    }
}

/// Returns the paths of the outermost fields that declare how they combine with the app's.
fn overridable(fields: &[Field]) -> Vec<(String, Inheritance)> {
    let of_field = |field: &Field| match field.inheritance {
        Some(inheritance) => vec![(field.key.to_owned(), inheritance)],
        None => Vec::from_iter(
            overridable(field.fields).into_iter().map(|(path, it)| (format!("{}.{path}", field.key), it)),
        ),
    };
    fields.iter().flat_map(of_field).collect()
}

fn merge(app: &Value, own: &Value, level: Level, fields: &[(String, Inheritance)]) -> Vec<EffectiveSetting> {
    let mut settings = Vec::new();
    for (field, inheritance) in fields {
        let (mut inherited, mut own) = (flatten(app, field, Level::App), flatten(own, field, level));
        let is_same =
            |a: &EffectiveSetting, b: &EffectiveSetting| (&a.field, &a.value) == (&b.field, &b.value);
        inherited.retain(|setting| match inheritance {
            Inheritance::Adds => true,
            Inheritance::Replaces => own.is_empty(),
            Inheritance::ReplacesFields => own.iter().all(|own| own.field != setting.field),
            Inheritance::Merges => own.is_empty() || own.iter().any(|own| is_same(own, setting)),
        });
        if let Inheritance::Merges = inheritance {
            own.retain(|own| !inherited.iter().any(|setting| is_same(own, setting)));
        }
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
