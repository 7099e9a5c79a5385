//! Maps the URLs and cookie scopes in a target's response back to those that the client uses, like `proxy_redirect`,
//! `proxy_cookie_path` and `proxy_cookie_domain` in nginx. Pure.

use flotilla_http::head::Head;
use flotilla_net::address::Address;

use super::Rewrite;
use crate::headers::{host_of, without_port};

/// The host names of a request as the client sent it and as the upstream received it, for rewriting URLs and cookies in
/// the response.
struct Hosts<'a> {
    /// The URL scheme of the client's request.
    scheme: &'a str,
    /// The host that the client requested.
    client: &'a str,
    /// The `Host` header that the proxy sent to the upstream target.
    target: &'a str,
    /// The upstream endpoint as `host:port` in two forms: as written in the configuration, and as its resolved address.
    endpoint: [&'a str; 2],
}

impl Hosts<'_> {
    /// Whether the authority of a URL in a response refers to the upstream server that sent it. Servers build the
    /// authority from `Host`, or from their own name and port.
    fn is_own(&self, authority: &str) -> bool {
        let port_of = |authority: &str| authority[without_port(authority).len()..].to_owned();
        let all = [self.target, self.client, self.endpoint[0], self.endpoint[1]];
        let port = port_of(authority);
        all.iter().any(|own| without_port(own).eq_ignore_ascii_case(without_port(authority)))
            && (matches!(&*port, "" | ":80" | ":443") || all.iter().any(|own| port_of(own) == port))
    }
}

impl Rewrite {
    /// Maps the upstream's URLs and cookie scopes in the `Location`, `Content-Location`, `Refresh` and `Set-Cookie`
    /// response headers back to those that the client uses. `request` is the request as it was sent upstream,
    /// and `client_host` applies if it has no `X-Forwarded-Host`. The pair is the endpoint: its target as configured, and
    /// its address.
    pub fn reverse(
        &self,
        request: &Head,
        client_host: Option<&str>,
        (endpoint_target, address): (&str, &Address),
        is_secure: bool,
        response: &mut Head,
    ) {
        let target = host_of(request);
        let forwarded =
            request.get_all_named(b"x-forwarded-host").next().and_then(|host| std::str::from_utf8(host).ok());
        let client = forwarded.and_then(|hosts| hosts.split(',').next()).or(client_host).unwrap_or(target);
        let address = address.to_string();
        let hosts = Hosts {
            scheme: if is_secure { "https" } else { "http" },
            client,
            target,
            endpoint: [endpoint_target, &address],
        };
        for name in ["Location", "Content-Location", "Refresh", "Set-Cookie"] {
            let map = |value: &[u8]| match (std::str::from_utf8(value), name) {
                (Ok(cookie), "Set-Cookie") => self.reverse_cookie(cookie, &hosts).into_bytes(),
                (Ok(refresh), "Refresh") => self.reverse_refresh(refresh, &hosts).into_bytes(),
                (Ok(url), _) => self.reverse_url(url, &hosts).into_bytes(),
                (Err(_), _) => value.to_vec(),
            };
            let values: Vec<_> = response.get_all_named(name.as_bytes()).map(map).collect();
            response.remove_named(name.as_bytes());
            values.iter().for_each(|value| response.add(name, &[value]));
        }
    }

