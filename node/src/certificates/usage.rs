//! Which apps use a certificate. PURE.

use std::collections::{BTreeSet, HashMap};

use flotilla_proxy::certificate::Facts;
use flotilla_raft_store::Fleet;
use serde_json::Value;

/// Apps by what they ask of certificates, so that ten thousand certificates and as many apps are matched in one pass.
#[derive(Default)]
pub(crate) struct Usage<'a> {
    /// Apps that name a certificate, by that name.
    named: HashMap<String, Vec<&'a str>>,
    /// Apps that serve a host with whatever certificate there is for it, by that host.
    hosts: HashMap<String, Vec<&'a str>>,
    /// The apps of `hosts`, by what follows the first label of the host, to match wildcard certificates.
    above: HashMap<String, Vec<&'a str>>,
    /// Apps that serve all hosts with whatever certificates there are.
    all: Vec<&'a str>,
}

impl<'a> Usage<'a> {
    pub(crate) fn of(fleet: &'a Fleet) -> Self {
        let mut usage = Self::default();
        for spec in fleet.apps.values().filter(|app| !app.deleted).flat_map(|app| fleet.specs_in_use(app)) {
            let name = spec.name.as_str();
            for certificate in serde_json::from_slice(&spec.to_json()).iter().flat_map(names) {
                usage.named.entry(certificate).or_default().push(name);
            }
            let by_host = spec
                .listen
                .iter()
                .filter(|listen| listen.tls.as_ref().is_some_and(|tls| tls.certificate.is_empty()));
            for listen in by_host {
                if listen.hosts.is_empty() {
                    usage.all.push(name);
                }
                for host in listen.hosts.iter().map(|host| host.to_ascii_lowercase()) {
                    if let Some((_, above)) = host.split_once('.') {
                        usage.above.entry(above.to_owned()).or_default().push(name);
                    }
                    usage.hosts.entry(host).or_default().push(name);
                }
            }
        }
        usage
    }

    /// Apps that use the certificate `name`, in order.
    pub(crate) fn apps(&self, name: &str, facts: &Facts) -> Vec<String> {
        let mut apps: BTreeSet<&str> = self.named.get(name).into_iter().flatten().copied().collect();
        apps.extend(&self.all);
        for host in &facts.hosts {
            let found = match host.strip_prefix("*.") {
                Some(above) => self.above.get(above),
                None => self.hosts.get(host),
            };
            apps.extend(found.into_iter().flatten());
        }
        apps.into_iter().map(str::to_owned).collect()
    }
}

/// Certificates that a spec names, wherever it does.
fn names(value: &Value) -> Vec<String> {
    match value {
        Value::Array(items) => items.iter().flat_map(names).collect(),
        Value::Object(fields) => {
            let text = |value: &Value| value.as_str().map(str::to_owned);
            let of_field = |(field, value): (&String, &Value)| match (field.as_str(), value) {
                ("certificate", Value::String(name)) => vec![name.clone()],
                ("certificate", Value::Array(items)) => items.iter().filter_map(text).collect(),
                (_, value) => names(value),
            };
            fields.iter().flat_map(of_field).collect()
        }
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::wanted::tests::add;

    #[test]
    fn apps_use_what_they_name_or_what_is_good_for_their_hosts() {
        let mut fleet = Fleet::default();
        for (name, listen) in [
            ("all", r#""https:443""#),
            ("named", r#"{ port = 444, protocol = "http", tls = { certificate = "shop" } }"#),
            ("shop", r#"{ port = 445, protocol = "http", tls = {}, hosts = ["a.shop.example"] }"#),
            ("open", r#""http:80""#),
        ] {
            let text = format!("[[app]]\nname = \"{name}\"\nlisten = [{listen}]\ntargets = [\"a:1\"]");
            add(&mut fleet, &text);
        }
        let usage = Usage::of(&fleet);
        for (name, host, apps) in [
            ("shop", "b.example", vec!["all", "named"]),
            ("other", "*.shop.example", vec!["all", "shop"]),
            ("other", "a.shop.example", vec!["all", "shop"]),
            ("other", "shop.example", vec!["all"]),
        ] {
            let facts = Facts { hosts: vec![host.to_owned()], ..Facts::default() };
            assert_eq!(usage.apps(name, &facts), apps, "{name} for {host}");
        }
    }
}
