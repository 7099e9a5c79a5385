//! Validates health check settings.

use super::{
    Findings,
    balance::is_token,
    route::{compile_pattern, path_error},
    upstream::validate_tls,
};
use crate::{
    AppSpec, Check, CheckKind, CheckStep, Override, PoolSettings, SendProxy,
    diagnostic::{CONTRADICTION, MISSING, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
    table::Table as _,
};

/// Maximum payload of a UDP health check or its expected response, in bytes. This size is not fragmented on any
/// network.
const MAX_TEXT_BYTES: usize = 1_200;
const MAX_STEPS: usize = 32;

pub(super) fn validate(spec: &AppSpec, pool: &PoolSettings<'_>, findings: &mut Findings) {
    let check = pool.check;
    let Check { kind, path, host, expect, service, close_sessions, send, body, headers, .. } = check;
    check.check_ranges("check", findings);
    if *kind != CheckKind::Grpc && !service.is_empty() {
        findings
            .add("check.service", CONTRADICTION, "`check.service` applies only to gRPC checks")
            .help("write `type = \"grpc\"` in the check");
    }
    if *kind == CheckKind::None && *close_sessions == Some(true) {
        let message = "health checks are disabled, so `close_sessions` has no effect";
        findings.add("check.close_sessions", CONTRADICTION, message);
    }
    let is_udp = *kind == CheckKind::Udp || *kind == CheckKind::Auto && spec.is_udp_pool(pool.name);
    if !send.is_empty() && !is_udp {
        findings
            .add("check.send", CONTRADICTION, "`check.send` applies only to UDP checks")
            .help("write `type = \"udp\"` in the check, or use `steps` for TCP");
    }
    if !body.is_empty() && !is_udp && *kind != CheckKind::Http {
        findings
            .add("check.body", CONTRADICTION, "`check.body` applies only to HTTP and UDP checks")
            .help("write `type = \"http\"` or `type = \"udp\"` in the check");
    }
    for (name, value) in headers {
        super::route::validate_header(&format!("check.headers.{name}"), name, value, findings);
    }
    for (name, text) in [("send", send), ("body", body)] {
        if text.len() > MAX_TEXT_BYTES {
            let message =
                format!("`check.{name}` is {} bytes long; the limit is {MAX_TEXT_BYTES}", text.len());
            findings.add(&format!("check.{name}"), TOO_LARGE, message);
        }
    }
    validate_login(check, findings);
    validate_steps(check, is_udp, findings);
    validate_connection(pool, is_udp, findings);
    match kind {
        CheckKind::Http => {
            validate_http("check", path, host.as_deref(), expect, findings);
            validate_method(check, findings);
        }
        CheckKind::Auto
        | CheckKind::Tcp
        | CheckKind::Udp
        | CheckKind::Grpc
        | CheckKind::None
        | CheckKind::Postgres
        | CheckKind::Mysql
        | CheckKind::Redis
        | CheckKind::Smtp => {
            for field in check.http_fields() {
                let message = format!("`check.{field}` applies only to HTTP checks");
                findings
                    .add(&format!("check.{field}"), CONTRADICTION, message)
                    .help("write `type = \"http\"` in the check");
            }
        }
    }
}

fn validate_method(Check { method, body, .. }: &Check, findings: &mut Findings) {
    if !is_token(method) || method == "CONNECT" {
        findings.add("check.method", WRONG_VALUE, format!("a check cannot use the method `{method}`"));
    } else if method == "HEAD" && !body.is_empty() {
        findings
            .add("check.body", CONTRADICTION, "a response to HEAD has no body")
            .help("remove `body` or `method`");
    }
}

fn validate_login(check: &Check, findings: &mut Findings) {
    use CheckKind::{Mysql, Postgres, Redis};
    let Check { kind, user, password, database, role, .. } = check;
    for (name, is_set, kinds) in [
        ("user", user.is_some(), &[Postgres, Mysql, Redis][..]),
        ("password", password.is_some(), &[Redis]),
        ("database", database.is_some(), &[Postgres]),
        ("role", role.is_some(), &[Redis]),
    ] {
        if is_set && !kinds.contains(kind) {
            let types = Vec::from_iter(kinds.iter().map(|kind| kind.name())).join(", ");
            let message = format!("`check.{name}` applies only to checks of type {types}");
            findings.add(&format!("check.{name}"), CONTRADICTION, message);
        }
    }
    for (name, text) in [("user", user), ("password", password), ("database", database)] {
        let Some(text) = text else { continue };
        if validate_length(&format!("check.{name}"), text, findings) && text.contains('\0') {
            findings.add(&format!("check.{name}"), WRONG_VALUE, format!("`{name}` contains a NUL byte"));
        }
    }
    password.iter().for_each(|password| validate_secret("check.password", password, findings));
    match (kind, user, password) {
        (Mysql, None, _) => findings
            .add("check", MISSING, "a MySQL check needs a `user`: the server blocks hosts that do not log in")
            .help("create one without a password or privileges, and write `check = { type = \"mysql\", user = \"flotilla\" }`"),
        (Redis, Some(_), None) => {
            findings.add("check.user", MISSING, "Redis accepts a user only with a password").help("add `password`")
        }
        _ => {}
    }
}

fn validate_steps(Check { kind, steps, .. }: &Check, is_udp: bool, findings: &mut Findings) {
    let is_tcp = matches!(kind, CheckKind::Auto | CheckKind::Tcp) && !is_udp;
    if !steps.is_empty() && !is_tcp {
        findings
            .add("check.steps", CONTRADICTION, "`check.steps` applies only to TCP checks")
            .help("write `type = \"tcp\"` in the check");
    }
    if steps.len() > MAX_STEPS {
        let message = format!("too many steps: {}; the limit is {MAX_STEPS}", steps.len());
        findings.add("check.steps", TOO_LARGE, message);
    }
    for (index, step) in steps.iter().enumerate().take(MAX_STEPS) {
        validate_step(&format!("check.steps[{index}]"), step, findings);
    }
}

fn validate_step(at: &str, step: &CheckStep, findings: &mut Findings) {
    let CheckStep { send, send_hex, expect, expect_regex, expect_hex } = step;
    let sends = [("send", send), ("send_hex", send_hex)];
    let expects = [("expect", expect), ("expect_regex", expect_regex), ("expect_hex", expect_hex)];
    let counts = [&sends[..], &expects].map(|keys| keys.iter().filter(|(_, value)| value.is_some()).count());
    if counts == [0, 0] {
        findings.add(at, MISSING, "the step is empty").help("add `send` or `expect`");
    } else if counts.iter().any(|count| *count > 1) {
        findings.add(at, CONTRADICTION, "a step sends once and expects once").help("add another step");
    }
    for (name, text) in sends.into_iter().chain(expects) {
        let path = format!("{at}.{name}");
        let Some(text) = text.as_ref().filter(|text| validate_length(&path, text, findings)) else {
            continue;
        };
        match name {
            "send" => validate_secret(&path, text, findings),
            "send_hex" | "expect_hex" if !is_hex(text) => findings
                .add(&path, WRONG_VALUE, format!("`{name}` must be pairs of hexadecimal digits"))
                .help("write it like \"00 ff\" or \"00ff\""),
            "expect_regex" => {
                if let Err(error) = compile_pattern(text) {
                    findings.add(&path, WRONG_VALUE, format!("invalid regular expression: {error}"));
                }
            }
            _ => {}
        }
    }
}

/// Returns whether it is valid.
fn validate_length(path: &str, text: &str, findings: &mut Findings) -> bool {
    let is_valid = (1..=MAX_TEXT_BYTES).contains(&text.len());
    if !is_valid {
        let message = format!("`{path}` must be 1 to {MAX_TEXT_BYTES} bytes long, not {}", text.len());
        findings.add(path, OUT_OF_RANGE, message);
    }
    is_valid
}

/// A reference within other text would be sent as it is written.
fn validate_secret(path: &str, text: &str, findings: &mut Findings) {
    if text.contains(crate::SECRET_PREFIX) && !crate::secret::is_reference(text) {
        findings
            .add(path, WRONG_VALUE, "`secret:NAME` must be the whole value")
            .help("send the text before and after a secret in steps of their own");
    }
}

fn is_hex(text: &str) -> bool {
    let is_pairs =
        |word: &str| word.len().is_multiple_of(2) && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    !text.trim_ascii().is_empty() && text.split_ascii_whitespace().all(is_pairs)
}

fn validate_connection(pool: &PoolSettings<'_>, is_udp: bool, findings: &mut Findings) {
    let Check { kind, tls, send_proxy, .. } = pool.check;
    if let Override::Set(tls) = tls {
        validate_tls("check.tls", tls, pool.targets, findings);
    }
    let sends_proxy = send_proxy.is_some_and(|version| version != SendProxy::Off);
    for (name, is_set) in [("tls", matches!(tls, Override::Set(_))), ("send_proxy", sends_proxy)] {
        if is_set && (is_udp || *kind == CheckKind::None) {
            let message = format!("`check.{name}` applies only to checks that open a connection");
            findings.add(&format!("check.{name}"), CONTRADICTION, message);
        }
    }
}

/// Validates the settings of an HTTP health check or probe; `at` is the path of its table in the spec.
pub(super) fn validate_http(
    at: &str,
    path: &str,
    host: Option<&str>,
    expect: &[(u16, u16)],
    findings: &mut Findings,
) {
    if let Some(reason) = path_error(path) {
        findings.add(&format!("{at}.path"), WRONG_VALUE, format!("`{path}` is not a path: {reason}"));
    }
    // The host is sent in a header, so it must not contain characters that could end the header.
    if host.is_some_and(|host| host.is_empty() || !host.bytes().all(|b| b.is_ascii_graphic())) {
        let message = format!("`{at}.host` must be a host name, without spaces");
        findings.add(&format!("{at}.host"), WRONG_VALUE, message);
    }
    if expect.is_empty() {
        let message = format!("`{at}.expect` is empty, so no response would ever pass");
        findings.add(&format!("{at}.expect"), MISSING, message).help("write `expect = [\"200-399\"]`");
    }
    validate_statuses(&format!("{at}.expect"), expect, findings);
}

pub(super) fn validate_statuses(at: &str, statuses: &[(u16, u16)], findings: &mut Findings) {
    for (index, (from, to)) in statuses.iter().enumerate() {
        let path = format!("{at}[{index}]");
        if !(100..=599).contains(from) || !(100..=599).contains(to) {
            let message = format!("status codes must be from 100 to 599, not {from} to {to}");
            findings.add(&path, OUT_OF_RANGE, message);
        } else if from > to {
            findings.add(&path, CONTRADICTION, format!("the range {from} to {to} is empty"));
        }
    }
}
