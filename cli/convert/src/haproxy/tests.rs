//! Tests of whole conversions. The tests of the `flotilla` binary compare converted apps with a real HAProxy.

use std::io;

use super::pattern::{Kind, Pattern, Subject, to_regex};
use crate::{Conversion, NoteKind, SourceError, SourceFile};

const FILES: &[(&str, &str)] = &[
    ("/hosts.map", "# tenants\na.example api\nb.example api\nc.example missing\n"),
    ("/blocked.lst", "192.0.2.0/24\n\n2001:db8::/48\n"),
    ("/503.http", "HTTP/1.0 503 Service Unavailable\r\nContent-Type: text/plain\r\n\r\nBack soon\n"),
    ("/mtls.list", "/a.pem [verify required ca-file /ca.pem] a.example\n"),
    ("/tab.list", "/a.pem [verify\trequired]\n"),
    ("/ca.list", "/a.pem[ca-file /own.pem] a.example\n"),
    ("/crl.list", "/a.pem [alpn h2 crl-file /own.pem] a.example\n"),
    ("/plain.list", "/a.pem [alpn h2] verify.example\n"),
    ("/alone.crt", "-----BEGIN CERTIFICATE-----\n"),
    ("/both.pem", "-----BEGIN CERTIFICATE-----\n-----BEGIN EC PRIVATE KEY-----\n"),
    ("/mixed.lst", "/a\nBad Bot\n"),
];

/// `;` separates lines.
fn try_convert(text: &str) -> Result<Conversion, SourceError> {
    let reader = |path: &str| match FILES.iter().find(|(name, _)| *name == path) {
        Some((_, content)) => Ok(vec![(path.to_owned(), content.as_bytes().to_vec())]),
        None => Err(io::ErrorKind::NotFound.into()),
    };
    super::convert(&SourceFile::decode("f", text.replace("; ", "\n").as_bytes())?, &reader)
}

fn frontend(mode: &str, lines: &str) -> Conversion {
    let backends = "backend app; server a 10.0.0.1:80; backend api; server b 10.0.0.2:80";
    try_convert(&format!(
        "defaults; mode {mode}; {backends}; frontend web; bind :::80; default_backend app; {lines}"
    ))
    .unwrap()
}

fn backend(lines: &str) -> Conversion {
    try_convert(&format!("listen db; bind :::5432; {lines}")).unwrap()
}

/// Asserts that the specs are valid, and have these texts in this order, apart from spacing and comments.
#[track_caller]
fn check(conversion: &Conversion, expected: &[&str]) {
    assert_eq!(conversion.errors, [""; 0], "{}", conversion.specs);
    let lines = conversion.specs.lines().filter(|line| !line.starts_with('#'));
    let specs = lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
    expected.iter().fold(specs.as_str(), |rest, text| {
        rest.split_once(text)
            .unwrap_or_else(|| panic!("`{text}` is missing or out of order:\n{}", conversion.specs))
            .1
    });
}

fn lines_with(conversion: &Conversion, kind: NoteKind) -> Vec<&str> {
    conversion.notes.iter().filter(|note| note.kind == kind).map(|note| note.directive.as_str()).collect()
}

#[test]
fn a_site_with_a_redirect_to_https_becomes_one_short_app() {
    let conversion = try_convert(
        "global; crt-base /etc/ssl; daemon; defaults; mode http; timeout connect 5s
         frontend shop; bind :80,:::80; bind :443,:::443 ssl crt shop.pem
           http-request set-header X-Forwarded-Proto https if { ssl_fc }
           http-request redirect scheme https code 301 unless { ssl_fc }
           default_backend web
         backend web; option httpchk GET /healthz; server a 10.0.0.1:80 check",
    )
    .unwrap();
    let expected = r#"# f:7: frontend shop
# f:13: backend web
[[app]]
name     = "shop"
listen   = ["http:80", "https:443"]
tls      = { certificate = "shop-2af1b1" }
targets  = ["10.0.0.1:80"]
check    = { type = "http", path = "/healthz", interval = "2s" }
timeouts = { connect = "5s" }

# f:11: http-request redirect scheme https code 301 unless { ssl_fc }
[[app.route]]
match    = { scheme = "http" }
redirect = { status = 301, scheme = "https" }
"#;
    assert_eq!(conversion.specs, expected);
    assert_eq!(
        conversion.commands[0].to_string(),
        "flotilla cert import shop-2af1b1 --cert /etc/ssl/shop.pem"
    );
    assert_eq!(lines_with(&conversion, NoteKind::Tuning), ["daemon"]);
    assert!(conversion.is_complete());
}

