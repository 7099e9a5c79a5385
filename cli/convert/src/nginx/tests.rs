//! Tests of whole conversions. The end-to-end tests compare one with the real nginx.

use std::io;

use crate::{Conversion, NoteKind, SourceFile, include::glob_matches};

fn convert_with(text: &str, files: &[(&str, &str)]) -> Conversion {
    let reader = |pattern: &str| {
        let matching = files.iter().filter(|(name, _)| glob_matches(pattern, name));
        let found: Vec<_> =
            matching.map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec())).collect();
        if found.is_empty() && !pattern.contains('*') {
            Err(io::ErrorKind::NotFound.into())
        } else {
            Ok(found)
        }
    };
    let conversion =
        super::convert(&SourceFile::decode("n.conf", text.as_bytes()).unwrap(), &reader).unwrap();
    assert_eq!(conversion.errors, [""; 0], "{text}\n{}", conversion.specs);
    conversion
}

fn convert(text: &str) -> Conversion {
    convert_with(text, &[])
}

/// Returns the specs on one line, without comments and alignment.
fn flat(conversion: &Conversion) -> String {
    conversion
        .specs
        .lines()
        .filter(|line| !line.starts_with('#'))
        .flat_map(str::split_whitespace)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Checks that a configuration is converted completely, to specs that have the texts in this order.
#[track_caller]
fn check(text: &str, expected: &[&str]) {
    let conversion = convert(text);
    assert!(conversion.is_complete(), "{text}\n{:#?}", conversion.report());
    let specs = flat(&conversion);
    expected.iter().fold(specs.as_str(), |rest, part| {
        rest.split_once(part)
            .unwrap_or_else(|| panic!("`{part}` is missing or misplaced in\n{}", conversion.specs))
            .1
    });
}

#[track_caller]
fn check_server(body: &str, expected: &[&str]) {
    check(&format!("server {{ {body} }}"), expected);
}

#[test]
fn the_plain_and_the_tls_server_of_a_site_become_one_app() {
    let conversion = convert(
        "upstream shop { server 10.0.0.1:3000 weight=2; server 10.0.0.2:3000; }
        server { listen 80; server_name shop.example; return 301 https://$host$request_uri; }
        server {
            listen 443 ssl;
            server_name shop.example;
            ssl_certificate /tls/shop.pem;
            ssl_certificate_key /tls/shop.key;
            location / { proxy_pass http://shop; proxy_set_header Host $host; proxy_set_header X-Real-IP $remote_addr; }
        }",
    );
    let expected = r#"# n.conf:2: server
# n.conf:3: server
[[app]]
name             = "shop-example"
listen           = ["http:80", "https:443"]
hosts            = ["shop.example"]
tls              = { certificate = "shop-example-08a8e4" }
targets          = [{ address = "10.0.0.1:3000", weight = 200 }, "10.0.0.2:3000"]
check            = "none"
balance          = "round_robin"
limits           = { max_body_size = "1MiB" }
timeouts         = { connect = "1m", response_header = "1m", stream_idle = "1m" }
request_headers  = { set = { x-real-ip = "{client_ip}" } }
response_headers = { remove = ["server"] }

# n.conf:2: server
[[app.route]]
match    = { scheme = "http" }
redirect = { status = 301, scheme = "https" }
"#;
    assert_eq!(conversion.specs, expected);
    let commands = Vec::from_iter(conversion.commands.iter().map(ToString::to_string));
    assert_eq!(
        commands,
        ["flotilla cert import shop-example-08a8e4 --cert /tls/shop.pem --key /tls/shop.key"]
    );
}

#[test]
fn a_status_ejects_a_target_only_where_it_counts_in_nginx() {
    let site = |parameters: &str, next: &str| {
        format!(
            "upstream a {{ server a:1 {parameters}; server a:2 {parameters}; }}
            server {{ location / {{ proxy_pass http://a; proxy_next_upstream error {next}; }} }}"
        )
    };
    assert!(!convert(&site("", "http_404")).specs.contains("outlier"));
    let two_pools = "upstream a { server a:1 max_fails=2; server a:2 max_fails=2; } upstream b { server b:1; server b:2; }
        server { location /b/ { proxy_pass http://b; } location / { proxy_pass http://a; proxy_next_upstream http_503; } }";
    let spec =
        flotilla_spec::parse(&convert(two_pools).specs, flotilla_spec::Format::Toml).unwrap().remove(0);
    let outliers = spec.pools().map(|pool| (pool.outlier.consecutive_failures, pool.outlier.status.len()));
    assert_eq!(Vec::from_iter(outliers), [(5, 0), (2, 1)]);
    check(&site("max_fails=0", ""), &["outlier = { consecutive_failures = 0 }"]);
    check(
        &site("max_fails=3 fail_timeout=20s", "http_403 http_503"),
        &[r#"consecutive_failures = 3, ejection = "20s", status = [503]"#],
    );
}

#[test]
fn routes_are_in_the_order_in_which_nginx_chooses_a_location() {
    check_server(
        r"location / { return 200 root; } location /a { return 200 a; } location /a/b { return 200 ab; }
        location ~ \.x$ { return 200 regex; } location ^~ /s/ { return 200 final; } location = /e { return 200 exact; }",
        &["\"exact\"", "\"final\"", "\"regex\"", "\"ab\"", "\"a\"", "\"root\""],
    );
}

#[test]
fn the_uri_of_proxy_pass_replaces_the_location() {
    for (location, rewrite) in [
        ("/a/ { proxy_pass http://t/; }", r#"rewrite = { strip_prefix = "/a" }"#),
        ("/a/ { proxy_pass http://t/b/; }", r#"rewrite = { strip_prefix = "/a", add_prefix = "/b" }"#),
        ("/a { proxy_pass http://t/b; }", r#"rewrite = { regex = "^/a(.*)$", replace = "/b${1}" }"#),
        ("= /a { proxy_pass http://t/b; }", r#"rewrite = { regex = "^.*$", replace = "/b" }"#),
        ("/a { set $t t; proxy_pass http://$t/b; }", r#"replace = "/b", query = { remove = ["*"] }"#),
        (
            "/a/ { rewrite ^/a(/.*) $1 break; proxy_pass http://t/ignored/; }",
            r#"rewrite = { strip_prefix = "/a" }"#,
        ),
    ] {
        check_server(&format!("proxy_redirect off; location {location}"), &[rewrite]);
    }
}

#[test]
fn a_target_gets_the_name_in_proxy_pass_as_its_host_by_default() {
    check(
        "upstream app { server a:1; } server { location / { proxy_pass http://app; } }",
        &[r#"upstream = { host = "app" }"#],
    );
    check_server(
        "location / { proxy_pass https://a; } location /b { proxy_pass http://b; proxy_set_header Host $http_host; }",
        &[
            r#"["a:443"]"#,
            r#"host = "target""#,
            "[app.pool.b]",
            r#"host = "client""#,
            "tls = { enabled = false }",
        ],
    );
}

#[test]
fn headers_of_a_location_replace_those_of_the_server() {
    let conversion = convert(
        "server { add_header A 1 always; proxy_set_header B 2; location / { proxy_pass http://t; }
        location /x { add_header C 3 always; proxy_set_header D 4; proxy_pass http://t; } }",
    );
    let specs = flat(&conversion);
    let has =
        |part: &str| ["a = \"1\"", "b = \"2\"", "c = \"3\"", "d = \"4\""].map(|header| part.contains(header));
    let parts: Vec<_> = specs.split("[[app.route]]").map(has).collect();
    assert_eq!(parts, [[false; 4], [false, false, true, true], [true, true, false, false]]);
}

#[test]
fn ordered_address_rules_become_lists_in_which_deny_wins() {
    for (rules, access) in [
        (
            "deny 10.0.0.1; allow 10.0.0.0/8; deny all;",
            r#"access = { allow = ["10.0.0.0/8"], deny = ["10.0.0.1"] }"#,
        ),
        ("allow 10.0.0.0/26; deny 10.0.0.0/24;", r#"access = { deny = ["10.0.0.64/26", "10.0.0.128/25"] }"#),
        ("deny all; allow 10.0.0.1;", "respond = { status = 403 }"),
    ] {
        check_server(&format!("location / {{ {rules} proxy_pass http://t; }}"), &[access]);
    }
}

#[test]
fn idioms_become_their_equivalents() {
    check_server(
        "root /w; location / { try_files $uri $uri/ /index.html; }",
        &[r#"files = { root = "/w", spa = "/index.html" }"#],
    );
    check_server(
        "root /w; error_page 404 /404.html;",
        &[r#"files = { root = "/w", not_found = "/404.html" }"#],
    );
    check_server(
        "root /w; location / { if (!-f $request_filename) { proxy_pass http://t; } }",
        &[r#"["t:80"]"#, r#"files = { root = "/w", fall_through = true }"#],
    );
    check_server(
        "location / { error_page 418 = @t; return 418; } location @t { proxy_pass http://t; }",
        &[r#"["t:80"]"#],
    );
    check_server(
        "root /w; location / { if (!-e $request_filename) { rewrite ^ /index.html last; } }",
        &["fall_through = true", r#"replace = "/index.html""#, "status = 500"],
    );
    check_server(
        "listen 80; listen 443 ssl; ssl_certificate /c; ssl_certificate_key /k; if ($https = '') { return 403; }",
        &[r#"scheme = "http" }"#],
    );
    check_server("rewrite ^(.+)/$ $1 permanent;", &[r#"path_regex = "^/(.*)/$""#, r#"path = "/${1}""#]);
    check_server(
        "location / { proxy_pass http://t; } location /p/ { internal; alias /d/; }",
        &["accel_redirect = true", r#"files = { root = "/d", internal = true }"#],
    );
    check_server(
        "location / { auth_request /a; auth_request_set $u $upstream_http_x_user; proxy_set_header X-User $u; proxy_pass http://t; }
        location = /a { internal; proxy_pass http://auth/verify; }",
        &[r#"["auth:80"]"#, r#"path = "/verify""#, r#"copy = ["x-user"]"#],
    );
}

#[test]
fn an_internal_page_is_served_unless_it_has_access_rules() {
    for fallback in ["try_files $uri /p.html;", "error_page 404 /p.html;", "index p.html;"] {
        let server = |rules: &str| {
            format!(
                "server {{ root /w; location = /p.html {{ internal; {rules} }} location / {{ {fallback} }} }}"
            )
        };
        check(&server(""), &["internal = true"]);
        let guarded = convert(&server("allow ::1; deny all;"));
        assert!(!guarded.is_complete() && !flat(&guarded).contains("internal = true"), "{}", guarded.specs);
    }
}

#[test]
fn an_index_that_nginx_takes_from_another_root_is_reported() {
    for (root, is_reported) in [("/w", false), ("/other", true)] {
        let conversion = convert(&format!("server {{ root /w; location ~ html$ {{ root {root}; }} }}"));
        let report = format!("{:?}", conversion.report());
        assert_eq!(report.contains("served from this location's directory"), is_reported, "{report}");
    }
}

#[test]
fn a_stream_server_becomes_a_tcp_or_udp_app() {
    check(
        "server { listen 5432; proxy_pass db:5432; proxy_protocol on; }",
        &["listen = [5432]", r#"["db:5432"]"#, r#"send_proxy = "v1""#],
    );
    check(
        "stream { map $ssl_preread_server_name $to { hostnames; .a.example a:443; default b:443; }
        server { listen 443; ssl_preread on; proxy_pass $to; } }",
        &[r#"targets = ["b:443"]"#, r#"match = { host = ["a.example", "*.a.example"] } pool = "a-443""#],
    );
}

#[test]
fn only_a_whole_configuration_shows_which_server_is_the_default() {
    let servers = "server { server_name a; return 204; } server { server_name b; return 204; }";
    assert!(flat(&convert(servers)).contains(r#"hosts = ["a"]"#));
    let whole = flat(&convert(&format!("http {{ {servers} }}")));
    assert!(!whole.contains(r#"hosts = ["a"]"#) && whole.contains(r#"hosts = ["b"]"#), "{whole}");
}

#[test]
fn what_guards_or_routes_requests_and_is_unsupported_fails_closed() {
    for guard in [
        "fastcgi_pass unix:/run/php;",
        "access_by_lua_block { check() }",
        "some_firewall on;",
        "include missing.conf;",
        "if ($args ~ secret) { return 403; }",
        "if ($args ~ secret) { set $bad 1; } if ($bad) { return 403; }",
        "if (-f /run/maintenance) { return 503; }",
        "auth_request /nowhere;",
        "limit_req zone=unknown;",
        "allow office; deny all;",
        "proxy_pass http://$arg_host;",
        "proxy_pass http://t$arg_suffix;",
        "root /w/$host;",
        "return 999;",
    ] {
        let conversion = convert(&format!("server {{ root /w; location /x {{\n{guard} }} }}"));
        let specs = flat(&conversion);
        assert!(
            specs.contains(r#"match = { path_regex = "^/x" } respond = { status = 503 }"#),
            "{guard}: {specs}"
        );
        assert!(specs.ends_with(r#"[[app.route]] files = { root = "/w" }"#), "{guard}: {specs}");
        assert!(!conversion.is_complete(), "{guard}");
    }
}

#[test]
fn the_source_of_a_script_is_not_served_as_an_index() {
    let conversion =
        convert(r"server { root /w; index index.php index.htm; location ~ \.php$ { fastcgi_pass a:9000; } }");
    assert!(flat(&conversion).ends_with(
        r#"respond = { status = 503 } [[app.route]] files = { root = "/w", index = ["index.htm"] }"#
    ));
}

#[test]
fn a_rewritten_path_is_followed_to_its_location_as_far_as_that_is_known() {
    let locations = r"location /a/ { rewrite ^/a/(.*) /b/$1 last; } location /b/ { return 200 b; } location /b/c/ { return 200 c; }";
    check_server(locations, &[r#""^/a/c/""#, r#"body = "c""#, r#"body = "b""#]);
    assert!(!convert(&format!("server {{ {locations} location ~ /x/ {{ deny all; }} }}")).is_complete());
    check_server(
        r"rewrite ^/(.*)/$ /$1 permanent; location /en/ { rewrite ^/(.*)/$ /$1 permanent; location ~ \.x$ { return 403; } return 204; } location / { rewrite ^/(de|fr)/(.*)$ /en/$2 last; }",
        &["(de|fr)", "status = 403", "(de|fr)", "status = 204"],
    );
}

#[test]
fn the_default_server_does_not_get_the_names_of_an_unsupported_pattern() {
    let conversion =
        convert("server { listen 80 default_server; return 204; } server { server_name admin.*; deny all; }");
    assert!(
        flat(&conversion).contains(r#"request.host.matches("(?i)^admin\\.")' } respond = { status = 503 }"#),
        "{}",
        conversion.specs
    );
    assert!(!conversion.is_complete());
}

#[test]
fn conditions_that_multiply_are_bounded() {
    let tests: String = (0..40).map(|n| format!("if ($arg_a{n}) {{ set $v {n}; }}")).collect();
    let conversion = super::convert(
        &SourceFile::decode("n", format!("server {{ {tests} return 200 $v; }}").as_bytes()).unwrap(),
        &|_| Ok(vec![]),
    );
    assert!(conversion.unwrap().notes.iter().any(|note| note.message.contains("too many routes")));
}

#[test]
fn added_query_parameters_are_listed_because_their_order_differs() {
    let conversion = convert("server { location / { rewrite ^ /a?b=c break; proxy_pass http://t; } }");
    assert!(flat(&conversion).contains(r#"query = { add = { b = "c" } }"#), "{}", conversion.specs);
    assert!(conversion.notes.iter().any(|note| note.message.contains("alphabetical order")));
}

#[test]
fn every_directive_has_a_note() {
    let conversion =
        convert("server {\nsendfile on;\nlimit_rate 1k;\ncharset koi8-r;\nreturn 404;\nsecure_link $a;\n}");
    let kinds: Vec<_> = conversion
        .notes
        .iter()
        .map(|note| (note.position.line, note.kind))
        .filter(|(line, _)| *line > 1)
        .collect();
    let expected = [
        NoteKind::Tuning,
        NoteKind::Unsupported,
        NoteKind::Difference,
        NoteKind::Converted,
        NoteKind::FailsClosed,
    ];
    assert_eq!(kinds, Vec::from_iter((2..).zip(expected)));
}

#[test]
fn a_header_that_cannot_be_set_is_not_taken_from_the_client() {
    for value in ["$geoip_country", "'{host}'", "secret:key"] {
        check_server(
            &format!("location / {{ proxy_set_header X-A {value}; proxy_pass http://t; }}"),
            &[r#"remove = ["x-a"]"#],
        );
    }
}

#[test]
fn includes_come_from_the_reader_or_from_the_dump() {
    let (main, site) = (
        "http {\ninclude conf.d/*.conf; }",
        "\nserver { include proxy_params; location / { proxy_pass http://t; } }",
    );
    let read = convert_with(main, &[("conf.d/a.conf", site), ("conf.d/b.bak", "invalid")]);
    assert!(
        read.specs.starts_with("# conf.d/a.conf:2: server\n") && read.specs.contains("x-real-ip"),
        "{}",
        read.specs
    );
    let dump = format!(
        "nginx: configuration file n.conf test is successful\n# configuration file n.conf:\n{main}\n\n# configuration file conf.d/a.conf:\n{site}\n"
    );
    assert_eq!(convert(&format!("\u{feff}{}", dump.replace('\n', "\r\n"))).specs, read.specs);
}

#[test]
fn a_file_that_includes_itself_is_an_error() {
    let file = SourceFile::decode("n.conf", b"include n.conf;").unwrap();
    let error =
        super::convert(&file, &|name| Ok(vec![(name.to_owned(), b"include n.conf;".to_vec())])).unwrap_err();
    assert_eq!(error.to_string(), "n.conf:1: the includes are too deep or too large");
}

/// Checks whether each body of a server fails closed.
#[track_caller]
fn check_closed(cases: &[(&str, bool)]) {
    for (body, is_closed) in cases {
        let conversion = convert(&format!("server {{ {body} }}"));
        assert_eq!(!conversion.is_complete(), *is_closed, "{body}\n{}", conversion.specs);
    }
}

#[test]
fn an_index_that_is_forwarded_in_some_directory_is_not_served() {
    for (location, is_served) in [
        (r"~ ^/blog/.+\.php$", false),
        ("= /blog/index.php", false),
        (r"~* ^/(a|b)/\d+/[^/]+\.php(/|$)", false),
        ("/blog/index", false),
        (r"~ ^/blog/.+\.cgi$", true),
        ("~ ^/api(/.*)?$", true),
        ("/api/", true),
    ] {
        for own in ["", "try_files $uri $uri/ =404;"] {
            let conversion = convert(&format!(
                "server {{ root /w; index index.php; location / {{ {own} }} location {location} {{ proxy_pass http://t; }} }}"
            ));
            assert_eq!(flat(&conversion).contains(r#"index = ["index.php"]"#), is_served, "{location}");
            assert_eq!(conversion.is_complete(), is_served, "{location}");
        }
    }
    check_closed(&[(r"root /w; location ~ \.html$ { proxy_pass http://t; }", true)]);
}

#[test]
fn a_pattern_matches_the_escapes_of_its_characters() {
    for (pcre, matching, other) in [
        (r"^/docs/[\w -]+\.pdf$", "/docs/a%20b.pdf", "/docs/a%21b.pdf"),
        ("[<>]", "/a%3Cb", "/a3Cb"),
        ("<", "/a<b", "/a%3Eb"),
        ("^/my.files/", "/my%20files/a", "/my%20%20files/a"),
        (r"^/\S+$", "/a%21", "/a%20b"),
        ("^/[^ ]+$", "/%C3%A9", "/a%20b"),
        (r"^/[\w.@+-]+$", "/a%40b.c", "/a%2Ab"),
        ("^/.{2}$", "/a%25", "/%20"),
        (r"\.git\b", "/.git%20", "/.gitx"),
    ] {
        let pattern = super::pattern::Pattern::for_path(pcre, "~").unwrap();
        assert_eq!(
            [matching, other].map(|path| pattern.regex().is_match(path.as_bytes())),
            [true, false],
            "{pcre}"
        );
    }
    check_server("location '/a{' { deny all; }", &["%7B"]);
    check_server("if ($uri !~ '^/a b') { return 403; }", &[r"\\x2520"]);
    check_closed(&[(r"location ~ \badmin { deny all; }", true)]);
}

#[test]
fn a_final_newline_does_not_evade_a_guard() {
    check_server(r"location ~ \.sql$ { deny all; }", &["%0A$", "status = 400", "status = 403"]);
}

#[test]
fn address_rules_fail_closed_if_they_would_see_the_load_balancer() {
    check_closed(&[
        ("set_real_ip_from 10.0.0.1; allow 10.0.0.0/8; deny all; root /w; } server { server_name b;", true),
        ("root /w; location / { set_real_ip_from 10.0.0.1; deny 192.0.2.1; }", true),
        ("root /w; set_real_ip_from 10.0.0.1; location / { real_ip_header X-A; deny 192.0.2.1; }", true),
        ("set_real_ip_from lb.example; if ($remote_addr = 192.0.2.1) { return 403; }", true),
        ("set_real_ip_from 10.0.0.1; allow 10.0.0.0/8; deny all; root /w;", false),
        ("set_real_ip_from 10.0.0.1; root /w; } server { server_name b;", false),
        (
            "listen 80 proxy_protocol; set_real_ip_from 10.0.0.1; real_ip_header X-A; deny 192.0.2.1; root /w;",
            true,
        ),
        (
            "set_real_ip_from 10.0.0.1; real_ip_header X-Forwarded-For; root /w; location / { real_ip_recursive on; deny 192.0.2.1; }",
            true,
        ),
        (
            "set_real_ip_from 10.0.0.1; real_ip_header X-Was-Forwarded-For; real_ip_recursive on; deny 192.0.2.1; root /w;",
            true,
        ),
    ]);
}

#[test]
fn a_listener_reads_the_address_only_where_nginx_does() {
    let trusted = r#"trusted_proxies = ["0.0.0.0/0"]"#;
    for (source, listeners) in [
        (
            "listen 80; listen 81 proxy_protocol; real_ip_header proxy_protocol;",
            &[r#""http:80""#, trusted, r#"client_ip_header = "proxy_protocol""#][..],
        ),
        ("real_ip_header X-Forwarded-For;", &[trusted, r#"client_ip_header = "x-forwarded-for""#]),
        ("real_ip_header X-Forwarded-For; real_ip_recursive on;", &[&format!("{trusted} }}")]),
    ] {
        check_server(&format!("{source} set_real_ip_from 0.0.0.0/0; deny 192.0.2.1; root /w;"), listeners);
    }
}

#[test]
fn a_set_does_not_hide_the_other_source_of_a_variable() {
    let guard = "if ($uri = /health) { set $v 0; } if ($v) { return 403; }";
    for source in ["geo $v { default 1; }", "split_clients $uri $v { * 1; }", "geoip2 /db { $v country; }"] {
        assert!(!convert(&format!("{source} server {{ {guard} }}")).is_complete(), "{source}");
    }
    check_closed(&[
        (guard, false),
        (&guard.replace("$v", "$invalid_referer"), true),
        ("set $v 0; set_unescape_uri $v $arg_a; if ($v) { return 403; }", true),
    ]);
    check_server(
        "set $u guest; location = /a { internal; proxy_pass http://auth/verify; }
        location / { auth_request /a; auth_request_set $u $upstream_http_x_user; proxy_set_header X-A $u; proxy_pass http://t; }",
        &[r#"remove = ["x-a"]"#],
    );
}

#[test]
fn a_map_tries_no_pattern_on_an_empty_value() {
    check(
        "map $http_x_key $none { default 1; ~.* 0; } server { if ($none) { return 401; } return 204; }",
        &[r#"'request.headers["x-key"] == ""' } respond = { status = 401 }"#, "status = 204"],
    );
}

#[test]
fn a_map_may_join_values_and_exclude_a_prefix() {
    let value = r#"(request.method + ":" + request.headers["accept"])"#;
    check(
        "map $request_method:$http_accept $to { default a; ~^(?!GET).*:x b; } server { location / { proxy_pass http://$to; } }",
        &[&format!(r#"{value}.matches("^.*:x") && !{value}.matches("^(?:GET)")' pool = "b""#)],
    );
}

#[test]
fn connection_does_not_hide_a_header_from_a_guard() {
    check_server(
        "if ($http_user_agent ~ bot) { return 403; }",
        &[r"connection = { regex = '(?i)\b(?:user-agent)\b' }", "status = 403", "status = 403"],
    );
}

#[test]
fn a_port_has_one_address_and_one_default_server() {
    let specs = |servers: &str| {
        let conversion = convert(&format!("http {{ {servers} }}"));
        assert!(!conversion.is_complete(), "{servers}");
        flat(&conversion)
    };
    assert!(specs("server { listen 127.0.0.1:80; listen [::1]:80; }").contains(r#"["http:127.0.0.1:80"]"#));
    let specs = specs(
        "server { listen [::]:80 default_server; server_name a; return 204; } server { listen 80 default_server; return 444; }",
    );
    assert!(
        specs.contains(r#"["http:0.0.0.0:80"]"#) && specs.contains("444") && !specs.contains("204"),
        "{specs}"
    );
    check(
        "http { server { listen [::]:80; server_name a; return 204; } server { listen 80; return 444; } }",
        &[r#"hosts = ["a"]"#, "204", "444"],
    );
}

#[test]
fn a_text_has_the_media_type_of_its_extension() {
    check_server(
        "default_type a/b; location = /a.js { return 200 a; } location = /b.txt { return 200 b; } location = /c { return 200 c; }",
        &["application/javascript", r#"respond = { status = 200, body = "b" }"#, "a/b"],
    );
    check_server("types { a/c js; } location = /a.js { return 200 a; }", &["a/c"]);
}

#[test]
fn an_error_page_that_routes_is_converted_or_fails_closed() {
    let site = |rules: &str| {
        format!(
            "location / {{ {rules} proxy_pass http://t; }} location @old {{ proxy_pass http://old; }}
            location @in {{ return 302 /in; }} location = /a {{ proxy_pass http://auth/a; }}"
        )
    };
    check_closed(&[
        (&site("auth_request /a; error_page 401 = @in;"), true),
        (&site("auth_request /a; error_page 401 @in;"), true),
        (&site("proxy_intercept_errors on; error_page 404 = @old;"), true),
        (&site("error_page 502 https://status.example/;"), true),
        (&site("error_page 401 = @in;"), false),
        ("root /w; error_page 403 404 405 = @t; location @t { proxy_pass http://t; }", false),
        (&site("error_page 502 =503 /sorry.html;"), false),
    ]);
    check_server(
        "root /w; error_page 404 =301 https://a.example/;",
        &["fall_through = true", "status = 301", "a.example"],
    );
}

#[test]
fn the_exceptions_of_a_cache_get_routes_without_it() {
    let cached = |rules: &str| {
        let specs = flat(&convert(&format!(
            "server {{ proxy_cache c; {rules} location / {{ proxy_pass http://t; }} }}"
        )));
        Vec::from_iter(
            specs
                .split("[[app.route]]")
                .skip(1)
                .map(|route| (route.contains("match"), route.contains("cache"))),
        )
    };
    let (exception, rest) = ((true, false), (false, true));
    assert_eq!(
        cached("proxy_cache_bypass $cookie_s; proxy_no_cache $cookie_s $http_authorization;"),
        [exception, exception, rest]
    );
    assert_eq!(cached("proxy_cache_bypass $http_upgrade 0;"), [rest]);
    for rules in ["proxy_no_cache 1;", "proxy_buffering off;", "proxy_no_cache $upstream_http_x_a;"] {
        assert!(!cached(rules).contains(&rest), "{rules}");
    }
}

#[test]
fn differences_that_no_setting_avoids_are_listed() {
    let conversion = convert(
        "limit_req_zone $http_x_key zone=k:1m rate=1r/s; server { allow 10.0.0.1; deny all; gzip on; limit_req zone=k;
        location / { proxy_set_header Host $host; proxy_pass http://t; } }",
    );
    for text in ["TRACE", "without a 403", "without the header", "default `proxy_redirect`", "gzip_vary"] {
        assert!(conversion.notes.iter().any(|note| note.message.contains(text)), "{text}");
    }
}

#[test]
fn a_guard_on_a_value_that_routes_read_differently_fails_closed() {
    check_closed(&[
        ("if ($http_x_real_ip) { return 403; }", true),
        ("if ($http_forwarded) { return 403; }", true),
        ("if ($http_x_forwarded_host) { return 403; }", true),
        ("set $a $http_x_forwarded_for; if ($a ~ ^10) { return 403; }", true),
        ("if ($http_x_forwarded_proto = http) { set $a 1; } if ($a) { return 403; }", true),
        ("if ($http_x_forwarded_proto = http) { return 301 https://a; }", false),
        ("if ($request_uri ~* ^/.*passwd) { return 403; }", true),
        ("if ($request_uri != /a) { return 403; }", true),
        ("if ($request_uri ~* ^/admin) { return 403; }", false),
    ]);
}

#[test]
fn the_keys_of_a_map_that_guards_ignore_case() {
    check(
        "map $http_x_a $bad { evil 1; } server { if ($bad) { return 403; } }",
        &["(?i)^evil$", "status = 403"],
    );
}

#[test]
fn a_wildcard_listener_does_not_take_the_connections_of_another_address() {
    for listen in ["listen 127.0.0.2:80;", "listen 80; listen 127.0.0.2:80;"] {
        let conversion = convert(&format!(
            "http {{ server {{ return 204; }} server {{ {listen} server_name b; deny all; }} }}"
        ));
        let specs = flat(&conversion);
        assert!(specs.contains(r#"["http:127.0.0.2:80"]"#) && !specs.contains("204"), "{specs}");
        assert!(!conversion.is_complete());
    }
    check_server("listen 80; listen 127.0.0.2:80; return 204;", &[r#"["http:80"]"#]);
}

#[test]
fn the_name_of_a_parameter_ignores_case() {
    check_server(
        "if ($arg_author) { return 403; }",
        &["request.query.filter(", "status = 400", r#"'request.query.exists(k, k.matches("(?i)^author$")"#],
    );
}

#[test]
fn an_encoded_parameter_passes_a_guard_that_requires_it() {
    check_server(
        "if ($arg_t != a%2Bb) { return 403; } return 204;",
        &[r#"== "a%2Bb""#, "status = 204", "status = 403"],
    );
    check_server("if ($arg_t != a+b) { return 403; }", &[r#"["a+b", "a b"]"#]);
}

#[test]
fn http_host_has_the_port() {
    check_server("if ($http_host ~ :81$) { return 403; }", &[r#"headers = { host = { regex = ":81$" } }"#]);
}

#[test]
fn removed_request_headers_are_listed() {
    let conversion = convert(
        "server { location / { proxy_pass http://t;\nproxy_set_header X-Forwarded-User $http_x_forwarded_user; } }",
    );
    let has = |line, text| {
        conversion.notes.iter().any(|note| note.position.line == line && note.message.contains(text))
    };
    assert!(has(1, "`Proxy-Authorization` are removed") && has(2, "replaces or removes"));
}

#[test]
fn an_include_may_have_a_character_class() {
    let conversion =
        convert_with("server { include acl/[[:digit:]]*.conf; }", &[("acl/10.conf", "deny all;")]);
    assert!(flat(&conversion).contains("status = 403"));
    check_closed(&[("include acl/[[:punct:]]*;", true)]);
}

#[test]
fn the_default_server_does_not_get_the_requests_of_a_listener_that_is_left_out() {
    let specs = |servers: &str| {
        flat(&convert(&format!("http {{ ssl_certificate /c; ssl_certificate_key /k; {servers} }}")))
    };
    assert!(
        !specs("server { return 204; } server { listen intranet:80; } server { listen 81; }").contains("204")
    );
    let specs = specs(
        "server { listen 443 ssl; return 204; } server { listen 443 ssl; server_name b; ssl_verify_client optional_no_ca; }",
    );
    assert!(specs.contains(r#"match = { host = ["b"] } respond = { status = 503 }"#), "{specs}");
}

#[test]
fn settings_that_change_more_than_performance_are_listed() {
    for (body, text) in [
        ("proxy_cache c; location / { proxy_pass http://t; }", "X-Accel-Expires"),
        ("ssl_conf_command MinProtocol TLSv1.3;", "OpenSSL's options"),
        ("proxy_ssl_protocols TLSv1.3;", "TLS 1.2 or 1.3"),
        ("proxy_ignore_client_abort on;", "cancelled"),
        ("resolver 10.0.0.2;", "DNS servers"),
        (
            "listen 443 ssl; ssl_verify_client on; ssl_client_certificate /a; ssl_trusted_certificate /b;",
            "these CAs",
        ),
        ("listen 443 ssl default_server; ssl_reject_handshake on; } server {", "without SNI"),
    ] {
        let conversion = convert(&format!("server {{ {body} }}"));
        assert!(conversion.notes.iter().any(|note| note.message.contains(text)), "{body}");
    }
}

#[test]
fn a_header_is_set_unless_the_target_gets_it_anyway() {
    let client = r#"x-forwarded-for = "{client_ip}""#;
    for (rules, header, is_set) in [
        ("proxy_set_header X-A $http_x_a;", "x-a", false),
        ("proxy_set_header X-A $http_x_a; proxy_pass_request_headers off;", r#"x-a = "{header.x-a}""#, true),
        ("proxy_set_header X_A $http_x_a;", r#"x_a = "{header.x-a}""#, true),
        ("proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;", client, false),
        (
            "set_real_ip_from 10.0.0.1; proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;",
            client,
            true,
        ),
        ("set_real_ip_from 10.0.0.1; proxy_set_header X-Forwarded-For $http_x_forwarded_for;", client, true),
        ("set_real_ip_from 10.0.0.1;", client, true),
    ] {
        let specs = flat(&convert(&format!("server {{ {rules} location / {{ proxy_pass http://t; }} }}")));
        assert_eq!(specs.contains(header), is_set, "{rules}: {specs}");
    }
}

#[test]
fn a_backup_does_not_authorize_requests() {
    let conversion = convert(
        "upstream auth { server a:1; server b:1 backup; } server { auth_request /a;
        location / { proxy_pass http://t; } location = /a { internal; proxy_pass http://auth/a; } }",
    );
    assert!(
        flat(&conversion).contains(r#"targets = ["a:1"]"#) && !conversion.is_complete(),
        "{}",
        conversion.specs
    );
}

#[test]
fn no_server_name_is_dropped_silently() {
    let servers = |name: &str| {
        format!(
            "server {{ listen 80 default_server; return 204; }} server {{ server_name a {name}; deny all; }}"
        )
    };
    check(&servers("[::1]"), &[r#"hosts = ["a", "[::1]"]"#]);
    let machine = convert(&servers("$hostname"));
    assert!(flat(&machine).contains("status = 503") && !machine.is_complete(), "{}", machine.specs);
    assert!(
        convert(&servers("b,")).notes.iter().any(|note| note.message.contains("`b,` is not a host name"))
    );
}

#[test]
fn a_header_that_the_proxy_replaces_is_not_a_key() {
    let site = "limit_req_zone $http_x_real_ip zone=z:1m rate=1r/s; upstream u { hash $http_x_real_ip; server a:1; server b:1; }
        server { limit_req zone=z; location / { proxy_pass http://u; } }";
    assert!(!convert(site).is_complete());
    let trusting = convert(&format!("set_real_ip_from 10.0.0.1; {site}"));
    assert!(trusting.is_complete() && !trusting.specs.contains("header:"), "{}", trusting.specs);
}

#[test]
fn an_index_is_served_only_if_the_routes_guard_it_as_nginx_does() {
    let old = "location /old/ { rewrite ^/old/(.*)$ /admin/$1 break; }";
    for (locations, is_closed) in [
        (&*format!("{old} location /admin/ {{ LOGIN }}"), true),
        (&format!("{old} location /admin/staff/ {{ deny all; }}"), true),
        (&format!("{old} location ~ ^/admin/{}/ {{ LOGIN }}", "(a|b)".repeat(12)), true),
        (&format!("{old} location / {{ proxy_pass http://t; }}"), false),
        (&format!("index a.html; {old} location / {{ proxy_pass http://t; }}"), true),
        (&format!("{old} location /other/ {{ LOGIN }}"), false),
        (&format!("LOGIN {old} location /admin/ {{ limit_except GET {{ deny all; }} }}"), false),
        (r"location = / { rewrite ^ /admin/ last; } location ~ \.html$ { LOGIN }", true),
        (r"location = / { rewrite ^ /admin/index.html last; } location ~ \.html$ { LOGIN }", false),
        ("location / { try_files $uri $uri/ /admin/; } location = /admin/index.html { LOGIN }", true),
        ("location = / { } location / { LOGIN }", true),
        ("location = /admin/index.html { return 302 /login; }", true),
        ("location = /index.html { rewrite ^ /other.html last; }", true),
        (r"location / { allow 10.0.0.1; deny all; } location ~ \.html$ { LOGIN }", true),
        (r"location ~ \.html$ { LOGIN }", false),
        ("location = /admin/index.html { if ($cookie_s = '') { return 302 /login; } }", false),
        ("location = /index.html { if ($request_uri = /index.html) { return 301 /; } }", false),
    ] {
        let locations = locations.replace("LOGIN", "auth_basic a; auth_basic_user_file /users;");
        let conversion = convert(&format!("server {{ root /w; {locations} }}"));
        assert_eq!(!conversion.is_complete(), is_closed, "{locations}\n{:#?}", conversion.report());
    }
    check_server("root /w; location /a/ { rewrite ^/a/(.*)$ /b/$1 break; }", &[r#"files = { root = "/w" }"#]);
    let guarded = convert(&format!("server {{ root /w; {old} location /admin/ {{ deny all; }} }}"));
    assert!(guarded.specs.contains("index = []"), "{}", guarded.specs);
}

#[test]
fn a_guarded_page_is_not_sent_for_a_missing_file() {
    let conversion = convert(
        "server { root /w; error_page 404 /a.html; location = /a.html { deny 10.0.0.1; } location /b { } }",
    );
    assert!(flat(&conversion).ends_with(r#"files = { root = "/w" }"#), "{}", conversion.specs);
}

#[test]
fn separate_conversions_give_different_files_different_names() {
    let names = |directory: &str| {
        let conversion = convert(&format!(
            "server {{ listen 443 ssl; ssl_certificate {directory}/c; ssl_certificate_key {directory}/k;
            root /w; auth_basic a; auth_basic_user_file {directory}/.htpasswd; }}"
        ));
        Vec::from_iter(
            conversion.commands.iter().map(|it| it.to_string().split(' ').nth(3).unwrap().to_owned()),
        )
    };
    let (a, b) = (names("/a"), names("/b"));
    assert!(a.len() == 2 && a.iter().all(|name| !b.contains(name)), "{a:?} {b:?}");
    assert_eq!(a, names("/a"));
}

#[test]
fn the_request_headers_of_a_target_do_not_change_how_files_are_served() {
    for (header, is_on_route) in [
        ("Range ''", true),
        ("Accept-Encoding identity", true),
        ("Authorization $cookie_t", true),
        ("X-A 1", false),
    ] {
        let specs = flat(&convert(&format!(
            "server {{ location /s/ {{ root /w; }} location / {{ proxy_set_header {header}; proxy_pass http://t; }} }}"
        )));
        let (app, routes) = specs.split_once("[[app.route]]").unwrap();
        assert_eq!(
            [app, routes].map(|it| it.contains("request_headers")),
            [!is_on_route, is_on_route],
            "{specs}"
        );
    }
}

#[test]
fn an_auth_service_gets_the_port_that_its_location_sets() {
    check_server(
        "listen 81; location / { auth_request /a; proxy_pass http://t; }
        location = /a { internal; proxy_pass http://u; proxy_set_header X-Forwarded-Port $server_port; }",
        &["forward", "x-forwarded-port"],
    );
}

#[test]
fn a_test_of_a_cookie_has_a_note_on_repeated_ones() {
    let report = convert("server { root /w; if ($cookie_s != ok) { return 403; } }").report();
    assert!(report.iter().any(|line| line.contains("every cookie of that name")), "{report:#?}");
}

#[test]
fn the_announcement_of_http3_has_a_note() {
    let tls = "listen 443 ssl; listen 443 quic; ssl_certificate /a.pem; ssl_certificate_key /a.key;";
    let report = convert(&format!("server {{ {tls} return 204; }}")).report();
    assert!(report.iter().any(|line| line.contains("`Alt-Svc`")), "{report:#?}");
}

#[test]
fn an_authorization_from_a_variable_has_a_note_on_caching() {
    for (value, has_note) in [("$cookie_t", true), ("fixed", false)] {
        let location = format!("proxy_set_header Authorization {value}; proxy_pass http://t;");
        let report = convert(&format!("server {{ location / {{ {location} }} }}")).report();
        assert_eq!(report.iter().any(|line| line.contains("also gets `Vary`")), has_note, "{report:#?}");
    }
}
