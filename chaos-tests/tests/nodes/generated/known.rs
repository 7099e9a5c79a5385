//! The failures that the product is known to have. They are counted, and fail no test. `KNOWN=none` ignores the list.

use std::{collections::BTreeMap, sync::LazyLock};

use regex::Regex;
use serde::Deserialize;

use super::{
    catalog::{self, Features},
    properties::{Finding, Property},
};

static KNOWN: LazyLock<Vec<(String, Known, Regex)>> = LazyLock::new(|| {
    let known: BTreeMap<String, Known> = catalog::read("known.toml");
    let ignored = std::env::var("KNOWN").unwrap_or_default();
    let listed =
        known.into_iter().filter(|(name, _)| ignored != "none" && ignored.strip_prefix('-') != Some(name));
    let compile = |(name, known): (String, Known)| {
        Features::named(known.features.iter().flat_map(|names| names.split('|')));
        let symptom = Regex::new(&format!("^({})$", known.symptoms.join("|"))).unwrap();
        (name, known, symptom)
    };
    listed.map(compile).collect()
});

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Known {
    /// A generated value with which an app does not serve at all, and which is therefore left out.
    avoid: Option<String>,
    properties: Vec<Property>,
    /// The app has all of these. `a|b` stands for either.
    features: Vec<String>,
    /// Regular expressions, of which one matches the whole symptom.
    symptoms: Vec<String>,
}

pub(super) fn name_of(finding: &Finding, features: &Features) -> Option<&'static str> {
    let is_it = |known: &Known, symptom: &Regex| {
        known.properties.contains(&finding.property)
            && known.features.iter().all(|names| names.split('|').any(|name| features.contains(name)))
            && symptom.is_match(&finding.symptom)
    };
    KNOWN.iter().find(|(_, known, symptom)| is_it(known, symptom)).map(|(name, ..)| name.as_str())
}

pub(super) fn without_avoided(values: &[&'static str]) -> Vec<&'static str> {
    let is_avoided = |value: &str| KNOWN.iter().any(|(_, known, _)| known.avoid.as_deref() == Some(value));
    values.iter().copied().filter(|value| !is_avoided(value)).collect()
}
