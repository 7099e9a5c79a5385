//! Classifies the lines that no other module converts. A keyword that is not listed may be a guard, and fails closed.

use super::{config::Section, context::Context, lexer::Line, preprocessor::variable_advice};
use crate::NoteKind::{self, Difference, FailsClosed, Tuning, Unsupported};

pub(super) const DEFAULT_CIPHERS: &str = "TLS 1.2 and 1.3 are served with Flotilla's cipher suites, which have no CBC or DHE; `tls.ciphers` narrows them";

/// Keywords of a proxy that other modules convert where they have an effect, and that decide who is served by what.
const ROUTING: &str = "balance, bind, default-server, default_backend, disabled, enabled, http-after-response, \
    http-check, http-request, http-response, mode http, mode tcp, monitor-uri, option external-check, option httpchk, \
    option ldap-check, option mysql-check, option pgsql-check, option redis-check, option smtpchk, option spop-check, \
    option ssl-hello-chk, option tcp-check, redirect, server, server-template, tcp-check, tcp-request connection, \
    tcp-request content, tcp-request session, use-server, use_backend";

pub(super) const TARGET_TLS: &str =
    "connections to targets use TLS 1.2 or 1.3, with Flotilla's cipher suites";

/// Other keywords that are converted where they have an effect.
const SETTINGS: &str = "compression, cookie, description, errorfile, errorfiles, log, maxconn, option allbackups, \
    option forwardfor, retry-on, stats, stick, timeout, unique-id-header";

/// An `acl` or a `stick-table` acts only through the rules that use it.
const TUNING: &str = "acl, backlog, bind-process, capture, clitcpka-cnt, clitcpka-idle, clitcpka-intvl, declare, \
    dynamic-cookie-key, error-log-format, external-check, filter cache, filter compression, filter trace, fullconn, \
    grace, guid, hash-balance-factor, hash-type, http-reuse, id, load-server-state-from-file, log-format, \
    log-format-sd, log-tag, max-keep-alive-queue, no log, no option, option abortonclose, option clitcpka, \
    option contstats, option dontlog-normal, option dontlognull, option http-ignore-probes, option http-keep-alive, \
    option http-no-delay, option http-pretend-keepalive, option http-server-close, option httplog, option httpslog, \
    option idle-close-on-response, option independent-streams, option log-health-checks, option log-separate-errors, \
    option logasap, option nolinger, option prefer-last-server, option redispatch, option socket-stats, \
    option splice-auto, option splice-request, option splice-response, option srvtcpka, option tcp-smart-accept, \
    option tcp-smart-connect, option tcpka, option tcplog, server-state-file-name, srvtcpka-cnt, \
    srvtcpka-idle, srvtcpka-intvl, stick-table, tcp-request inspect-delay, unique-id-format";

const PROXY_NOTES: [(&str, NoteKind, &str); 13] = [
    (
        "retries",
        Difference,
        "a failed connection is repeated at the other targets; with a single one, a client waits about a second for it, and not a second for each retry",
    ),
    ("option httpclose, option forceclose", Difference, "connections are kept alive"),
    (
        "option forwarded, option originalto",
        Unsupported,
        "this header is not sent; targets get `X-Forwarded-For`, `-Proto`, `-Host` and `-Port`",
    ),
    (
        "option http-buffer-request",
        Unsupported,
        "set `limits.buffer_requests`, with a `limits.max_body_size`",
    ),
    (
        "monitor fail",
        Unsupported,
        "the path responds with 200 whatever the health of the targets; balancers can check a node's `/readyz`",
    ),
    (
        "errorloc, errorloc302, errorloc303, http-error",
        Unsupported,
        "the built-in page is used; write an `error_page`",
    ),
    ("email-alert", Unsupported, "alert on the metrics instead"),
    ("rate-limit", Unsupported, "set `limits.rate`"),
    (
        "source, http-send-name-header, force-persist, ignore-persist, persist, filter bwlim-in, filter bwlim-out",
        Unsupported,
        "it is left out",
    ),
    (
        "use-fcgi-app, filter fcgi-app",
        FailsClosed,
        "FastCGI is not supported; let the application serve HTTP",
    ),
    ("filter", FailsClosed, "write a WebAssembly filter, or use `access.forward`"),
    ("option transparent, option http_proxy, transparent, dispatch", FailsClosed, "targets must be listed"),
    (
        "option accept-invalid-http-request, option accept-invalid-http-response, \
        option accept-unsafe-violations-in-http-request, option accept-unsafe-violations-in-http-response, \
        option disable-h2-upgrade, option h1-case-adjust-bogus-client, option h1-case-adjust-bogus-server, \
        option http-restrict-req-hdr-names preserve, option http-tunnel, option http-use-htx, \
        option http-use-proxy-header, option independant-streams, option persist",
        Unsupported,
        "the option is left out",
    ),
];

