//! Cross-origin resource sharing (Fetch standard, §3.3): responses to preflight requests, and the headers of all other
//! responses. Pure.

use bytes::Bytes;
use flotilla_http::head::{
    Head,
    header_lines::{parse_lines, write_line},
    tokens,
};
use http::Method;

use crate::{direct_response::LocalResponse, header_list::add_vary, rewrite::validate_header};

const REQUEST_METHOD: &[u8] = b"access-control-request-method";
const REQUEST_HEADERS: &[u8] = b"access-control-request-headers";
const PREFLIGHT_VARY: &[u8] = b"Origin, Access-Control-Request-Method, Access-Control-Request-Headers";

/// A compiled CORS policy.
#[derive(Debug)]
pub struct Cors {
    config: flotilla_spec::Cors,
    /// Whether the allowed CORS origins include `*`. Responses then do not depend on the request's origin.
    allows_any_origin: bool,
    expose: String,
}

/// Returns the method that a CORS preflight request asks for; `None` if this is not a preflight request.
#[inline]
pub fn preflight_method(request: &Head) -> Option<Method> {
    if request.method() != b"OPTIONS" {
        return None;
    }
    request.get_all_named(b"origin").next()?;
    Method::from_bytes(request.get_all_named(REQUEST_METHOD).next()?).ok()
}

/// Returns the `Origin` of a request; `None` unless it has exactly one.
#[inline]
pub fn origin(request: &Head) -> Option<&[u8]> {
    let mut origins = request.get_all_named(b"origin");
    origins.next().filter(|_| origins.next().is_none())
}

impl Cors {
    pub fn compile(config: &flotilla_spec::Cors) -> Result<Cors, String> {
        for name in config.methods.iter().chain(&config.expose) {
            validate_header("Access-Control-Allow-Methods", name)
                .map_err(|_| format!("cors: invalid name {name:?}"))?;
        }
        let allows_any_origin = config.origins.iter().any(|origin| origin == "*");
        if allows_any_origin && config.credentials {
            return Err("cors: the origin `*` cannot be combined with `credentials`".to_owned());
        }
        Ok(Cors { allows_any_origin, expose: config.expose.join(", "), config: config.clone() })
    }

    /// Builds the response to a CORS preflight request for `method`: a 204, or a 403 that says what is not allowed.
    pub fn preflight(&self, request: &Head, method: &Method) -> LocalResponse {
        let flotilla_spec::Cors { methods, headers, credentials, max_age, .. } = &self.config;
        let mut header_lines = Vec::new();
        let mut add = |name: &str, value: &[u8]| write_line(name.as_bytes(), value, &mut header_lines);
        add("Vary", PREFLIGHT_VARY);
        let is_listed = |list: &[String], name: &[u8]| {
            list.iter().any(|listed| listed == "*" || listed.as_bytes().eq_ignore_ascii_case(name))
        };
        let requested: Vec<&[u8]> =
            request.get_all_named(REQUEST_HEADERS).flat_map(tokens).filter(|name| !name.is_empty()).collect();
        let verdict = match self.allowed_origin(origin(request)) {
            None => Err("CORS: origin not allowed\n"),
            Some(_) if !is_listed(methods, method.as_str().as_bytes()) => Err("CORS: method not allowed\n"),
            Some(_) if !headers.is_empty() && !requested.iter().all(|name| is_listed(headers, name)) => {
                Err("CORS: header not allowed\n")
            }
            Some(origin) => Ok(origin),
        };
        let origin = match verdict {
            Ok(origin) => origin,
            Err(reason) => {
                add("Content-Type", b"text/plain");
                return LocalResponse { status: 403, header_lines, body: reason.into() };
            }
        };
        add("Access-Control-Allow-Origin", origin);
        if *credentials {
            add("Access-Control-Allow-Credentials", b"true");
        }
        // The request's own names are echoed, because browsers do not accept `*` with credentials.
        add("Access-Control-Allow-Methods", method.as_str().as_bytes());
        if !requested.is_empty() {
            add("Access-Control-Allow-Headers", &requested.join(&b", "[..]));
        }
        add("Access-Control-Max-Age", max_age.as_millis().div_ceil(1000).to_string().as_bytes());
        LocalResponse { status: 204, header_lines, body: Bytes::new() }
    }

    /// Replaces the CORS headers of a target's response with those of this policy.
    pub fn apply(&self, origin: Option<&[u8]>, response: &mut Head) {
        response.retain(|header| !self.replaces(header.name));
        let is_covered = |name: &[u8]| name == b"*" || name.eq_ignore_ascii_case(b"origin");
        let varies = response.get_all_named(b"vary").flat_map(tokens).any(is_covered);
        for (name, value) in self.headers(origin) {
            match name {
                "Vary" if varies => {}
                "Vary" => add_vary(response, value),
                _ => response.add(name, &[value]),
            }
        }
    }

