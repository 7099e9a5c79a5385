//! Validates health check settings.

use super::{Findings, route::path_error};
use crate::{
    AppSpec, Check, CheckKind, PoolSettings,
    diagnostic::{CONTRADICTION, MISSING, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
    table::Table as _,
};

/// Maximum payload of a UDP health check or its expected response, in bytes. This size is not fragmented on any
/// network.
const MAX_TEXT_BYTES: usize = 1_200;

pub(super) fn validate(spec: &AppSpec, pool: &PoolSettings<'_>, findings: &mut Findings) {
    let check = pool.check;
    let Check { kind, path, host, expect, service, close_sessions, send, body, headers, .. } = check;
    check.check_ranges("check", findings);
    if *kind != CheckKind::Grpc && !service.is_empty() {
        findings
            .add("check.service", CONTRADICTION, "`check.service` applies only to gRPC checks")
            .help("write `type = \"grpc\"` in the check");
    }
    if *kind == CheckKind::None && *close_sessions {
        let message = "health checks are disabled, so `close_sessions` has no effect";
        findings.add("check.close_sessions", CONTRADICTION, message);
    }
    let is_udp = *kind == CheckKind::Udp || *kind == CheckKind::Auto && spec.is_udp_pool(pool.name);
    if !send.is_empty() && !is_udp {
        findings
            .add("check.send", CONTRADICTION, "`check.send` applies only to UDP checks")
            .help("write `type = \"udp\"` in the check");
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
    match kind {
        CheckKind::Http => validate_http("check", path, host.as_deref(), expect, findings),
        CheckKind::Auto | CheckKind::Tcp | CheckKind::Udp | CheckKind::Grpc | CheckKind::None => {
            for field in check.http_fields() {
                let message = format!("`check.{field}` applies only to HTTP checks");
                findings
                    .add(&format!("check.{field}"), CONTRADICTION, message)
                    .help("write `type = \"http\"` in the check");
            }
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
    for (index, (from, to)) in expect.iter().enumerate() {
        let path = format!("{at}.expect[{index}]");
        if !(100..=599).contains(from) || !(100..=599).contains(to) {
            let message = format!("status codes must be from 100 to 599, not {from} to {to}");
            findings.add(&path, OUT_OF_RANGE, message);
        } else if from > to {
            findings.add(&path, CONTRADICTION, format!("the range {from} to {to} is empty"));
        }
    }
}
