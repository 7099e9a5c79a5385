//! The address of a proxy, and where a request to it connects.

use hyper::http::uri::Authority;

use super::requests::Request;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Scheme {
    Http,
    Https,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    scheme: Option<Scheme>,
    pub(super) authority: Authority,
}

impl Scheme {
    /// Splits `http://` or `https://` off a URL.
    pub(super) fn split(url: &str) -> Option<(Self, &str)> {
        let (scheme, rest) = url.split_once("://")?;
        let mut known = [Self::Http, Self::Https].into_iter();
        known.find(|known| known.name().eq_ignore_ascii_case(scheme)).map(|scheme| (scheme, rest))
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }

    fn default_port(self) -> u16 {
        match self {
            Self::Http => 80,
            Self::Https => 443,
        }
    }
}

impl Address {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let (scheme, rest) = Scheme::split(text).map_or((None, text), |(scheme, rest)| (Some(scheme), rest));
        Ok(Self { scheme, authority: parse_authority(rest.strip_suffix('/').unwrap_or(rest))? })
    }

    pub(super) fn scheme_for(&self, request: &Request) -> Scheme {
        self.scheme.or(request.scheme).unwrap_or(Scheme::Http)
    }

    pub(super) fn port_for(&self, request: &Request) -> u16 {
        // Only a URL says where its request went; the port in `--host` is just a part of the header.
        let of_url = request.scheme.and(request.host.port_u16()).filter(|_| self.scheme.is_none());
        self.authority.port_u16().or(of_url).unwrap_or(self.scheme_for(request).default_port())
    }
}

pub(super) fn parse_authority(text: &str) -> Result<Authority, &'static str> {
    let is_valid = |authority: &Authority| {
        let has_port = authority.port_u16().is_some_and(|port| port != 0);
        !text.contains('@') && !authority.host().is_empty() && (has_port || authority.host() == text)
    };
    text.parse().ok().filter(is_valid).ok_or("expected HOST, HOST:PORT or [IPV6]:PORT")
}

/// Returns the host without the brackets of an IPv6 address.
pub(super) fn bare_host(authority: &Authority) -> &str {
    authority.host().trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_supplies_the_scheme_and_the_port_that_an_address_lacks() {
        for (address, line, scheme, port) in [
            ("proxy", "/", Scheme::Http, 80),
            ("proxy", "https://shop.example/", Scheme::Https, 443),
            ("proxy", "https://shop.example:8443/", Scheme::Https, 8443),
            ("[::1]:9000", "https://shop.example:8443/", Scheme::Https, 9000),
            ("HTTPS://proxy/", "http://shop.example:8080/", Scheme::Https, 443),
        ] {
            let request = Request::parse(line, &Authority::from_static("default:81")).unwrap();
            let address = Address::parse(address).unwrap();
            assert_eq!((address.scheme_for(&request), address.port_for(&request)), (scheme, port), "{line}");
        }
    }

    #[test]
    fn an_address_is_only_a_host_and_a_port() {
        for text in ["", ":80", "a:0", "a:http", "a:70000", "::1", "ann@a", "a/b", "ftp://a"] {
            assert!(Address::parse(text).is_err(), "{text}");
        }
    }
}
