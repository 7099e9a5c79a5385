//! Holds the spec's verdict on the order of routes against what the router does with requests.

use flotilla_http::head::Head;
use flotilla_net::metrics::LocalCounter;
use flotilla_spec::{AppSpec, Format, Route, validate};
use proptest::{prelude::*, sample::select};

use super::{RouteRequest, Router};
use crate::{
    headers::ClientInfo,
    model::{App, NodeSettings},
};

const PATHS: [&str; 11] = [
    "",
    "path = '/a',",
    "path = '/a/b.css',",
    "path_prefix = '/a',",
    "path_prefix = '/%61/b/',",
    "path_prefix = ['/a/b', '/ab'],",
    "path_regex = '^/a',",
    "path_regex = '(?i)^/A/',",
    "path_regex = '^/a(/b)?$',",
    "path_regex = '[.]css$',",
    "path_regex = '^/ab/.*[.]js$',",
];
const CONDITIONS: [&str; 9] = [
    "",
    "",
    "methods = ['GET'],",
    "methods = ['HEAD', 'POST'],",
    "host = ['x.a.test'],",
    "host = ['*.a.test'],",
    "headers.beta = '1',",
    "headers.beta = '2',",
    "headers.beta.present = false,",
];
const GUARDS: [&str; 4] = ["", "", "access.allow = ['10.0.0.0/8']", "access.allow = ['192.0.2.0/24']"];

fn spec(routes: &[(&str, &str, &str)]) -> AppSpec {
    let route = |(path, other, guard): &(&str, &str, &str)| {
        format!("[[app.route]]\nmatch = {{ {} }}\n{guard}\n", format!("{path}{other}").trim_end_matches(','))
    };
    let text = "[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:1']\n".to_owned();
    AppSpec::from_text(&(text + &String::from_iter(routes.iter().map(route))), Format::Toml).unwrap()
}

fn requests() -> Vec<String> {
    let mut all = Vec::new();
    for path in ["/", "/a", "/a/", "/A/x", "/a/b", "/a/b/c", "/a/b.css", "/ab", "/ab/c.js", "/c.css"] {
        for method in ["GET", "HEAD", "POST"] {
            for host in ["a.test", "x.a.test", "y.a.test"] {
                let heads = ["", "beta: 1\r\n", "beta: 2\r\n"];
                all.extend(
                    heads.map(|more| format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\n{more}\r\n")),
                );
            }
        }
    }
    all
}

/// Returns the route that each request takes.
fn routes_taken(spec: &AppSpec, requests: &[String]) -> Vec<Option<usize>> {
    let router = Router::for_app(&App::from_spec(spec, 1, &NodeSettings::default())).unwrap();
    let (client, failures) = (ClientInfo::new(([192, 0, 2, 1], 1).into(), 80, false), LocalCounter::noop());
    let route = |request: &String| {
        let mut head = Head::default();
        head.parse_request(request.as_bytes(), 1024).unwrap();
        let method = request.split(' ').next().unwrap().parse().unwrap();
        router.route(&RouteRequest::new(&head, &method, &client, &failures)).unwrap().index
    };
    requests.iter().map(route).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn a_guard_holds_for_every_request_that_it_matches(
        routes in prop::collection::vec((select(&PATHS[..]), select(&CONDITIONS[..]), select(&GUARDS[..])), 2..4),
    ) {
        let (spec, requests) = (spec(&routes), requests());
        let with = |route: Vec<Route>| routes_taken(&AppSpec { route, ..spec.clone() }, &requests);
        let only_path = |route: &Route| {
            let mut route = route.clone();
            (route.matches.host, route.matches.methods, route.matches.headers) = Default::default();
            with(vec![route])
        };
        let taken = with(spec.route.clone());
        for (index, guarded) in spec.route.iter().enumerate().filter(|(_, it)| !it.access.allow.is_empty()) {
            let matched = with(vec![guarded.clone()]);
            for (earlier, other) in spec.route[..index].iter().enumerate() {
                let is_taken = |at: usize| taken[at] == Some(earlier) && matched[at].is_some();
                if validate(&spec).is_empty() && other.access != guarded.access && (0..requests.len()).any(is_taken) {
                    // The exception leaves some of the guarded paths.
                    let is_left = |(own, wide): (Option<usize>, Option<usize>)| own.is_none() && wide.is_some();
                    prop_assert!(only_path(other).into_iter().zip(only_path(guarded)).any(is_left));
                    // A guard for all paths leaves requests only to a route that has none of its own beside them.
                    if only_path(guarded).iter().all(Option::is_some) {
                        let is_beside = |(own, wide): (Option<usize>, &Option<usize>)| own.is_some() && wide.is_none();
                        prop_assert!(!with(vec![other.clone()]).into_iter().zip(&matched).any(is_beside));
                    }
                }
            }
        }
        for (hidden, _) in spec.hidden_routes().into_iter().filter(|_| spec.bypasses().is_empty()) {
            let is_head = |at: usize| requests[at].starts_with("HEAD");
            prop_assert!((0..requests.len()).all(|at| taken[at] != Some(hidden) || is_head(at)));
        }
    }
}

#[test]
fn a_stored_route_yields_to_a_guard_that_it_cannot_be_an_exception_to() {
    let (office, admin) = (GUARDS[2], "path_prefix = '/a/b',");
    let request = ["GET /a/b/c HTTP/1.1\r\nhost: a\r\nbeta: 1\r\n\r\n".to_owned()];
    let (wide, beta) = (("path_prefix = '/a',", "", ""), ("", "headers.beta = '1',", ""));
    for (routes, expected) in [
        (&[wide, (admin, "", office)][..], 1),
        (&[beta, (admin, "", office)], 1),
        (&[beta, wide, (admin, "", office)], 2),
        (&[beta, ("path_prefix = '/a/c',", "", office)], 0),
        (&[beta, ("path = '/a/b/c',", "", ""), (admin, "", office)], 0),
        (&[("", "methods = ['GET'],", ""), (admin, "", office)], 0),
        (&[("", "headers.beta = '1',", GUARDS[3]), (admin, "", office)], 0),
    ] {
        assert_eq!(routes_taken(&spec(routes), &request), [Some(expected)], "{routes:?}");
    }
}
