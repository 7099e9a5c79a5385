//! Validates target addresses: `host:port` with an IP address or a DNS name, an SRV name, a Unix socket, or a discovery
//! source.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::{Findings, balance};
use crate::{
    ConsulService, KubernetesService, diagnostic::WRONG_VALUE, discovery::split_registry_target, normalize,
};

/// Maximum length of a Unix socket path, in bytes (unix(7): 108 including the trailing NUL). Systems other than Linux
/// allow only 104; nodes on those systems report a longer path themselves.
const MAX_PATH_BYTES: usize = 107;

pub(super) fn validate(path: &str, address: &str, findings: &mut Findings) {
    let (checked, help) = if let Some(custom) =
        address.strip_prefix("custom:").filter(|rest| rest.contains(':'))
    {
        (check_custom_source(custom), "write \"custom:NAME:QUERY\"")
    } else if let Some(labels) = address.strip_prefix("docker:").filter(|rest| rest.parse::<u16>().is_err()) {
        (check_container_labels(labels), "write \"docker:app=web\", or \"docker:app=web:3000\" with the port")
    } else if let Some(("k8s", query)) = split_registry_target(address) {
        (
            KubernetesService::parse(query).map(drop),
            "write \"k8s:NAMESPACE/SERVICE:PORT\", such as \"k8s:shop/web:http\"",
        )
    } else if let Some(("consul", query)) = split_registry_target(address) {
        (
            ConsulService::parse(query).map(drop),
            "write \"consul:web\", or \"consul:web?tag=v2&dc=fra&health=passing\"",
        )
    } else if let Some(service) = address.strip_prefix("srv:") {
        (check_srv_name(service), "write \"srv:_http._tcp.example.com\"")
    } else if let Some(file) = address.strip_prefix("unix:") {
        (check_unix_socket(file), "write \"unix:/run/app.sock\"")
    } else {
        (check_host_port(address), "write \"host:port\", \"10.0.0.11:3000\" or \"[2001:db8::1]:3000\"")
    };
    let checked = checked.and(if address.starts_with("unix:") && address.ends_with(":*") {
        Err("a Unix socket has no port")
    } else {
        Ok(())
    });
    let Err(reason) = checked else { return };
    if address.strip_suffix(":*").is_some_and(is_host) {
        findings
            .add(path, WRONG_VALUE, format!("`{address}` cannot have the port `*` here"))
            .help("`*` works in the `targets` of an app that has fixed TCP or UDP ports only, no routes, and no pools named `port-N`");
        return;
    }
    let url_hint = url_hint(address).filter(|_| split_registry_target(address).is_none());
    let help = url_hint.unwrap_or_else(|| help.to_owned());
    findings.add(path, WRONG_VALUE, format!("`{address}` is not a target: {reason}")).help(&help);
}

/// If a target address is written as a URL, returns a hint that shows the equivalent target in the spec's syntax.
fn url_hint(address: &str) -> Option<String> {
    let (scheme, rest) = address.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let is_secure = matches!(scheme, "https" | "wss" | "grpcs");
    let port = match check_host_port(host) {
        Ok(()) => "",
        Err(_) if is_secure => ":443",
        Err(_) => ":80",
    };
    let tls = if is_secure { ", and add `[app.upstream.tls]` with its `ca`" } else { "" };
    Some(format!("write \"{host}{port}\"{tls}"))
}

/// Validates the `NAME:QUERY` part of a target address that starts with `custom:`. The query is interpreted only by the
/// named service discovery source.
fn check_custom_source(custom: &str) -> Result<(), &'static str> {
    let name = custom.split(':').next().unwrap_or_default();
    if !balance::is_identifier(name) {
        return Err("the source name must consist of letters, digits, `_` and `-`");
    }
    if custom.contains(char::is_control) { Err("it contains a control character") } else { Ok(()) }
}

/// Checks a comma-separated list of container labels, each `key` or `key=value`.
fn check_container_labels(labels: &str) -> Result<(), &'static str> {
    let is_port = |text: &str| text.parse::<u16>().is_ok();
    let labels =
        labels.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(labels, |(labels, _)| labels);
    let is_label = |label: &str| {
        let label = label.trim();
        !label.is_empty() && !label.starts_with('=') && !label.contains(char::is_control)
    };
    if labels.split(',').all(is_label) { Ok(()) } else { Err("a container label is missing or invalid") }
}

