//! The HTTP request and response types of the OpenID Connect client (relying party): the browser requests that it
//! inspects, and the responses that it generates. Performs no I/O.

use url::form_urlencoded;

/// Maximum length in bytes of the URL to which a browser is redirected after an OpenID Connect login. The URL is
/// carried in the `state` parameter, whose length providers limit. The query of a longer URL is dropped.
const RETURN_BYTES_MAX: usize = 2048;

/// An HTTP request to a site that is protected by an OpenID Connect login.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub method: &'a [u8],
    /// The scheme, host and port of the site as the browser sees them, such as `https://wiki.example`.
    pub origin: &'a str,
    /// The URL path prefix under which the site that requires the login is served, without a trailing slash; empty if
    /// the site is served at the root of its host.
    pub base: &'a str,
    pub path: &'a str,
    /// The URL's query, without the question mark.
    pub query: &'a str,
    pub headers: &'a [(&'a [u8], &'a [u8])],
    /// The time of the request, in seconds since the Unix epoch.
    pub now: u64,
}

/// A response that the proxy itself sends to the browser during an OpenID Connect login or logout: a redirect or a
/// short page.
#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl<'a> Request<'a> {
    pub(crate) fn is_secure(&self) -> bool {
        self.origin.starts_with("https:")
    }

    pub(crate) fn header_values(&self, name: &'static str) -> impl Iterator<Item = &'a str> + use<'a> {
        let named = self.headers.iter().filter(move |(other, _)| other.eq_ignore_ascii_case(name.as_bytes()));
        named.filter_map(|(_, value)| std::str::from_utf8(value).ok())
    }

    pub(crate) fn header(&self, name: &'static str) -> Option<&'a str> {
        self.header_values(name).next()
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<String> {
        form_value(self.query.as_bytes(), name)
    }

    /// Whether a browser sent this request to load a page, so that it can follow a redirect to the provider's login
    /// form. Scripts, images, prefetches and API clients cannot.
    pub fn is_navigation(&self) -> bool {
        match self.header("sec-fetch-mode") {
            _ if self.is_prefetch() => false,
            // A navigation gets this mode when a service worker fetches it with other options. It keeps its headers.
            Some("same-origin") => self.accepts_html() && self.header("upgrade-insecure-requests").is_some(),
            Some(mode) => mode == "navigate",
            // Browsers send Fetch Metadata only to secure origins.
            None => {
                self.accepts_html()
                    && self.header("x-requested-with") != Some("XMLHttpRequest")
                    && self.header("upgrade").is_none()
            }
        }
    }

    /// Whether a browser may show the response as a page. A service worker can respond to a navigation with the result
    /// of any `fetch`.
    pub fn may_be_displayed(&self) -> bool {
        let is_plain_fetch =
            self.header("sec-fetch-dest") == Some("empty") && self.header("accept") == Some("*/*");
        self.is_navigation() || self.accepts_html() || is_plain_fetch
    }

    fn accepts_html(&self) -> bool {
        self.header_values("accept").any(|accept| accept.contains("text/html"))
    }

    pub(crate) fn is_prefetch(&self) -> bool {
        // Scripts such as Turbo cannot set the standard header, and older browsers do not.
        let names = ["sec-purpose", "x-sec-purpose", "purpose", "x-moz"];
        names.into_iter().filter_map(|name| self.header(name)).any(|purpose| purpose.starts_with("prefetch"))
    }

    /// Returns the path and query to which the browser is redirected after the OpenID Connect login that this request
    /// triggers. For GET and HEAD, that is the request's own URL. For other methods it is the site's home page, because
    /// a redirect cannot resubmit a form.
    pub(crate) fn return_path(&self) -> String {
        match (self.method, self.query) {
            (b"GET" | b"HEAD", "") => self.local_path(self.path),
            (b"GET" | b"HEAD", query) => self.local_path(&format!("{}?{query}", self.path)),
            _ => self.local_path(""),
        }
    }

    /// Returns `target` as an absolute path if it is a path or a URL on this site's origin, and otherwise the site's
    /// home page. The result is safe to append to the origin in a `Location` header.
    pub(crate) fn local_path(&self, target: &str) -> String {
        let target = target.strip_prefix(self.origin).unwrap_or(target);
        let mut escaped = String::new();
        for byte in target.bytes() {
            match byte.is_ascii_graphic() && byte != b'\\' {
                true => escaped.push(byte.into()),
                false => escaped += &format!("%{byte:02X}"),
            }
        }
        if escaped.len() > RETURN_BYTES_MAX {
            escaped.truncate(escaped.find('?').unwrap_or(0));
        }
        match escaped.starts_with('/') && !escaped.starts_with("//") && escaped.len() <= RETURN_BYTES_MAX {
            true => escaped,
            false => format!("{}/", self.base),
        }
    }
}

/// Returns the first value of a parameter in a query or in an `application/x-www-form-urlencoded` body.
pub(crate) fn form_value(form: &[u8], name: &str) -> Option<String> {
    form_urlencoded::parse(form).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

impl Response {
    /// Also sets or deletes the cookies for these other path prefixes of the site.
    pub fn with_cookies_for(self, paths: &[&str]) -> Response {
        let cookies = self.headers.iter().filter(|(name, _)| *name == "Set-Cookie");
        let copies = crate::cookie::for_paths(cookies.map(|(_, cookie)| cookie), paths);
        self.with_cookies(copies)
    }

    pub(crate) fn empty(status: u16) -> Response {
        let headers =
            vec![("Cache-Control", "no-store".to_owned()), ("Referrer-Policy", "no-referrer".to_owned())];
        Response { status, headers, body: String::new() }
    }

    pub(crate) fn redirect(location: String) -> Response {
        Response::empty(303).with_header("Location", location)
    }

    /// Builds an HTML page with a heading, one paragraph and links, each given as its label and its URL.
    pub(crate) fn page(status: u16, heading: &str, text: &str, links: &[(&str, &str)]) -> Response {
        let [heading, text] = [heading, text].map(escape_html);
        let link = |(label, url): &(&str, &str)| {
            format!("<p><a href=\"{}\">{}</a></p>\n", escape_html(url), escape_html(label))
        };
        let links: String = links.iter().map(link).collect();
        let body = format!(
            "<!doctype html>\n<html lang=\"en\">\n<meta name=\"viewport\" content=\"width=device-width\">\n\
             <title>{heading}</title>\n<h1>{heading}</h1>\n<p>{text}</p>\n{links}</html>\n"
        );
        Response { body, ..Response::empty(status) }
            .with_header("Content-Type", "text/html; charset=utf-8".to_owned())
            .with_header("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'".to_owned())
    }

    pub(crate) fn with_header(mut self, name: &'static str, value: String) -> Response {
        self.headers.push((name, value));
        self
    }

    pub(crate) fn with_cookies(mut self, cookies: impl IntoIterator<Item = String>) -> Response {
        self.headers.extend(cookies.into_iter().map(|cookie| ("Set-Cookie", cookie)));
        self
    }
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn request<'a>(headers: &'a [(&'a [u8], &'a [u8])]) -> Request<'a> {
        let origin = "https://wiki.example";
        Request { method: b"GET", origin, base: "", path: "/", query: "", headers, now: 1_000 }
    }

    #[test]
    fn only_page_loads_are_navigations() {
        let html = ("Accept", "text/html,*/*");
        for (headers, expected) in [
            (&[("Sec-Fetch-Mode", "navigate")][..], true),
            (&[html], true),
            (&[html, ("Sec-Fetch-Mode", "same-origin"), ("Upgrade-Insecure-Requests", "1")], true),
            (&[html, ("Sec-Fetch-Mode", "same-origin")], false),
            (&[html, ("X-Requested-With", "org.example.webview")], true),
            (&[html, ("Sec-Fetch-Mode", "cors")], false),
            (&[("Sec-Fetch-Mode", "navigate"), ("Sec-Purpose", "prefetch;prerender")], false),
            (&[html, ("X-Requested-With", "XMLHttpRequest")], false),
            (&[html, ("X-Sec-Purpose", "prefetch")], false),
            (&[html, ("Upgrade", "websocket")], false),
            (&[("Accept", "*/*")], false),
            (&[], false),
        ] {
            let bytes: Vec<_> =
                headers.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
            assert_eq!(request(&bytes).is_navigation(), expected, "{headers:?}");
        }
    }

    #[test]
    fn a_return_path_stays_on_the_origin() {
        let long = "x".repeat(RETURN_BYTES_MAX);
        for (target, expected) in [
            ("/a?b=%2F#c", "/a?b=%2F#c"),
            ("https://wiki.example/a", "/a"),
            ("https://wiki.example.evil.example/", "/docs/"),
            ("https://wiki.example@evil.example/", "/docs/"),
            ("https://evil.example/", "/docs/"),
            ("//evil.example", "/docs/"),
            ("/\\evil.example", "/%5Cevil.example"),
            ("/\t/evil.example\r\nx: é", "/%09/evil.example%0D%0Ax:%20%C3%A9"),
            ("javascript:alert(1)", "/docs/"),
            ("", "/docs/"),
            (&format!("/a?{long}"), "/a"),
            (&format!("/{long}?a"), "/docs/"),
        ] {
            assert_eq!(Request { base: "/docs", ..request(&[]) }.local_path(target), expected, "{target}");
        }
    }

    #[test]
    fn a_page_escapes_its_text() {
        let page = Response::page(400, "a", "<script>", &[("b", "/\"onload=")]);
        assert!(
            page.body.contains("&lt;script&gt;") && page.body.contains("/&quot;onload="),
            "{}",
            page.body
        );
    }
}