    /// Maps a URL in an upstream response back to the URL that the client uses. URLs of other hosts and relative
    /// references are left unchanged.
    fn reverse_url(&self, url: &str, hosts: &Hosts<'_>) -> String {
        let has_scheme =
            |scheme: &&str| url.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme));
        let Some(scheme) = ["http://", "https://", "//"].into_iter().find(has_scheme) else {
            return self.reverse_path(url);
        };
        let rest = &url[scheme.len()..];
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        if !hosts.is_own(authority) {
            return url.to_owned();
        }
        let path = self.reverse_path(&format!("/{}", path.strip_prefix('/').unwrap_or(path)));
        // A redirect to HTTPS on the client's own host is deliberate.
        let is_own_host = without_port(authority).eq_ignore_ascii_case(without_port(hosts.client));
        match (scheme, hosts.scheme) {
            ("https://", "http") if is_own_host => format!("https://{authority}{path}"),
            (_, scheme) => format!("{scheme}://{}{path}", hosts.client),
        }
    }

    /// Rewrites the URL in an upstream's `Refresh` response header to the URL that the client uses. The header looks
    /// like `0; url=/a`, where `url=` and quotes are optional (HTML standard, "shared declarative refresh steps").
    fn reverse_refresh(&self, refresh: &str, hosts: &Hosts<'_>) -> String {
        let Some((_delay, rest)) = refresh.split_once([';', ',']) else { return refresh.to_owned() };
        let named = rest.split_once('=').filter(|(name, _)| name.trim().eq_ignore_ascii_case("url"));
        let url = named.map_or(rest, |(_, url)| url).trim_start_matches([' ', '"', '\'']);
        let (url, quote) = url.split_at(url.trim_end_matches(['"', '\'']).len());
        [&refresh[..refresh.len() - url.len() - quote.len()], &self.reverse_url(url, hosts), quote].concat()
    }

    fn reverse_cookie(&self, cookie: &str, hosts: &Hosts<'_>) -> String {
        // RFC 6265bis §4.1.3.2: browsers accept a `__Host-` cookie only with `Path=/`.
        let has_fixed_path = cookie.get(..7).is_some_and(|prefix| prefix.eq_ignore_ascii_case("__Host-"));
        let mut parts = cookie.split(';');
        let mut result = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, value) =
                part.split_once('=').map_or((part, ""), |(name, value)| (name.trim(), value.trim()));
            // With `upstream.host = "target"`, the `Host` that was sent is the name of the endpoint.
            let is_named =
                |host: &&str| value.trim_start_matches('.').eq_ignore_ascii_case(without_port(host));
            let is_target = [hosts.target, hosts.endpoint[0]].iter().any(is_named);
            if name.eq_ignore_ascii_case("path") && !has_fixed_path {
                let path = self.reverse_path(value);
                // `/app/` would not match a request for `/app` (RFC 6265 §5.1.4).
                let is_prefix =
                    self.strip.as_deref().is_some_and(|prefix| path.strip_suffix('/') == Some(prefix));
                result.extend(["; Path=", if is_prefix { path.trim_end_matches('/') } else { &path }]);
            } else if name.eq_ignore_ascii_case("domain") && is_target {
                result.extend(["; Domain=", without_port(hosts.client)]);
            } else {
                result.extend([";", part]);
            }
        }
        result
    }

    /// Reverses a route's prefix rewrite on a path in a response: replaces the prefix that was added to the request
    /// with the one that was stripped. A path outside the added prefix is left unchanged.
    fn reverse_path(&self, path: &str) -> String {
        let rest = path.strip_prefix(self.add.as_deref().unwrap_or_default());
        match (rest, self.strip.as_deref()) {
            _ if !path.starts_with('/') => path.to_owned(),
            (Some(rest), Some(prefix)) if rest.is_empty() || rest.starts_with(['/', '?', '#']) => {
                [prefix, rest].concat()
            }
            // Browsers would read `//host` and `/\host` as another site.
            (Some(rest), None) if rest.is_empty() || rest.starts_with(['/', '?', '#']) => {
                format!("/{}", rest.trim_start_matches(['/', '\\', '\t']))
            }
            (Some(_) | None, _) => path.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS: Hosts<'_> = Hosts {
        scheme: "https",
        client: "shop.example",
        target: "app.internal:3000",
        endpoint: ["app:3001", "10.0.0.1:3001"],
    };

    fn rewrite(strip: &str, add: &str) -> Rewrite {
        let (strip_prefix, add_prefix) = (Some(strip.to_owned()), Some(add.to_owned()));
        Rewrite::compile(&flotilla_spec::Rewrite {
            strip_prefix,
            add_prefix,
            ..flotilla_spec::Rewrite::default()
        })
        .unwrap()
    }

    #[test]
    fn only_urls_of_the_target_are_mapped_back() {
        for (strip, add, url, expected) in [
            ("/g", "/", "/login?next=/", "/g/login?next=/"),
            ("/g", "/", "http://app.internal:3000", "https://shop.example/g/"),
            ("/g", "/", "http://shop.example/a", "https://shop.example/g/a"),
            ("/g", "/", "https://id.example/a", "https://id.example/a"),
            ("/g", "/", "//id.example/a", "//id.example/a"),
            ("/g", "/", "HTTP://shop.example:80/a", "https://shop.example/g/a"),
            ("/g", "/", "http://shop.example:3001/a", "https://shop.example/g/a"),
            ("/g", "/", "http://10.0.0.1:3001/a", "https://shop.example/g/a"),
            ("/g", "/", "https://shop.example:8443/a", "https://shop.example:8443/a"),
            ("/g", "/", "../a", "../a"),
            ("/g", "/v1", "/v1?a", "/g?a"),
            ("/g", "/v1", "/v10", "/v10"),
            ("/", "/v1", "/v1", "/"),
            ("/", "/v1", "/v1//evil.test", "/evil.test"),
        ] {
            assert_eq!(rewrite(strip, add).reverse_url(url, &HOSTS), expected);
        }
    }

    #[test]
    fn a_redirect_to_https_is_not_downgraded() {
        let hosts = Hosts { scheme: "http", client: "shop.example:8080", ..HOSTS };
        assert_eq!(
            rewrite("/g", "/").reverse_url("https://shop.example:443/a", &hosts),
            "https://shop.example:443/g/a"
        );
    }

    #[test]
    fn every_spelling_of_refresh_is_mapped_back() {
        for refresh in ["5", "0; url=/a", "0;URL='/a'", "0; url = \"/a\"", "0, /a?url=b"] {
            assert_eq!(rewrite("/g", "/").reverse_refresh(refresh, &HOSTS), refresh.replace("/a", "/g/a"));
        }
    }

    #[test]
    fn cookies_get_the_path_and_domain_that_the_client_uses() {
        for (cookie, expected) in [
            ("path=/x; path=/; HttpOnly", "path=/x; Path=/g; HttpOnly"),
            ("a=1; Path=/api/; Domain=.app.internal", "a=1; Path=/g/api/; Domain=shop.example"),
            ("a=1; Domain=app", "a=1; Domain=shop.example"),
            ("a=1; Domain=example", "a=1; Domain=example"),
            ("__Host-a=1; Path=/; Secure", "__Host-a=1; Path=/; Secure"),
        ] {
            assert_eq!(rewrite("/g", "/").reverse_cookie(cookie, &HOSTS), expected);
        }
    }
}