/// Checks an SRV name, `_service._proto.name` (RFC 2782).
fn check_srv_name(service: &str) -> Result<(), &'static str> {
    let mut labels = service.splitn(3, '.');
    let (Some(name), Some(proto), Some(domain)) = (labels.next(), labels.next(), labels.next()) else {
        return Err("expected `_service._proto.name`");
    };
    if ![name, proto].iter().all(|label| label.starts_with('_') && label.len() > 1) {
        return Err("service and protocol must begin with `_`");
    }
    if is_host_name(service) && is_host_name(domain) { Ok(()) } else { Err("it is not a DNS name") }
}

/// Validates the path of an upstream target that is a Unix socket. The socket must exist on every node that runs the
/// app.
fn check_unix_socket(path: &str) -> Result<(), &'static str> {
    if !path.starts_with('/') {
        return Err("the Unix socket path must be absolute");
    }
    if path.contains('\0') || path.ends_with('/') {
        return Err("the Unix socket path is not a valid file path");
    }
    if path.len() > MAX_PATH_BYTES {
        return Err("the Unix socket path is longer than the system limit of 107 bytes");
    }
    Ok(())
}

fn check_host_port(address: &str) -> Result<(), &'static str> {
    if address.contains("//") {
        return Err("it is a URL");
    }
    let (host, port) = address.rsplit_once(':').ok_or("it has no port")?;
    match port.parse::<u16>() {
        Ok(1..) if port.starts_with(|c: char| c.is_ascii_digit()) => {}
        _ => return Err("its port is not a number from 1 to 65535"),
    }
    match host.strip_circumfix('[', ']') {
        Some(inner) if inner.parse::<Ipv6Addr>().is_ok() => Ok(()),
        Some(_) => Err("the part in brackets is not an IPv6 address"),
        None if host.contains(':') => Err("an IPv6 address must be in brackets"),
        None if host.is_empty() => Err("it has no host"),
        None if looks_like_ipv4(host) && host.parse::<Ipv4Addr>().is_err() => {
            Err("its host is not a valid IPv4 address")
        }
        None if is_host_name(host) => Ok(()),
        None => Err("its host is not a DNS name"),
    }
}

/// Returns a hint on how to correct an invalid host name in an app spec.
pub(super) fn host_hint(host: &str) -> String {
    let bare = host.split_once("://").map_or(host, |(_, rest)| rest);
    let bare = bare.split('/').next().unwrap_or_default();
    let bare = bare.rsplit_once(':').map_or(bare, |(name, _)| name);
    let [name, stripped] = [host, bare].map(|text| {
        normalize::ipv6_host(text).unwrap_or_else(|| normalize::to_ascii_host(text).into_owned())
    });
    if host == "*" {
        "leave it out to match all hosts".to_owned()
    } else if is_host_pattern(&name) {
        format!("write \"{name}\", the form that clients send")
    } else if is_host_pattern(&stripped) {
        format!("write \"{stripped}\", without scheme, port and path")
    } else {
        "write \"shop.example\", or \"*.shop.example\" for all its subdomains".to_owned()
    }
}

/// Whether the last label of a host name has only digits, which suggests an IPv4 address: no top-level domain is
/// numeric (RFC 3696 §2).
fn looks_like_ipv4(host: &str) -> bool {
    host.rsplit('.').next().is_some_and(|last| !last.is_empty() && last.bytes().all(|b| b.is_ascii_digit()))
}

/// Whether the text is a valid host, or a wildcard: `*.` followed by a host name.
pub(super) fn is_host_pattern(pattern: &str) -> bool {
    pattern.strip_prefix("*.").map_or_else(|| is_host(pattern), is_host_name)
}

/// Whether the text is a host name, an IPv4 address, or an IPv6 address in its canonical form.
pub(crate) fn is_host(host: &str) -> bool {
    is_host_name(host) || normalize::ipv6_host(host).is_some_and(|canonical| canonical == host)
}

