use super::*;
use crate::{
    balancer::testing::{Scenario, shared},
    testing::{app, spec},
};

/// Checks a change of one app, where an empty `listen` deletes it. `expected` is part of the error, or empty.
#[track_caller]
fn check_change(scenario: &Scenario, used: &[&str], (name, listen): (&str, &str), expected: &str) {
    // The names of another balancer do not help the clients of this one.
    let balancers = [("edge", used), ("other", &["tcp_80", "tcp_8080", "tcp_8443"])];
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let in_use = balancers.map(|(balancer, used)| (balancer.to_owned(), names(used))).into();
    let after = (!listen.is_empty()).then(|| spec(name, listen, ""));
    let error =
        check(&scenario.log.fleet, &[(&app(name), after.as_ref())].into(), &in_use).err().unwrap_or_default();
    assert!(
        error.contains(expected) && error.is_empty() == expected.is_empty(),
        "{name} on {listen}: {error}"
    );
}

#[test]
fn the_newcomer_is_refused_where_a_name_would_have_two_meanings() {
    let mut scenario = Scenario::default();
    scenario.deploy("web", r#"8080, 8443, "udp:53", 0"#, "");
    scenario.deploy("db", "5432", "");
    scenario.deploy("db-2", "5433", "");
    for name in ["web-8443", "web-udp-53", "web-4"] {
        check_change(&scenario, &[], (name, "9000"), "give the app another name");
    }
    check_change(&scenario, &[], ("web-udp", "9000, 53"), "`web-udp-53`");
    check_change(&scenario, &[], ("db", "5432, 0"), "`db-2`");
    check_change(&scenario, &[], ("web-8080", "9000"), "");
    scenario.deploy("web-8443", "9000", "");
    check_change(&scenario, &[], ("web-8443", "9001"), "");

    let specs = [spec("shop", "1, 2", ""), spec("shop-2", "3", "")];
    let together = specs.iter().map(|spec| (&spec.name, Some(spec))).collect();
    check(&scenario.log.fleet, &together, &NamesInUse::new()).unwrap_err();
}

#[test]
fn ports_may_change_in_any_way_that_redirects_no_name_in_use() {
    let mut scenario = Scenario::default();
    scenario.deploy("web", "8080, 8443", "");
    let legacy = ["web", "web-8443"];
    for listen in ["8080", "8080, 8081, 8443", "9090, 8443", ""] {
        check_change(&scenario, &legacy, ("web", listen), "");
    }
    for listen in ["8443, 8080", "80, 8080, 8443", "8443"] {
        check_change(&scenario, &legacy, ("web", listen), "rename the backend `web` to `tcp_8080`");
        check_change(&scenario, &["tcp_8080", "tcp_8443.web"], ("web", listen), "");
    }
    check_change(&scenario, &["web-8443"], ("web", "8443"), "rename the backend `web-8443` to `tcp_8443`");
    scenario.deploy("auto", "80, 0", "");
    check_change(&scenario, &["auto-2"], ("auto", "80, 81, 0"), "to `tcp_auto.auto`");
}

#[test]
fn an_app_cannot_take_the_only_backend_of_a_shared_port_away() {
    let mut scenario = Scenario::default();
    scenario.deploy("web", &shared(80, "web.example"), "");
    scenario.deploy("blog", &shared(80, "blog.example"), "");
    for (used, listen) in [("web", ""), ("web", "81"), ("tcp_80.web", "")] {
        check_change(&scenario, &[used], ("web", listen), "other apps on port 80");
    }
    check_change(&scenario, &["web"], ("blog", ""), "");
    check_change(&scenario, &["web", "blog"], ("web", ""), "");
    check_change(&scenario, &["tcp_80", "tcp_80.web"], ("web", ""), "");
}
