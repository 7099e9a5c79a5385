//! Parses the short forms of a listener: `8080`, `http:8080`, `https:127.0.0.1:8443`, `[::1]:9000`.

use serde::de;

use crate::{
    Listen, Protocol, Tls,
    units::{parse_address, parse_port},
};

const PROTOCOLS: [&str; 5] = ["tcp", "http", "https", "tls", "udp"];

/// Parses a listener in the form that `flotilla app validate` prints and `flotilla proxy --listen` accepts.
pub(super) fn parse<E: de::Error>(text: &str) -> Result<Listen, E> {
    if let Some((scheme, rest)) = text.split_once("://") {
        let authority = rest.split('/').next().unwrap_or_default();
        let (host, port) =
            authority.rsplit_once(':').unwrap_or((authority, if scheme == "https" { "443" } else { "80" }));
        let instead = match parse_address(host) {
            Ok(_) => format!("write \"{scheme}:{host}:{port}\""),
            Err(_) => format!("write \"{scheme}:{port}\", and the name in `hosts`"),
        };
        return Err(E::custom(format!("`{text}` is a URL: {instead}")));
    }
    let (protocol, endpoint) = match text.split_once(':') {
        Some((prefix, endpoint)) if prefix == "h2c" || PROTOCOLS.contains(&prefix) => (prefix, endpoint),
        Some((prefix, port)) if is_port(prefix) && is_port(port) => {
            let hint = "as in Docker: put the first port in `listen` and the second in a target";
            return Err(E::custom(format!("`{text}` maps one port to another, {hint}")));
        }
        Some((prefix, _))
            if prefix.bytes().any(|byte| byte.is_ascii_alphabetic()) && prefix != "localhost" =>
        {
            return Err(E::unknown_variant(prefix, &PROTOCOLS));
        }
        _ => ("tcp", text),
    };
    let (address, port) = match endpoint.rsplit_once(':') {
        None | Some(("", _)) => (Listen::default().address, endpoint.trim_start_matches(':')),
        Some((address, port)) => (parse_address(address).map_err(E::custom)?, port),
    };
    let port = parse_port(port).map_err(E::custom)?;
    let is_secure = matches!(protocol, "https" | "tls");
    let protocol = match protocol {
        "tcp" | "tls" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        _ => Protocol::Http,
    };
    Ok(Listen { port, address, protocol, tls: is_secure.then(Tls::default), ..Listen::default() })
}

fn is_port(text: &str) -> bool {
    text.parse::<u16>().is_ok()
}

#[cfg(test)]
mod tests {
    use serde::de::value::Error;

    use super::*;

    #[test]
    fn a_listener_may_include_a_protocol_and_an_address() {
        let any = Listen::default().address;
        for (text, protocol, is_secure, address, port) in [
            ("8080", Protocol::Tcp, false, any, 8080),
            (":8080", Protocol::Tcp, false, any, 8080),
            ("http:8080", Protocol::Http, false, any, 8080),
            ("udp:53", Protocol::Udp, false, any, 53),
            ("h2c:8080", Protocol::Http, false, any, 8080),
            ("http:*:80", Protocol::Http, false, any, 80),
            ("https:127.0.0.1:8443", Protocol::Http, true, "127.0.0.1".parse().unwrap(), 8443),
            ("tls:[::1]:9000", Protocol::Tcp, true, "::1".parse().unwrap(), 9000),
            ("0.0.0.0:9000", Protocol::Tcp, false, "0.0.0.0".parse().unwrap(), 9000),
            ("[::]:9000", Protocol::Tcp, false, any, 9000),
            ("::1:9000", Protocol::Tcp, false, "::1".parse().unwrap(), 9000),
        ] {
            let tls = is_secure.then(Tls::default);
            let expected = Listen { port, address, protocol, tls, ..Listen::default() };
            assert_eq!(parse::<Error>(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_listeners_are_rejected_with_a_hint() {
        for (text, expected) in [
            ("http://0.0.0.0:80", "write \"http:0.0.0.0:80\""),
            ("https://shop.example/", "write \"https:443\", and the name in `hosts`"),
            ("http:localhost:80", "write \"127.0.0.1\""),
            ("localhost:80", "write \"127.0.0.1\""),
            ("8080:80", "maps one port to another"),
            ("quic:443", "unknown variant `quic`"),
            ("0080", "write 80"),
            ("http:99999", "`99999` is not a port (0 to 65535)"),
            ("http:", "is not a port"),
        ] {
            let error = parse::<Error>(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