#[test]
fn a_proxy_inherits_the_latest_defaults_or_the_named_ones() {
    let conversion = try_convert(
        "defaults base; timeout connect 1s; timeout server 2s; defaults web from base; mode http
         defaults; timeout connect 3s; default-server check
         listen a from web; bind :::1; timeout server 4s; server a 10.0.0.1:80
         listen b; bind :::2; server a 10.0.0.1; listen c; bind :::3; server a 10.0.0.1:+2 no-check",
    );
    check(
        &conversion.unwrap(),
        &[
            r#"["http:1"]"#,
            r#"connect = "1s", response_header = "4s""#,
            r#"[2] targets = ["10.0.0.1:2"] check = { interval = "2s" } timeouts = { connect = "3s", tcp_idle = "0s" }"#,
            r#"[3] targets = ["10.0.0.1:5"] check = "none""#,
        ],
    );
}

#[test]
fn http_rules_become_routes_in_the_order_of_execution() {
    for (lines, expected) in [
        (
            "use_backend api if { path /a }; redirect location /x if { path /b }; http-request deny if { path /c }",
            &[
                r#"path = "/c" } respond = { status = 403 }"#,
                r#"location = "/x""#,
                r#"path = "/a" } pool = "api""#,
            ][..],
        ),
        (
            "http-request set-header X-A 1 if METH_POST; use_backend api if { hdr(host) -i a.example }",
            &[
                r#"methods = ["POST"], host = ["a.example"] } pool = "api" request_headers"#,
                r#"["POST"] } pool = "app" request_headers"#,
                r#"{ host = ["a.example"] } pool = "api" [["#,
            ],
        ),
        (
            "http-request allow if { path /a }; http-request deny",
            &[r#"{ path = "/a" }"#, "respond = { status = 403 }"],
        ),
        ("http-request deny if { src ::/0 }", &[r#"deny = ["::/0", "0.0.0.0/0"]"#]),
        ("http-request deny if { src ::ffff:10.0.0.0/104 }", &[r#""10.0.0.0/8"]"#]),
        ("use_backend api if { path_beg -f /mixed.lst -i /x }", &["^/a|(?i:^/x)"]),
        ("http-request deny if { url_param(a) b }", &[r#"query = { a = { regex = "^b$" } }"#]),
        ("acl a path /a; acl a path_beg /a/; use_backend api if a", &[r#"path_prefix = "/a""#]),
        ("use_backend api if { path_beg -i /a /b.c }", &[r"path_regex = '(?i)^(/a|/b\.c)'"]),
        (
            "use_backend api if { path /a } || !{ hdr_beg(host) api. }",
            &[r#"request.path == "/a" || !(request.host.startsWith("api."))"#],
        ),
        (
            "use_backend %[req.hdr(host),lower,map(/hosts.map)]",
            &[r#"host = ["a.example", "b.example"] } pool = "api""#],
        ),
        (
            "use_backend %[req.hdr(host),map(/hosts.map)]; backend missing; disabled; server c c:1",
            &[r#"host = ["c.example"] } respond = { status = 503 }"#],
        ),
        (
            "http-request set-var(txn.h) hdr(host); use_backend api if { var(txn.h) -m str -i a.example }",
            &[r#"host = ["a.example"]"#],
        ),
        (
            "http-request deny if { src -f /blocked.lst }",
            &[r#"access = { deny = ["192.0.2.0/24", "2001:db8::/48"] }"#],
        ),
        (
            "http-request deny if { path /a } !{ src 10.0.0.0/8 }",
            &[r#"{ path = "/a" } access = { allow = ["10.0.0.0/8"] }"#],
        ),
        (
            "http-request deny unless { src 10.0.0.0/8 }; http-request deny unless { src 192.0.2.1 }",
            &[r#"deny = ["0.0.0.0/0", "::/0"]"#],
        ),
        (
            "http-request del-header X-A; http-request add-header X-A %[src]",
            &[r#"set = { x-a = "{client_ip}" }"#],
        ),
        ("http-request set-header X-User %[ssl_c_s_dn(cn)]", &[r#"remove = ["x-user"]"#]),
        ("http-request set-header Host a.internal", &[r#"upstream = { host = "a.internal" }"#]),
        (r"http-request replace-path /a/(.*) /\1x", &[r#"regex = "^.*?/a/(.*)", replace = "/${1}x""#]),
        (
            "http-response set-header X-A 1 if { status 200:299 }",
            &[r#"set = { x-a = "1" }, status = ["200-299"]"#],
        ),
        ("http-request deny unless { req.hdr(host) -m found }", &[r#"!(request.host != "")"#]),
        ("http-request deny if { hdr(host),host_only -m reg ^a*$ }", &[r#"request.host != "" && "#]),
        (
            "http-request redirect location https://b.example/s?%[query]",
            &[r#"respond = { status = 302, headers = { location = "https://b.example/s?{query}" } }"#],
        ),
        ("http-request redirect location https://b.example%[url]", &[r#""https://b.example{uri}""#]),
        (
            "http-after-response set-header X-A 1; redirect prefix https://b.example",
            &[r#"location = "https://b.example{uri}", x-a = "1""#],
        ),
        (
            "bind :::443 ssl crt /both.pem; global; ssl-default-bind-options ssl-min-ver TLSv1.3
             ssl-default-bind-options no-tls-tickets",
            &[r#"min_version = "1.3""#],
        ),
        (
            "bind :::81 accept-proxy; http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]",
            &[r#"x-forwarded-proto = "http""#],
        ),
        ("use_backend own; backend own; http-reuse never; server a a:1", &["max_idle = 0"]),
        ("errorfile 503 /503.http", &[r#"status = [502, 503], type = "text/plain", body = "Back soon\n""#]),
        ("stats enable", &[r#""/haproxy""#, r#"name.matches("^stats")"#, "respond = { status = 404 }"]),
        (
            "stick-table type ip size 1k store http_req_rate(10s); http-request track-sc0 src
             http-request deny deny_status 429 if { sc_http_req_rate(0) gt 20 }",
            &[r#"rate = [{ per_second = 20, per = "10s" }]"#],
        ),
        (
            "http-request auth realm r if { path /a } !{ http_auth(staff) }; userlist staff; user ann insecure-password pw",
            &[r#"{ path = "/a" } access = { basic = { file = "secret:staff-"#, r#"", realm = "r" } }"#],
        ),
    ] {
        let conversion = frontend("http", lines);
        check(&conversion, expected);
        assert!(conversion.is_complete(), "{lines}: {:?}", conversion.report());
    }
}

#[test]
fn unsupported_http_guards_close_the_requests_that_they_may_apply_to() {
    let (some, all) =
        (r#"match = { path = "/a" } respond = { status = 503 }"#, "[[app.route]] respond = { status = 503 }");
    for (lines, expected) in [
        ("http-request deny if { path /a } !{ ssl_c_used }", some),
        ("http-request lua.auth if { path /a }", some),
        ("use_backend api if { path /a } { rand(9) lt 1 }", some),
        ("use_backend gone if { path /a }", some),
        ("http-request allow if { path /a } { var(txn.ok) -m bool }; http-request deny", some),
        ("http-request deny if { path /a } || { path_reg ^/(?!x) }", all),
        ("http-request deny unless { src -f /missing }", all),
        ("http-request deny unless undefined", all),
        ("http-request deny unless { var(txn.p) -m str /a }; http-request set-var(txn.p) path", all),
        ("http-request set-path /x%[path]; http-request deny if { path /x/a }", all),
        ("http-request redirect scheme https if { hdr(x-forwarded-proto) http }", all),
        ("http-request del-header X-A; http-request set-src hdr(x-a)", all),
        ("acl office src \"${OFFICE}\"; http-request deny unless office", all),
        (".if defined(PRIVATE); http-request deny; .endif", all),
        ("tcp-request connection reject if { src_get_gpc0 gt 0 }", all),
        ("http-response deny if { status 200 }", all),
        ("filter spoe config /waf.conf", all),
        ("block if TRUE", all),
        ("option http-restrict-req-hdr-names reject", all),
        ("http-request deny if { hdr(x_real_ip) -m found }", all),
        ("http-request deny if { hdr(client-cert-chain) -m found }", all),
        ("http-after-response set-status 404; http-request return", all),
    ] {
        let conversion = frontend("http", lines);
        check(&conversion, &[expected]);
        assert!(!conversion.is_complete(), "{lines}");
        assert!(expected == some || !conversion.specs.contains("targets"), "{}", conversion.specs);
    }
}

#[test]
fn independent_conditional_edits_cannot_exhaust_the_memory() {
    let rules: Vec<_> =
        (0..40).map(|n| format!("http-request set-header X-{n} 1 if {{ hdr(y-{n}) 1 }}")).collect();
    assert_eq!(lines_with(&frontend("http", &rules.join("; ")), NoteKind::FailsClosed), ["frontend web"]);
}

#[test]
fn clients_behind_the_proxy_protocol_cannot_choose_the_address_that_rules_see() {
    let conversion = frontend("http", "bind :::81 accept-proxy; http-request deny unless { src 10.0.0.0/8 }");
    check(&conversion, &[r#"proxy_protocol = "require""#, r#"client_ip_header = "proxy_protocol""#]);
    assert!(conversion.is_complete());
}

#[test]
fn tcp_rules_become_ip_lists_and_routes_by_server_name_or_close_the_app() {
    let closed = r#"deny = ["0.0.0.0/0", "::/0"]"#;
    for (lines, expected) in [
        (
            "tcp-request connection accept if { src 10.0.0.0/8 }; tcp-request connection reject",
            r#"allow = ["10.0.0.0/8"]"#,
        ),
        (
            "tcp-request content accept if { req.ssl_hello_type 1 }; use_backend api if { req.ssl_sni -m end .a.example }",
            r#"[app.pool.default] targets = ["10.0.0.1:80"] check = "none" [[app.route]] match = { host = ["*.a.example"] }"#,
        ),
        (
            "bind :::81; use_backend api if { dst_port 81 }",
            r#"name = "web-81" listen = [81] targets = ["10.0.0.2:80"]"#,
        ),
        ("use_backend api if { src 10.0.0.0/8 }", closed),
        ("tcp-request content reject unless { req.ssl_hello_type 1 }", closed),
    ] {
        let conversion = frontend("tcp", lines);
        check(&conversion, &[expected]);
        assert_eq!(conversion.is_complete(), expected != closed, "{lines}");
    }
}

#[test]
fn a_postgres_check_has_a_note_on_its_database() {
    let conversion = backend("option pgsql-check user haproxy; server a 10.0.0.1:1 check");
    check(&conversion, &[r#"user = "haproxy", database = "haproxy""#]);
    assert!(format!("{:?}", conversion.report()).contains("a database of that name"));
}

#[test]
fn a_backend_keeps_its_balancing_and_its_check() {
    let server = "server a 10.0.0.1:1 check";
    for (lines, expected) in [
        (
            format!("{server}; server b 10.0.0.2:1 check weight 3"),
            &["weight = 1", "weight = 3", "round_robin", "consecutive_failures = 0"][..],
        ),
        (
            format!("default-server observe layer7; {server}; server b 10.0.0.2:1 check"),
            &[r#"consecutive_failures = 10, status = ["500", "502-504", "506-599"]"#],
        ),
        (
            format!("{server}; server b b:1 check backup; server c c:1 check backup"),
            &[r#"balance = "failover""#],
        ),
        (
            format!("option allbackups; {server}; server b b:1 check backup; server c c:1 check backup"),
            &["round_robin"],
        ),
        (
            format!("balance first; {server}; server b b:1 check id 1"),
            &[r#"["b:1", "10.0.0.1:1"]"#, "failover"],
        ),
        (format!("option httpchk; {server}"), &[r#"path = "/", method = "OPTIONS""#]),
        (
            format!(r"option httpchk GET /h HTTP/1.1\r\nHost:\ a.example; {server}"),
            &[r#"path = "/h", host = "a.example""#],
        ),
        (format!("option httpchk; http-check expect ! rstatus ^5; {server}"), &[r#"expect = ["200-499"]"#]),
        (
            format!("option httpchk GET /; http-check expect string ok; {server}"),
            &[r#"body = "ok""#, r#"["200-599"]"#],
        ),
        (
            format!(r"option tcp-check; tcp-check send PING\r\n; tcp-check expect string +PONG; {server}"),
            &[r#"[{ send = "PING\r\n", expect = "+PONG" }]"#],
        ),
        (format!("{server} port 2 send-proxy-v2"), &[r#"port = 2, interval = "2s", send_proxy = "off""#]),
        (format!("{server} port 2 ssl verify none"), &[r#"port = 2, interval = "2s", tls = false"#]),
        (
            format!("{server} ssl ca-file /ca.pem verifyhost db"),
            &[r#"tls = { server_name = "db", ca = "secret:ca-7d51c0" }"#],
        ),
        (format!("{server} on-marked-down shutdown-sessions"), &["close_sessions = true"]),
        (format!("{server}; server b b:1 check backup"), &["close_sessions = false"]),
    ] {
        let conversion = backend(&lines);
        check(&conversion, expected);
        assert!(conversion.is_complete(), "{lines}");
    }
}

#[test]
fn a_server_or_a_port_is_left_out_if_what_protects_it_cannot_be_converted() {
    for lines in [
        "server a 10.0.0.1:1 check port 2; server b 10.0.0.9:1 check port 3",
        "server a 10.0.0.1:1; server b 10.0.0.9:1 ssl",
        "server b 10.0.0.9:1 ssl send-proxy",
        "option external-check; server b 10.0.0.9:1 check",
        "server b 10.0.0.9:1 agent-check agent-port 2",
        "server a 10.0.0.1:1; bind 10.0.0.9:1 ssl crt-list /mtls.list",
        "server a 10.0.0.1:1; bind 10.0.0.9:1 interface eth1",
        "server a 10.0.0.1:1; bind 10.0.0.9:1 ssl crt /both.pem verify required ca-file /a ca-verify-file /b",
    ] {
        let conversion = backend(lines);
        assert!(!conversion.specs.contains("10.0.0.9"), "{}", conversion.specs);
        assert_eq!(lines_with(&conversion, NoteKind::FailsClosed).len(), 1, "{lines}");
    }
}

#[test]
fn user_lists_with_similar_names_get_a_secret_each() {
    let conversion = frontend(
        "http",
        "http-request auth if { path /a } !{ http_auth(Staff) }; http-request auth if { path /b } !{ http_auth(staff) }
         userlist Staff; user ann password a; userlist staff; user bob password b",
    );
    assert!(conversion.is_complete(), "{:?}", conversion.report());
    let commands = Vec::from_iter(conversion.commands.iter().map(ToString::to_string));
    assert!(matches!(&commands[..], [one, other] if one != other), "{commands:?}");
}

#[test]
fn a_stats_listener_is_left_out_and_its_password_is_not_repeated() {
    let conversion = frontend(
        "http",
        "listen stats; bind :9000; stats auth ann:hunter2; userlist a; user ann password hunter2",
    );
    assert!(conversion.is_complete());
    assert_eq!(lines_with(&conversion, NoteKind::Unsupported), ["listen stats", "stats auth"]);
    assert!(!format!("{conversion:?}").contains("hunter2") && !conversion.specs.contains("9000"));
}

#[test]
fn conditional_blocks_follow_the_variables_of_the_configuration() {
    let conversion = try_convert(
        r#"global; setenv PORT 81; unsetenv OLD; listen a; server a 10.0.0.1:1
           .if defined(OLD) || !streq("$PORT",81); bind :::1; .elif defined(PORT) && (0 || 1); bind ":::$PORT"; .else; bind :::2; .endif"#,
    );
    check(&conversion.unwrap(), &["listen = [81]"]);
}

#[test]
fn a_file_that_haproxy_would_reject_is_rejected_with_its_line() {
    for (text, expected) in [
        ("server {; listen 80", "f:1: expected a section, such as `global` or `frontend`"),
        ("global; .if 1", "f:2: this `.if` has no `.endif`"),
        ("global; .else", "f:2: `.else` has no `.if`"),
        ("global; .if a(b)", "f:2: failed to evaluate the condition"),
        ("frontend a from b", "f:1: no earlier `defaults` section is named `b`"),
    ] {
        assert_eq!(try_convert(text).unwrap_err().to_string(), expected);
    }
}

#[test]
fn a_rule_that_reads_the_result_of_an_unsupported_edit_fails_closed() {
    let deny = "http-request deny if { hdr(x-a) 1 }";
    for (edit, reader) in [
        ("set-header X-A %[src,map_ip(/geo.map)]", deny),
        ("add-header X-A %[src,map_ip(/geo.map)]", deny),
        ("set-header X-A 1 if { ssl_c_used }", deny),
        ("add-header X-A 1 if { ssl_c_used }", deny),
        ("del-header X- -m beg if { ssl_c_used }", deny),
        ("add-header X-A 1 if { ssl_c_used }", "http-request set-header X-B %[hdr(x-a)]"),
        ("set-header Cookie %[var(txn.c)]", "use_backend api if { cook(a) 1 }"),
        ("set-header Upgrade a", "http-request deny if { hdr(upgrade) a }"),
        ("normalize-uri percent-decode-unreserved", "http-request deny if { urlp(a) b }"),
    ] {
        assert!(frontend("http", &format!("http-request {edit}")).is_complete(), "{edit}");
        let conversion = frontend("http", &format!("http-request {edit}; {reader}"));
        assert_eq!(lines_with(&conversion, NoteKind::FailsClosed), [reader], "{edit}");
        assert!(!conversion.specs.contains("targets"), "{}", conversion.specs);
    }
    let removed = format!("http-request set-header X-A %[ssl_c_s_dn]; http-request del-header X-A; {deny}");
    assert!(frontend("http", &removed).is_complete());
}

#[test]
fn a_target_does_not_get_the_header_of_a_client_in_place_of_an_unsupported_edit() {
    check(&frontend("http", "http-request add-header X-A %[ssl_c_s_dn]"), &[r#"remove = ["x-a"]"#]);
    let conversion = frontend("http", "http-request replace-header X-A .* guest");
    check(&conversion, &["targets", "x-a = { present = true } } } respond = { status = 503 }"]);
    assert!(!conversion.is_complete());
}

#[test]
fn a_host_keeps_its_ports_unless_all_ports_are_ignored() {
    for (acl, expected) in [
        ("hdr(host) a a:1", r#"host = ["a"]"#),
        ("hdr(host) a a:1 b:1", "^(a|a:1|b:1)$"),
        ("hdr_end(host) a a:1 :2", "(a|a:1|:2)$"),
        ("hdr_reg(host) a$ a$:1|b", "a$|a$:1|b"),
    ] {
        check(&frontend("http", &format!("http-request deny if {{ {acl} }}")), &[expected]);
    }
}

#[test]
fn nothing_is_cached_if_rules_keep_some_responses_out_of_the_cache() {
    let (lookup, store) = ("http-request cache-use k", "http-response cache-store k");
    check(&frontend("http", &format!("{lookup}; {store}")), &["cache"]);
    for lines in [
        format!("{lookup}; {store} if {{ var(txn.path) -m beg /static }}"),
        format!("{lookup} if {{ path /a }}; {store}"),
        format!("{lookup}; http-response cache-store other"),
        format!("http-request allow if {{ cook(id) -m found }}; {lookup}; {store}"),
        format!("{lookup}; http-response set-header Cache-Control private; {store}"),
    ] {
        let conversion = frontend("http", &lines);
        assert!(!conversion.specs.replace("cache-", "").contains("cache"), "{}", conversion.specs);
        assert!(lines_with(&conversion, NoteKind::Unsupported)[0].starts_with(lookup), "{lines}");
    }
}

#[test]
fn a_port_stays_closed_if_its_certificate_list_has_options_for_clients() {
    for (list, is_open) in [("tab", false), ("ca", false), ("crl", false), ("plain", true)] {
        let conversion = frontend(
            "http",
            &format!("bind :::443 ssl crt-list /{list}.list verify required ca-file /ca.pem"),
        );
        assert_eq!(
            (conversion.specs.contains("https:443"), conversion.is_complete()),
            (is_open, is_open),
            "{list}"
        );
    }
}

#[test]
fn use_server_reaches_its_server_or_fails_closed() {
    let convert = |server: &str| {
        backend(&format!("mode http; use-server d1 if {{ path /d }}; server c 10.0.0.1:1; {server}"))
    };
    let preferred = r#"["10.0.0.2:1", { address = "10.0.0.1:1", backup = true }]"#;
    check(&convert("server d1 10.0.0.2:1 weight 0"), &[preferred, "weight = 0"]);
    check(&convert("server e 10.0.0.2:1; server d1 10.0.0.2:1"), &[preferred]);
    assert!(convert("server d1 10.0.0.2:1 disabled").is_complete());
    for server in ["server d1 10.0.0.2:1 ssl", "server-template d 2 d.example:1"] {
        check(&convert(server), &[r#"{ path = "/d" } respond = { status = 503 }"#]);
    }
}

#[test]
fn stick_rules_keep_clients_on_the_same_servers_or_fail_closed() {
    let convert = |rules: &str, second: &str| {
        backend(&format!("default-server check; {rules}; server a a:1; server b b:1 {second}"))
    };
    let (stays, returns) = (r#"{ policy = "failover", failback = false }"#, r#"balance = "failover""#);
    for (rules, second, expected) in [
        ("stick on int(1)", "", stays),
        ("stick on int(1)", "backup", stays),
        ("stick match dst; stick store-request dst", "", stays),
        ("stick on dst", "backup non-stick", returns),
        ("stick on dst; default-server non-stick", "backup stick", stays),
        ("stick on src", "", "maglev"),
        ("stick on src", "backup", stays),
        ("stick on src", "backup non-stick", returns),
        ("stick on src; balance first", "", stays),
        ("stick on src; mode http; use-server a if { path /a }", "backup", returns),
        ("stick on rdp_cookie(a)", "disabled", r#"["a:1"]"#),
    ] {
        let conversion = convert(rules, second);
        check(&conversion, &[expected]);
        assert!(conversion.is_complete(), "{rules}");
    }
    let conditional = "stick on src unless LOCALHOST";
    for (rule, second) in [(conditional, ""), ("stick on rdp_cookie(a)", ""), ("stick on dst", "non-stick")] {
        assert_eq!(lines_with(&convert(rule, second), NoteKind::FailsClosed), [rule]);
    }
    let conversion = convert(&format!("mode http; {conditional}"), "");
    assert_eq!(lines_with(&conversion, NoteKind::Unsupported), [conditional]);
}

#[test]
fn a_key_in_a_file_of_its_own_is_imported_with_the_certificate() {
    for (lines, expected) in [
        ("/both.pem", "both-08aa05 --cert /both.pem"),
        ("/alone.crt", "alone-87e438 --cert /alone.crt --key /alone.crt.key"),
        ("/alone.crt; global; ssl-load-extra-del-ext", "alone-87e438 --cert /alone.crt --key /alone.key"),
    ] {
        let conversion = frontend("http", &format!("bind :::443 ssl crt {lines}"));
        assert_eq!(conversion.commands[0].to_string(), format!("flotilla cert import {expected}"));
    }
    let conversion = backend("server a a:1 ssl verify none crt /alone.crt");
    assert!(conversion.notes.iter().any(|note| note.message.contains("append /alone.crt.key")));
}

#[test]
fn only_the_ip_lists_of_tcp_rules_move_to_the_app_where_they_reset_connections() {
    let list = r#"access = { allow = ["10.0.0.0/8"] }"#;
    check(&frontend("http", "http-request deny unless { src 10.0.0.0/8 }"), &["[[app.route]]", list]);
    let conversion = frontend("http", "tcp-request connection reject unless { src 10.0.0.0/8 }");
    check(&conversion, &[list]);
    assert!(!conversion.specs.contains("[[app.route]]"), "{}", conversion.specs);
}

#[test]
fn a_client_cannot_hide_a_header_from_a_guard_by_naming_it_in_connection() {
    let conversion =
        frontend("http", "http-request deny if { hdr(x-a) -m found } || { cook(a) 1 } || { hdr(upgrade) a }");
    check(&conversion, &["connection = { regex", "(cookie|x-a)", "status = 403", r#""x-a" in"#]);
    for lines in ["use_backend api if { hdr(x-a) 1 }", "http-request deny if { hdr(host) a:1 }"] {
        assert!(!frontend("http", lines).specs.contains("connection"), "{lines}");
    }
}

#[test]
fn patterns_match_what_they_match_in_haproxy() {
    let cookie = |pattern, header| {
        let regex = to_regex(&Subject::Cookie("role".to_owned()), &[pattern]);
        regex::Regex::new(&regex).unwrap().is_match(header)
    };
    for header in ["a=1, role=guest", "role = guest", "role=guest, a=1", "a=1;role=guest"] {
        assert!(cookie(Pattern::new(Kind::Exact, "guest"), header), "{header}");
    }
    assert!(!cookie(Pattern::new(Kind::Found, ""), "role="));
    check(&frontend("http", "http-request deny if { path_beg -f /mixed.lst }"), &[r#"path_regex = "^/a""#]);
}

#[test]
fn a_regex_that_pcre_reads_differently_fails_closed() {
    for regex in ["[a&&b]", "[a~~b]", "[a[b]]", r"a\<b"] {
        assert!(
            !frontend("http", &format!("http-request deny if {{ path_reg '{regex}' }}")).is_complete(),
            "{regex}"
        );
    }
    assert!(frontend("http", "http-request deny if { path_reg [[:digit:]&-] }").is_complete());
}

#[test]
fn differences_that_remain_are_listed_with_their_line() {
    for (line, message) in [
        ("http-request set-header X-A %[hdr(x-b)]", "the whole header"),
        ("http-request deny if { method GET }", "`HEAD`"),
        ("http-request deny if { urlp(a) b }", "decoded"),
        ("monitor-uri /up", "a query"),
        ("maxconn 2", "lets them wait"),
        ("http-response set-header X-A %[hdr(x-b)]", "not supported"),
        ("http-request redirect location /a?b=%[path]", "percent-encoded"),
        ("redirect prefix / drop-query append-slash", "ends with one"),
        ("option forwardfor except 10.0.0.1", "`except`"),
    ] {
        let notes = frontend("http", line).notes;
        assert!(notes.iter().any(|note| note.directive == line && note.message.contains(message)), "{line}");
    }
}

#[test]
fn a_fixed_response_keeps_every_value_of_a_header() {
    check(&frontend("http", "http-request return hdr X a hdr X b"), &[r#"x = "a, b""#]);
    assert!(!frontend("http", "http-request return hdr Set-Cookie a=1 hdr Set-Cookie b=2").is_complete());
}

#[test]
fn connection_rules_test_the_sender_of_a_proxy_header_and_later_rules_its_content() {
    for mode in ["tcp", "http"] {
        let convert = |lines: &str| {
            try_convert(&format!("listen db; mode {mode}; bind :::81 accept-proxy; server a a:1; {lines}"))
                .unwrap()
        };
        let conversion = convert(
            "tcp-request connection reject unless { src 10.0.0.5 }; tcp-request content reject if { src 192.0.2.1 }",
        );
        check(&conversion, &[r#"trusted_proxies = ["10.0.0.5"]"#, r#"access = { deny = ["192.0.2.1"] }"#]);
        assert!(conversion.is_complete());
        for line in [
            "tcp-request connection reject if { src 10.0.0.5 }",
            "tcp-request content reject if { dst_port 80 }",
            "server b b",
        ] {
            assert_eq!(lines_with(&convert(line), NoteKind::FailsClosed), [line], "{mode}");
        }
    }
}

#[test]
fn a_backup_gets_traffic_only_after_a_failed_check_or_a_note_says_otherwise() {
    let backup = "server z 10.0.0.9:1 backup";
    check(&backend(&format!("default-server check; server a a:1; {backup}")), &[r#"balance = "failover""#]);
    check(&backend(&format!("server a a:1; {backup}")), &[r#"targets = ["a:1"]"#]);
    for primaries in ["server a a:1; server b b:1", "server-template a 2 a:1"] {
        let conversion = backend(&format!("default-server check; {primaries}; {backup}"));
        check(&conversion, &["backup = true", "round_robin"]);
        assert_eq!(lines_with(&conversion, NoteKind::Difference)[0], "listen db");
    }
    let conversion = backend(&format!("server a a:1 track other/a; {backup}"));
    assert!(!conversion.is_complete() && !conversion.specs.contains("10.0.0.9"), "{}", conversion.specs);
    check(&backend(&format!("server a a:1 disabled; {backup}")), &[r#"targets = ["10.0.0.9:1"]"#]);
}

#[test]
fn differences_of_a_backend_are_listed_with_their_line() {
    for (line, message) in [
        ("server b b:1 maxconn 2", "each pool"),
        ("server b b:1 ssl sni req.hdr(host) verifyhost c", "SNI"),
        ("server b b:1 ssl verify none", "SNI"),
        ("option httpchk; server b b:1 check", "`check.host`"),
        ("option smtpchk; server b b:1 check", "`HELO`"),
        ("server b b:1 check on-marked-down shutdown-sessions; mode http", "`on-marked-down`"),
    ] {
        let notes = backend(line).notes;
        let is_listed =
            |note: &crate::Note| line.starts_with(&note.directive) && note.message.contains(message);
        assert!(notes.iter().any(is_listed), "{line}");
    }
}

#[test]
fn the_headers_of_a_proxy_in_front_count_unless_clients_could_then_choose_their_address() {
    let redirect = "http-request redirect scheme https unless { hdr(X-Forwarded-Proto) https }";
    let set_src = "http-request set-src req.hdr(CF-Connecting-IP) if { src 192.0.2.0/24 }";
    let deny = "http-request deny if { src 10.0.0.1 }";
    let scheme =
        r#"{ scheme = "http" } respond = { status = 302, headers = { location = "https://{host}{uri}" }"#;
    let trusted = r#"trusted_proxies = ["192.0.2.0/24"], client_ip_header = "cf-connecting-ip""#;
    for (lines, expected) in [
        (redirect.to_owned(), [r#""10.0.0.0/8""#, scheme]),
        (format!("{set_src}; {redirect}; {deny}"), [trusted, scheme]),
        (format!("{set_src}; http-request redirect location /s?%[query]"), [trusted, r#""/s?{query}""#]),
        (
            format!("{set_src}; http-request set-header X-Forwarded-Proto http"),
            [trusted, "x-forwarded-proto"],
        ),
    ] {
        let conversion = frontend("http", &lines);
        check(&conversion, &expected);
        assert!(conversion.is_complete(), "{lines}");
    }
    for lines in [
        format!("{redirect}; {deny}"),
        format!("{redirect}; bind :::443 ssl crt /both.pem"),
        format!("{deny}; {set_src}"),
        format!("{set_src}; tcp-request connection reject if {{ src 10.0.0.1 }}"),
        format!("{set_src}; bind :::81 accept-proxy"),
        set_src.replace(" if ", " unless "),
    ] {
        assert!(!frontend("http", &lines).is_complete(), "{lines}");
    }
}

#[test]
fn a_port_on_several_addresses_keeps_the_first_specific_one() {
    for (lines, left_out) in [
        ("bind 10.0.0.1:80; bind 10.0.0.2:80", &["bind :::80", "bind 10.0.0.2:80"][..]),
        ("frontend own; bind 10.0.0.1:80; default_backend api", &["bind :::80"]),
    ] {
        let conversion = frontend("http", lines);
        check(&conversion, &[r#"listen = ["http:10.0.0.1:80"]"#]);
        assert_eq!(conversion.specs.matches("[[app]]").count(), 1);
        assert_eq!(lines_with(&conversion, NoteKind::FailsClosed), left_out);
    }
}

#[test]
fn settings_that_change_checks_retries_or_caching_have_a_note() {
    for (lines, expected) in [
        ("option httpchk; timeout check 15s; server a 10.0.0.1:80 check", "waits this long to connect"),
        ("default-server fastinter 1s; server a 10.0.0.1:80 check", "the pace of `inter`"),
        ("server a 10.0.0.1:80 check downinter 1s", "the pace of `inter`"),
        ("server a 10.0.0.1:80 check", "min_healthy_targets = 0"),
        ("server a 10.0.0.1:80 ssl verify none ssl-min-ver TLSv1.3", "TLS 1.2 or 1.3"),
        ("server a 10.0.0.1:80 check rise 6", "no time to warm up"),
        ("retries 3; server a 10.0.0.1:80", "for each retry"),
        ("server a 10.0.0.1:80; server b 10.0.0.2:80", "as with `option redispatch`"),
        (
            "mode http; cookie S insert; server a 10.0.0.1:80 check cookie a; server b 10.0.0.2:80 check cookie b backup",
            "began on a backup",
        ),
        ("mode http; cookie S insert nocache; server a 10.0.0.1:80 cookie a", "a cache in front"),
    ] {
        let report = backend(lines).report();
        assert!(report.iter().any(|line| line.contains(expected)), "{lines}: {report:#?}");
    }
}

#[test]
fn what_flotilla_adds_to_a_header_or_drops_from_it_has_a_note() {
    for (conversion, expected) in [
        (backend("server a 10.0.0.1:80 send-proxy-v2"), "always has a unique id"),
        (frontend("http", "http-request redirect scheme https"), "a final dot"),
        (frontend("http", "bind :443 ssl crt /a.pem; bind quic4@:443 ssl crt /a.pem"), "a second one"),
    ] {
        let report = conversion.report();
        assert!(report.iter().any(|line| line.contains(expected)), "{expected}: {report:#?}");
    }
}
