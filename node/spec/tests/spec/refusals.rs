//! A spec means what it says, or is refused.

use std::fs;

use flotilla_spec::{AppSpec, Format, open_guards, parse, warnings};
use serde_json::Value;

/// `expected` is a part of the only error, or empty for a valid spec without warnings.
#[track_caller]
fn check(listen: &str, more: &str, expected: &str) {
    let text = format!("[[app]]\nname = 'web'\nlisten = [{listen}]\ntargets = ['a:1']\n{more}");
    match parse(&text, Format::Toml) {
        Ok(apps) => assert!(expected.is_empty() && warnings(&apps[0]).is_empty(), "accepted: {text}"),
        Err(errors) => assert!(
            !expected.is_empty() && errors.len() == 1 && errors[0].message.contains(expected),
            "{text}\n{errors:#?}"
        ),
    }
}

const OFFICE: &str = "access.allow = ['10.0.0.0/8']";
const BYPASS: &str = "would serve requests that the later route `later` guards";
const HIDDEN: &str = "never matches, because route";

#[track_caller]
fn check_order(earlier: &str, later: &str, expected: &str) {
    check("'http:80'", &format!("route = [{{ {earlier} }}, {{ name = 'later', {later} }}]"), expected);
}

#[test]
fn an_earlier_route_takes_guarded_requests_only_as_a_stated_exception() {
    let admin = "match.path_prefix = '/admin',";
    for (earlier, guarded, expected) in [
        ("match.path_prefix = '/api'", "match.path_prefix = '/api/admin',", BYPASS),
        ("match.headers.x-beta = '1'", admin, BYPASS),
        ("match.headers.x-beta = '1'", "", BYPASS),
        ("match = { path_prefix = '/admin/', methods = ['GET'] }", admin, BYPASS),
        ("match.path_prefix = ['/admin/a', '/%61dmin']", admin, BYPASS),
        ("match.path_regex = '[.]css$'", admin, BYPASS),
        ("match.path_regex = '^/admin/.'", admin, BYPASS),
        ("match.expr = 'request.path == \"/a\"'", admin, BYPASS),
        ("match.methods = ['HEAD']", "match.methods = ['GET'],", BYPASS),
        ("match.host = ['*.A.test']", "match.host = ['x.a.test'],", BYPASS),
        ("match.path_prefix = '/api'", "match.path_regex = '[.]php$',", BYPASS),
        ("match = { path_prefix = '/admin', query.a = '1' }", "match.path_regex = '(?i)^/admin',", BYPASS),
        ("files = { root = '/srv', fall_through = true }", admin, BYPASS),
        ("match.query.a = '1', respond.status = 200", admin, BYPASS),
        ("match.query.a = '1', access.allow = ['0.0.0.0/0']", admin, BYPASS),
        ("match.path = '/admin'", admin, BYPASS),
        ("match.path = '/admin/'", admin, BYPASS),
        ("match.path_prefix = '/api'", "match.host = ['a.test'],", BYPASS),
        ("match.path_prefix = '/api'", "match.methods = ['DELETE'],", BYPASS),
        // A literal path strictly inside.
        ("match = { path = '/up', host = ['a.test'] }", "match.host = ['*.test'],", ""),
        ("match.path_prefix = ['/admin/public', '/other']", admin, ""),
        ("match.path = '/'", "", ""),
        ("match.path_regex = '^/admin/(up|ready)$'", admin, ""),
        ("match.path_prefix = '/admin/public'", "match.path_regex = '(?i)^/admin',", ""),
        // The same guard, an exemption, or nothing to give away.
        ("match.query.a = '1', access = { allow = ['10.1.0.0/16'], deny = ['10.1.1.1'] }", admin, ""),
        ("match.query.a = '1', exempt_from = ['later']", admin, ""),
        ("match.host = ['a.test'], redirect.host = 'b.test'", admin, ""),
        ("match.path_regex = '[.]env$', respond.status = 404", admin, ""),
        // No overlap.
        ("match.path_prefix = '/administrator'", admin, ""),
        ("match.path_regex = '^/static/.*[.]css$'", admin, ""),
        ("match.path_regex = '[.]css$'", "match.path_regex = '[.]php$',", ""),
        ("match.path_regex = '[.]css$'", "match.path = '/login',", ""),
        ("match.host = ['a.test']", "match.host = ['*.a.test'],", ""),
        ("match.methods = ['GET']", "match.methods = ['POST'],", ""),
        ("match.headers.a.present = true", "match.headers.a.present = false,", ""),
        ("match.query.a = '1', exempt_from = ['earlier']", "match.query.a = '2',", "no later route is named"),
    ] {
        check_order(earlier, &format!("{guarded} {OFFICE}"), expected);
    }
}