/// Whether a host name is valid (RFC 1123 §2.1). `_` is allowed, as container platforms use it, and so is a trailing
/// dot for "fully qualified".
pub(super) fn is_host_name(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// Whether the text is a host with an optional port, as in a `Host` header (RFC 9110 §7.2).
pub(super) fn is_authority(text: &str) -> bool {
    let with_port = text.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    match with_port {
        Some((host, port)) => port.parse::<u16>().is_ok() && is_host(host),
        None => is_host(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_srv_name_needs_a_service_a_protocol_and_a_domain() {
        for (service, expected) in [
            ("_http._tcp.example.com", Ok(())),
            ("_http._tcp.d", Ok(())),
            ("_http._tcp", Err("expected `_service._proto.name`")),
            ("http.tcp.example.com", Err("service and protocol must begin with `_`")),
            ("_._tcp.example.com", Err("service and protocol must begin with `_`")),
            ("_http._tcp.exa mple", Err("it is not a DNS name")),
            ("_http._tcp.", Err("it is not a DNS name")),
        ] {
            assert_eq!(check_srv_name(service), expected, "{service}");
        }
    }

    #[test]
    fn invalid_hosts_and_targets_get_a_hint_with_the_correct_form() {
        for (host, expected) in [
            ("https://shop.example/cart", "write \"shop.example\", without scheme, port and path"),
            ("shop.example:8080", "write \"shop.example\", without scheme, port and path"),
            ("müller.example", "write \"xn--mller-kva.example\", the form that clients send"),
            ("https://[2001:DB8::1]:8443/", "write \"[2001:db8::1]\", without scheme, port and path"),
            ("*", "leave it out to match all hosts"),
            ("a b", "write \"shop.example\", or \"*.shop.example\" for all its subdomains"),
        ] {
            assert_eq!(host_hint(host), expected, "{host}");
        }
        for (url, expected) in [
            ("http://a:80", Some("write \"a:80\"")),
            ("http://a/b", Some("write \"a:80\"")),
            (
                "https://api.example",
                Some("write \"api.example:443\", and add `[app.upstream.tls]` with its `ca`"),
            ),
            ("a:80", None),
        ] {
            assert_eq!(url_hint(url).as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn a_unix_socket_needs_an_absolute_path() {
        let longest = format!("/{}", "a".repeat(106));
        for (file, expected) in [
            ("/run/app.sock", Ok(())),
            ("/srv/a b:80", Ok(())),
            (&longest, Ok(())),
            ("", Err("the Unix socket path must be absolute")),
            ("run/app.sock", Err("the Unix socket path must be absolute")),
            ("@app", Err("the Unix socket path must be absolute")),
            ("/run/", Err("the Unix socket path is not a valid file path")),
            ("/run\0", Err("the Unix socket path is not a valid file path")),
            (
                &format!("{longest}a"),
                Err("the Unix socket path is longer than the system limit of 107 bytes"),
            ),
        ] {
            assert_eq!(check_unix_socket(file), expected, "{file}");
        }
    }

    #[test]
    fn a_target_is_a_host_and_a_port() {
        for good in [
            "10.0.0.11:3000",
            "[2001:db8::1]:80",
            "shop.internal:65535",
            "shop.internal.:1",
            "my_service:80",
            "localhost:1",
        ] {
            assert_eq!(check_host_port(good), Ok(()), "{good}");
        }
        for (bad, reason) in [
            ("10.0.0.11", "it has no port"),
            ("web:0", "its port is not a number from 1 to 65535"),
            ("web:65536", "its port is not a number from 1 to 65535"),
            ("web:+80", "its port is not a number from 1 to 65535"),
            ("web:", "its port is not a number from 1 to 65535"),
            (":80", "it has no host"),
            ("2001:db8::1:80", "an IPv6 address must be in brackets"),
            ("[web]:80", "the part in brackets is not an IPv6 address"),
            ("10.0.0.256:80", "its host is not a valid IPv4 address"),
            ("http://web:80", "it is a URL"),
            ("https://web", "it is a URL"),
            ("-web:80", "its host is not a DNS name"),
            ("we b:80", "its host is not a DNS name"),
        ] {
            assert_eq!(check_host_port(bad), Err(reason), "{bad}");
        }
    }
}