    /// Sets the CORS headers like [`Cors::apply`], but on a response that the proxy generates itself.
    pub fn apply_to_local(&self, origin: Option<&[u8]>, response: &mut LocalResponse) {
        let mut lines = Vec::new();
        let kept = parse_lines(&response.header_lines).filter(|(name, _)| !self.replaces(name));
        let added = self.headers(origin).map(|(name, value)| (name.as_bytes(), value));
        kept.chain(added).for_each(|(name, value)| write_line(name, value, &mut lines));
        response.header_lines = lines;
    }

    /// Whether the CORS policy controls this response header, so that the upstream's value is dropped.
    fn replaces(&self, name: &[u8]) -> bool {
        name.eq_ignore_ascii_case(b"access-control-allow-origin")
            || name.eq_ignore_ascii_case(b"access-control-allow-credentials")
            || !self.expose.is_empty() && name.eq_ignore_ascii_case(b"access-control-expose-headers")
    }

    /// Returns the CORS headers for a response. Unless all origins are allowed, these include `Vary: Origin`, even if
    /// the request's origin is missing or not allowed. Without `Vary`, a cache could serve such a response, which has
    /// no `Access-Control-Allow-Origin`, to an allowed origin (Fetch standard, "CORS protocol and HTTP caches").
    fn headers<'a>(&'a self, origin: Option<&'a [u8]>) -> impl Iterator<Item = (&'static str, &'a [u8])> {
        let origin = self.allowed_origin(origin);
        let is_allowed = origin.is_some();
        [
            (!self.allows_any_origin).then_some(("Vary", &b"Origin"[..])),
            origin.map(|origin| ("Access-Control-Allow-Origin", origin)),
            (is_allowed && self.config.credentials).then_some(("Access-Control-Allow-Credentials", b"true")),
            (is_allowed && !self.expose.is_empty())
                .then_some(("Access-Control-Expose-Headers", self.expose.as_bytes())),
        ]
        .into_iter()
        .flatten()
    }

    /// Returns the value of `Access-Control-Allow-Origin`; `None` if the origin is not allowed.
    fn allowed_origin<'a>(&self, origin: Option<&'a [u8]>) -> Option<&'a [u8]> {
        if self.allows_any_origin {
            return Some(b"*");
        }
        origin.filter(|origin| self.config.origins.iter().any(|pattern| matches_origin(pattern, origin)))
    }
}

/// Matches an origin against a pattern, in which `*` stands for one or more labels of a host name.
fn matches_origin(pattern: &str, origin: &[u8]) -> bool {
    let Some((scheme, domain)) = pattern.split_once('*') else { return pattern.as_bytes() == origin };
    let labels = origin.strip_circumfix(scheme.as_bytes(), domain.as_bytes());
    labels.is_some_and(|labels| {
        !labels.is_empty() && labels.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_only_for_labels() {
        for (origin, is_match) in [
            ("https://a.shop.example", true),
            ("https://a.b.shop.example", true),
            ("https://shop.example", false),
            ("https://.shop.example", false),
            ("https://evilshop.example", false),
            ("http://a.shop.example", false),
            ("https://a.shop.example:8443", false),
            ("https://a.shop.example.evil.test", false),
            ("https://evil.test/.shop.example", false),
            ("https://evil.test https://a.shop.example", false),
            ("null", false),
        ] {
            assert_eq!(matches_origin("https://*.shop.example", origin.as_bytes()), is_match, "{origin}");
        }
    }

    #[test]
    fn origin_joins_the_vary_of_the_target_in_one_line() {
        let config = flotilla_spec::Cors {
            origins: vec!["https://a.example".to_owned()],
            ..flotilla_spec::Cors::default()
        };
        let mut response = Head::default();
        response.add("Vary", &[b"Cookie"]);
        response.add("vary", &[b"Accept"]);
        Cors::compile(&config).unwrap().apply(None, &mut response);
        assert!(response.get_all_named(b"vary").eq([&b"Cookie, Accept, Origin"[..]]));
    }

    #[test]
    fn max_age_is_rounded_up() {
        let (mut config, mut request) = (flotilla_spec::Cors::default(), Head::default());
        (config.origins, config.methods) = (vec!["*".to_owned()], vec!["GET".to_owned()]);
        request.add("Origin", &[b"https://a.example"]);
        for (millis, seconds) in [(1, 1), (999, 1), (1_000, 1), (1_001, 2), (2_500, 3), (600_000, 600)] {
            let setting = std::time::Duration::from_millis(millis);
            config.max_age = setting;
            let response = Cors::compile(&config).unwrap().preflight(&request, &Method::GET);
            let lines = String::from_utf8_lossy(&response.header_lines).to_lowercase();
            assert!(lines.contains(&format!("max-age: {seconds}\r\n")), "{setting:?}: {lines}");
        }
    }
}
