//! Matches the backends of an HAProxy with the services of the fleet. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::table::Backends;
use crate::balancer::desired::Service;

/// Returns the service of each backend that the fleet manages. A port that has a backend under none of its names is
/// included under its own, so that HAProxy's error tells the user about it.
pub(super) fn select<'a>(
    template: &str,
    services: &'a [Service],
    existing: &Backends,
) -> BTreeMap<String, &'a Service> {
    // HAProxy does not balance UDP.
    let services = || services.iter().filter(|service| !service.is_udp());
    let mut selected = BTreeMap::new();
    for service in services() {
        for name in backend_names(template, service).into_iter().filter(|name| existing.contains_key(name)) {
            selected.entry(name).or_insert(service);
        }
    }
    let addresses = |service: &'a Service| service.endpoints.iter().map(|endpoint| endpoint.address);
    let covered: BTreeSet<_> = selected.values().copied().flat_map(addresses).collect();
    // The list has every port, but only the apps that the balancer is for.
    let wanted: BTreeSet<u16> = services().filter(|one| one.app.is_some()).map(|one| one.port).collect();
    for service in services().filter(|one| one.is_primary() && wanted.contains(&one.port)) {
        if !addresses(service).any(|address| covered.contains(&address)) {
            selected.entry(expand(template, &service.name, service.port)).or_insert(service);
        }
    }
    selected
}

/// Returns the names that a service's backend may have. `{app}` is the name of the service; beside `{port}` it may
/// also be the name of the app.
fn backend_names(template: &str, service: &Service) -> Vec<String> {
    let by_app = service.app.as_ref().filter(|_| template.contains("{port}"));
    let names = [service.name.as_str()].into_iter().chain(by_app.map(|app| app.as_str()));
    names.map(|name| expand(template, name, service.port)).collect()
}

fn expand(template: &str, name: &str, port: u16) -> String {
    template.replace("{app}", name).replace("{port}", &port.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::testing::Scenario;

    #[test]
    fn haproxy_chooses_the_names_and_a_port_without_any_is_reported() {
        let mut scenario = Scenario::default();
        scenario.deploy("web", "8080, 8443", "");
        scenario.deploy("db", "5432", "");
        let check = |template, apps: &[&str], existing: &[&str], expected: &[&str]| {
            let apps = &apps.iter().map(|app| crate::testing::app(app)).collect();
            let selection = crate::balancer::groups::Selection { apps, labels: &BTreeMap::new() };
            let services = scenario.services().select(&scenario.log.fleet, selection);
            let existing = existing.iter().map(|name| ((*name).to_owned(), Vec::new())).collect();
            let selected = select(template, &services, &existing);
            let selected: Vec<_> =
                selected.iter().map(|(backend, one)| format!("{backend}={}", one.name)).collect();
            assert_eq!(selected, expected);
        };
        check("{app}", &["web"], &["web", "stats"], &["tcp_8080=tcp_8080", "tcp_8443=tcp_8443"]);
        check("{app}", &["web"], &["tcp_8080"], &["tcp_8080=tcp_8080", "tcp_8443=tcp_8443"]);
        check(
            "{app}",
            &["db"],
            &["tcp_5432.db", "tcp_8080", "tcp_8080.web"],
            &["tcp_5432.db=tcp_5432.db", "tcp_8080=tcp_8080"],
        );
        check("be_{app}", &["db"], &["db", "tcp_5432"], &["be_tcp_5432=tcp_5432"]);
        check(
            "{app}_{port}",
            &["web"],
            &["web_8080", "web_8443"],
            &["web_8080=tcp_8080.web", "web_8443=tcp_8443.web"],
        );
    }
}