#[test]
fn a_refusal_is_a_guard_against_routes_that_reach_beyond_it() {
    for (earlier, refused, expected) in [
        ("match.headers.x-beta = '1'", "match.path_prefix = '/admin',", BYPASS),
        ("match.path_prefix = '/api'", "match.path_prefix = '/api/admin',", BYPASS),
        ("match.path_prefix = '/api'", "match.headers.user-agent = 'bot',", BYPASS),
        ("match = { path_prefix = '/admin', headers.key = 'secret:a' }", "match.path_prefix = '/admin',", ""),
        ("match.host = ['a.test'], connect = true", "", ""),
    ] {
        check_order(earlier, &format!("{refused} respond.status = 403"), expected);
    }
}

#[test]
fn an_internal_route_guards_its_files() {
    for (earlier, root, expected) in [
        ("", "/srv", BYPASS),
        ("match.host = ['a.test'],", "/srv/www", BYPASS),
        ("match.path_regex = 'pdf$',", "/srv/www", BYPASS),
        ("match.path_prefix = '/in/public',", "/srv/www", ""),
        ("", "/srv/public", ""),
    ] {
        let internal = "match.path_prefix = '/in', files = { root = '/srv/www', internal = true }";
        check_order(&format!("{earlier} files.root = '{root}'"), internal, expected);
    }
}

#[test]
fn a_route_that_never_matches_is_refused() {
    for (earlier, later, is_hidden) in [
        ("", "path = '/a'", true),
        ("path_prefix = '/a'", "path_prefix = '/a/b', methods = ['GET']", true),
        ("path_prefix = ['/a', '/b/']", "path_prefix = ['/b', '/a/c']", true),
        ("path_prefix = '/'", "path_regex = 'x'", true),
        ("path_prefix = '/a'", "path_regex = '^/a/[0-9]+'", true),
        ("host = ['*.a.test']", "host = ['x.a.test'], path = '/'", true),
        ("path_regex = 'x'", "path_regex = 'x', headers = { a = '1' }", true),
        ("scheme = 'http'", "scheme = 'http', path = '/a'", true),
        ("path_prefix = '/a'", "path_prefix = '/ab'", false),
        ("path_prefix = '/a'", "path_regex = '^/a'", false),
        ("path_prefix = '/a'", "path_prefix = ['/a', '/b']", false),
        ("path = '/a'", "path_prefix = '/a'", false),
        ("host = ['*.a.test']", "host = ['a.test']", false),
        ("methods = ['GET']", "path = '/a'", false),
        ("query = { a = '1' }", "query = { a = '2' }", false),
    ] {
        let [earlier, later] = [earlier, later].map(|matches| format!("match = {{ {matches} }}"));
        check_order(&earlier, &later, if is_hidden { HIDDEN } else { "" });
    }
    check_order("files = { root = '/a', fall_through = true }", "respond.status = 404", "");
}

#[test]
fn client_certificates_are_required_on_every_port_that_does_not_say_otherwise() {
    let (ca, open) = ("tls.client_ca = 'staff'", "would serve clients without one");
    let own = "{ port = 443, protocol = 'http', tls.client_ca = 'staff' }";
    check("'http:80', 'https:443'", ca, open);
    check("9000, 'tls:9443'", ca, open);
    check(&format!("{own}, 'http:80'"), "", open);
    check(&format!("{own}, 'https:444'"), "", open);
    check(&format!("{own}, {{ port = 444, tls = {{}}, public = true }}"), "", "");
    check("'http:80', 'https:443'", &format!("{ca}\nredirect_https = true"), "");
    check("'http:80', 'https:443'", &format!("{ca}\ntls.client_auth = 'optional'"), "");
    check("{ port = 80, protocol = 'http', public = true }, 'https:443'", ca, "");
    check("{ port = 444, protocol = 'http', tls.client_ca = false }, 'https:443'", ca, "");
    check("{ port = 443, tls.client_ca = 'staff', public = true }", "", "cannot require");
}

