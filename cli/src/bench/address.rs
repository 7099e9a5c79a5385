//! Parses the address to connect to, and resolves it to socket addresses.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use tokio::net::lookup_host;

use crate::exit::{Exit, Failure};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// Host name or IP address; an IPv6 address is stored without brackets.
    host: String,
    port: u16,
    /// Path of the URL given to the load test; `None` if only a host and a port were given.
    pub(super) path: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    Any,
    V4,
    V6,
}

impl Address {
    pub(super) fn parse(input: &str) -> Result<Self, String> {
        if input.starts_with("https://") {
            return Err("TLS is not supported yet".to_owned());
        }
        let (authority, path) = match input.strip_prefix("http://") {
            None => (input, None),
            Some(rest) => match rest.find('/') {
                None => (rest, Some("/".to_owned())),
                Some(slash) => (&rest[..slash], Some(rest[slash..].to_owned())),
            },
        };
        // A URL without a port means 80.
        let has_port = authority.rfind(':') > authority.rfind(']');
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if has_port => {
                (host, port.parse().map_err(|_| format!("`{port}` is not a port (1 to 65535)"))?)
            }
            _ if path.is_some() => (authority, 80),
            _ => return Err("missing port: expected host:port or [v6]:port".to_owned()),
        };
        let is_bracketed = host.starts_with('[') && host.ends_with(']');
        let host = if is_bracketed { &host[1..host.len() - 1] } else { host };
        match host {
            "" => Err("missing host".to_owned()),
            host if host.contains(':') && !is_bracketed => {
                Err("an IPv6 address must be enclosed in brackets: [v6]:port".to_owned())
            }
            _ if port == 0 => Err("`0` is not a port (1 to 65535)".to_owned()),
            host => Ok(Self { host: host.to_owned(), port, path }),
        }
    }

    /// Host and port, as in the `Host` header of a request.
    pub(super) fn authority(&self) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        }
    }

    /// Resolves the host to socket addresses of the given family, in the resolver's order. Fails if there are none.
    pub(super) async fn resolve(&self, family: Family) -> Result<Vec<SocketAddr>, Failure> {
        let found = lookup_host((self.host.as_str(), self.port)).await.map_err(|error| {
            Failure::new(Exit::Unreachable, format!("failed to resolve {}: {error}", self.host))
        })?;
        let found: Vec<_> = found.filter(|address| family.includes(address.ip())).collect();
        match found.is_empty() {
            false => Ok(found),
            true => Err(Failure::new(Exit::Unreachable, format!("{} has no {family} address", self.host))),
        }
    }
}

impl Family {
    fn includes(self, address: IpAddr) -> bool {
        match self {
            Self::Any => true,
            Self::V4 => address.is_ipv4(),
            Self::V6 => address.is_ipv6(),
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Any => "IP",
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.path {
            Some(path) => write!(f, "http://{}{path}", self.authority()),
            None => f.write_str(&self.authority()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_in_their_usual_forms() {
        for (input, host, port, path) in [
            ("127.0.0.1:80", "127.0.0.1", 80, None),
            ("localhost:8080", "localhost", 8080, None),
            ("[::1]:80", "::1", 80, None),
            ("http://localhost:8080", "localhost", 8080, Some("/")),
            ("http://shop.example", "shop.example", 80, Some("/")),
            ("http://[::1]/a?b", "::1", 80, Some("/a?b")),
        ] {
            let address = Address::parse(input).unwrap();
            let expected = Address { host: host.to_owned(), port, path: path.map(str::to_owned) };
            assert_eq!(address, expected, "{input}");
        }
        for input in ["localhost", "::1:80", ":80", "a:0", "a:99999", "https://a", "[::1]", ""] {
            assert!(Address::parse(input).is_err(), "{input}");
        }
    }

    #[tokio::test]
    async fn only_addresses_of_the_requested_family_are_used() {
        let address = Address::parse("127.0.0.1:80").unwrap();
        assert_eq!(address.resolve(Family::V4).await.unwrap(), ["127.0.0.1:80".parse().unwrap()]);
        let failure = address.resolve(Family::V6).await.unwrap_err();
        assert_eq!(failure.message, "127.0.0.1 has no IPv6 address");
    }
}