const GLOBAL_NOTES: [(&str, NoteKind, &str); 7] = [
    (
        "maxconn, maxconnrate, maxsessrate, maxsslconn, maxsslrate",
        Unsupported,
        "a node has its own limits, such as `limits.max_connections` in node.toml",
    ),
    ("hard-stop-after", Unsupported, "set `traffic.drain` in node.toml"),
    (
        "ssl-default-server-ciphers, ssl-default-server-ciphersuites, ssl-default-server-options",
        Difference,
        TARGET_TLS,
    ),
    (
        "ssl-default-bind-ciphers, ssl-default-bind-ciphersuites, ssl-default-bind-curves",
        Difference,
        DEFAULT_CIPHERS,
    ),
    ("lua-load, lua-load-per-thread", Unsupported, "Lua is not supported; the rules that use it are listed"),
    ("stats socket", Unsupported, "there is no runtime API; use `flotilla target` and `flotilla status`"),
    ("h1-case-adjust, h1-case-adjust-file", Unsupported, "the case of header names is not adjusted"),
];

/// Notes the lines of a proxy that are not converted, and returns the first that must close it.
pub(super) fn review<'a>(cx: &mut Context<'_>, proxy: &'a Section) -> Option<&'a Line> {
    let mut blocker = None;
    for line in &proxy.lines {
        let (kind, message) = match &line.unknown_variable {
            Some(name) if is_among(line, ROUTING) => (FailsClosed, variable_advice(name)),
            Some(name) if is_among(line, SETTINGS) && !line.is("stats") => {
                (Unsupported, variable_advice(name))
            }
            _ if [ROUTING, SETTINGS, TUNING].iter().any(|keywords| is_among(line, keywords)) => continue,
            _ => find(&PROXY_NOTES, line).unwrap_or((
                FailsClosed,
                "this keyword is unknown, and may guard or route requests".to_owned(),
            )),
        };
        if kind == FailsClosed {
            cx.fails_closed(line, &format!("its section rejects all clients: {message}"));
            blocker.get_or_insert(line.as_ref());
        } else {
            cx.note(kind, line, &message);
        }
    }
    blocker
}

/// Notes every line that has no note yet: the other sections, and the lines of proxies that have no effect.
pub(super) fn review_rest(cx: &mut Context<'_>) {
    for section in &cx.config.sections {
        let (kind, message) = match section.header.word(0) {
            "global" | "defaults" => (NoteKind::Converted, ""),
            "backend" | "listen" if section.all("server").is_empty() => (NoteKind::Converted, ""),
            "backend" | "listen" => (Difference, "no converted route leads here, so the section is left out"),
            "resolvers" => (
                Difference,
                "names are resolved with the name servers of each node, and again when their TTL ends",
            ),
            "peers" => (Unsupported, "nodes share no tables; see the fleet-wide limits in rate-limiting.md"),
            "log-forward" | "program" | "acme" | "mailers" => (Unsupported, "the section is left out"),
            _ => (Tuning, ""),
        };
        if !cx.has_note(&section.header) {
            cx.note(kind, &section.header, message);
        }
        for line in &section.lines {
            let (kind, message) = match find(&GLOBAL_NOTES, line).filter(|_| section.header.is("global")) {
                Some(note) => note,
                None if line.is("http-after-response") => (Unsupported, "the rule is left out".to_owned()),
                // It has no effect in HAProxy either, or its section has a note.
                None if is_among(line, ROUTING) => (NoteKind::Converted, String::new()),
                None => (Tuning, String::new()),
            };
            if !cx.has_note(line) {
                cx.note(kind, line, &message);
            }
        }
    }
}

fn find(notes: &[(&str, NoteKind, &str)], line: &Line) -> Option<(NoteKind, String)> {
    notes
        .iter()
        .find(|(keywords, ..)| is_among(line, keywords))
        .map(|(_, kind, message)| (*kind, (*message).to_owned()))
}

fn is_among(line: &Line, keywords: &str) -> bool {
    keywords.split(", ").any(|keyword| line.is(keyword))
}