#[test]
fn an_allow_list_names_somebody() {
    for more in ["access.allow = []", "route = [{ match.path = '/a', access.allow = [] }]"] {
        check("'http:80'", more, "`allow` is empty");
    }
    assert!(AppSpec::from_json(br#"{"name":"web","listen":[80],"access":{"allow":[]}}"#).is_err());
}

#[test]
fn a_login_says_whom_it_admits() {
    let jwt = |more| format!("access.jwt = {{ jwks = 'https://id.example/keys' {more} }}");
    let oidc = |more| {
        format!(
            "access.oidc = {{ issuer = 'https://id.example', client_id = 'a', client_secret = 'secret:a' {more} }}"
        )
    };
    let on_route =
        |more| format!("{}\nroute = [{{ access = {{ oidc = {{}} {more} }} }}]", oidc(", any_user = true"));
    for (more, expected) in [
        (jwt(""), "without `audience`"),
        (jwt(", audience = ['web']"), ""),
        (jwt(", any_audience = true"), ""),
        (jwt(", any_audience = true, audience = ['web']"), "mutually exclusive"),
        (jwt(", audience = ['web'], require.email = ['*@example.com']"), "matches no address"),
        (jwt(", audience = ['web'], require.groups = ['@shop/staff']"), ""),
        (oidc(""), "without `require`"),
        (oidc(", require.groups = ['staff']"), ""),
        (on_route(""), ""),
        (on_route(", inherit = false"), "without `require`"),
    ] {
        check("'http:80'", &more, expected);
    }
}

#[test]
fn a_setting_of_the_app_reaches_a_listener() {
    let own = "{ port = 443, protocol = 'http', hosts = ['a.test'], tls.certificate = 'a' }";
    check(own, "hosts = ['b.test']", "`hosts` reaches no listener");
    check(own, "tls.internal = true", "`tls.internal` reaches no listener");
    check(own, "redirect_https = true", "`redirect_https` reaches no listener");
    check(own, "hosts = ['a.test']\ntls = { certificate = 'a', min_version = '1.3' }", "");
    check(&format!("{own}, 'https:444'"), "hosts = ['b.test']\ntls.internal = true", "");
    check("'http:80'", "tls = {}", "no port of this app terminates TLS");
}

#[test]
fn a_setting_that_cannot_work_is_refused() {
    let user = "access.forward = { targets = ['a:2'], copy = ['x-user'] }";
    let limit = |name| format!("limits.rate = {{ key = 'header:{name}', per_second = 1 }}");
    for (more, expected) in [
        ("check = { type = 'tcp', path = '/' }", "applies only to HTTP checks"),
        ("balance.hash_on = 'client_ip'", "does not hash"),
        ("balance = { policy = 'maglev', hash_on = 'client_ip' }", ""),
        ("cache.key.template = '{cookie.logged_in_*}'", "it has braces"),
        ("retry.on = [503]", "no effect with one attempt"),
        ("retry.on = [503]\nroute = [{ retry.attempts = 2 }]", ""),
        (&format!("{user}\n{}", limit("X-User")), "before authentication sets"),
        (
            &format!("{user}\nbalance = {{ policy = 'maglev', hash_on = 'header:x-user' }}"),
            "before authentication sets",
        ),
        (&format!("{user}\nroute = [{{ match.headers.X-User = 'ann' }}]"), "before authentication sets"),
        (
            &format!("{user}\nroute = [{{ match.expr = \"request.headers['x-user'] == 'a'\" }}]"),
            "before authentication sets",
        ),
        (&format!("{user}\n{}", limit("x-api-key")), ""),
        (&limit("x-forwarded-for"), "identifies no client"),
        ("access = { allow = ['10.0.0.0/8'], deny = ['0.0.0.0/0'] }", "wins over `allow`"),
        ("access = { allow = ['2001:db8::/32'], deny = ['0.0.0.0/0'] }", ""),
        ("route = [{ rewrite = { regex = '^/a/(.*)', replace = '/b/\\1' } }]", "would be sent as it is"),
        ("route = [{ match.headers.a = 'Bearer secret:a' }]", "is plain text"),
        ("route = [{ match.query.a.regex = 'secret:a' }]", "is plain text"),
        ("route = [{ match.expr = 'request.query.a == \"secret:a\"' }]", "is plain text"),
        ("request_headers.set.a = 'Bearer secret:a'", "is plain text"),
        ("request_headers.set.a = 'arn:aws:secretsmanager:eu:1:secret:db'", ""),
    ] {
        check("'http:80'", more, expected);
    }
    // On a fixed port, only the fleet knows whether a trusted proxy may report the scheme.
    check("'http:0'", "route = [{ match.scheme = 'https' }]", "no request has its `scheme`");
    check("'https:443'", "tls.client_auth = 'require'", "`client_auth` has no effect");
    check("{ port = 443, tls.client_auth = 'require' }", "", "`client_auth` has no effect");
}

#[test]
fn a_stored_spec_opens_and_shows_the_guards_that_only_its_author_can_close() {
    let stored = |more: &str| {
        let json = format!(r#"{{"name":"web","listen":["http:80"],"targets":["a:1"],{more}}}"#);
        open_guards(&AppSpec::from_stored(json.as_bytes()).unwrap()).len()
    };
    assert_eq!(stored(r#""access":{"jwt":{"jwks":"/keys"}}"#), 1);
    let ports = br#"{"name":"web","listen":[{"port":443,"tls":{"client_ca":"a"}},{"port":444,"tls":{}}],"targets":["a:1"]}"#;
    assert_eq!(open_guards(&AppSpec::from_stored(ports).unwrap()).len(), 1);
    assert_eq!(stored(r#""timeouts":{"tcp_idle":"1s"}"#), 0);
}

#[test]
fn a_file_or_directive_of_another_proxy_leads_to_the_migration_guide() {
    for (text, format) in [
        ("server {\n  listen 80;\n  location / { proxy_pass http://a; }\n}\n", Format::Toml),
        ("server\n{\n  listen 80;\n}\n", Format::Toml),
        ("global\n  daemon\nfrontend web\n  bind :80\n", Format::Yaml),
        ("[[app]]\nname = 'web'\nlisten = ['http:80']\nproxy_pass = 'http://a'\n", Format::Toml),
    ] {
        let errors = parse(text, format).unwrap_err();
        assert!(errors[0].help.as_ref().unwrap().contains("docs/migrate.md"), "{errors:?}");
    }
    let broken = "app:\n- name: web\n  description: |\n    backend api\n  listen: 7\n  target: 1\n";
    assert!(!format!("{:?}", parse(broken, Format::Yaml).unwrap_err()).contains("HAProxy"));
}

/// Returns the JSON pointer of each key at any depth.
fn keys(value: &Value, at: &str) -> Vec<String> {
    let below = |value, key: &dyn std::fmt::Display| keys(value, &format!("{at}/{key}"));
    match value {
        Value::Object(table) => table
            .iter()
            .flat_map(|(key, value)| below(value, key).into_iter().chain([format!("{at}/{key}")]))
            .collect(),
        Value::Array(items) => {
            items.iter().enumerate().flat_map(|(index, item)| below(item, &index)).collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn a_key_without_a_value_is_refused_wherever_it_stands() {
    let mut checked = 0;
    for name in ["admin", "api", "orders", "postgres", "shop", "wiki"] {
        let path = format!("{}/../../deploy/production/apps/{name}.toml", env!("CARGO_MANIFEST_DIR"));
        for app in parse(&fs::read_to_string(path).unwrap(), Format::Toml).unwrap() {
            let whole: Value = serde_json::from_slice(&app.to_json()).unwrap();
            for key in keys(&whole, "") {
                let mut spec = whole.clone();
                *spec.pointer_mut(&key).unwrap() = Value::Null;
                let errors = parse(&spec.to_string(), Format::Json).expect_err(&key);
                assert!(
                    errors.iter().any(|error| error.message.ends_with("found nothing")),
                    "{key}: {errors:?}"
                );
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "{checked}");
}

#[test]
fn answers_is_only_the_stored_name_of_responses() {
    let file = |key| {
        format!(r#"{{"name":"dns","listen":[{{"port":53,"protocol":"udp","{key}":1}}],"targets":["a:53"]}}"#)
    };
    let errors = flotilla_spec::parse(&file("answers"), flotilla_spec::Format::Json).unwrap_err();
    assert_eq!(errors[0].help.as_deref(), Some("did you mean `responses`?"));

    let spec = flotilla_spec::parse(&file("responses"), flotilla_spec::Format::Json).unwrap().remove(0);
    assert!(String::from_utf8(spec.to_stored()).unwrap().contains(r#""answers":1"#));
    assert!(flotilla_spec::to_toml(&spec).contains("responses = 1"));
    // The API of version 0.5 sends the stored name.
    assert_eq!(flotilla_spec::AppSpec::from_json(file("answers").as_bytes()).unwrap(), spec);
}
