//! An HTTP client that signs in like a browser: it keeps cookies, follows redirects, and submits the forms of the test's
//! OpenID provider.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use anyhow::Context as _;
use flotilla_chaos_tests::process::SOON;
use flotilla_node::proxy::upstream::one_shot;
use flotilla_test_tls::client_config;
use http::{HeaderMap, Request, Uri};
use http_body_util::Full;
use rustls::RootCertStore;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

/// The request header that marks a request as a browser's page navigation.
pub(crate) const NAVIGATION: (&str, &str) = ("accept", "text/html");
/// Maximum size of a cookie's name and value that browsers store, in bytes.
const COOKIE_BYTES_MAX: usize = 4_096;
const REDIRECTS_MAX: usize = 20;

/// An HTTP/1.1 client with a cookie jar. A clone has a copy of the cookies.
#[derive(Clone, Default)]
pub(crate) struct UserAgent {
    pub(crate) cookies: CookieJar,
    /// Maps host names to IP addresses. The test client uses no DNS, so a URL's host must be in this map or be a
    /// loopback address.
    pub(crate) hosts: BTreeMap<String, IpAddr>,
    /// The CAs that the client trusts for `https` URLs.
    pub(crate) roots: Option<Arc<RootCertStore>>,
}

/// The cookies of an HTTP client, by host, path and name. They expire only if a server deletes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CookieJar(BTreeMap<(String, String, String), String>);

/// An HTTP response, with the URL of its request.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) url: String,
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
}

impl UserAgent {
    /// Loads `url`, submits the OpenID provider's login form as `account`, and returns the page after the last
    /// redirect.
    pub(crate) async fn log_in(&mut self, url: &str, account: &str) -> Page {
        let callback = self.authorize(url, account).await;
        self.open(&callback).await
    }

    /// Loads `url`, submits the provider's login form as `account`, and returns the callback URL without requesting it.
    pub(crate) async fn authorize(&mut self, url: &str, account: &str) -> String {
        let form = self.open(url).await;
        assert!(form.body.contains("Provider login"), "expected the login form: {form:?}");
        let resume = self.post(&form.url, &format!("user={account}")).await.location();
        self.get(&resume, &[NAVIGATION]).await.location()
    }

    /// Submits the OpenID provider's logout form, and returns the redirect response.
    pub(crate) async fn confirm_logout(&mut self, form: &Page) -> Page {
        let attribute = |start: &str| {
            let (_, rest) = form.body.split_once(start).unwrap_or_else(|| panic!("no logout form: {form:?}"));
            rest.split('"').next().unwrap()
        };
        let fields = format!("logout=yes&xsrf={}", attribute("name=\"xsrf\" value=\""));
        self.post(attribute("action=\""), &fields).await
    }

    /// Loads a page as a browser does, and follows its redirects.
    pub(crate) async fn open(&mut self, url: &str) -> Page {
        let mut page = self.get(url, &[NAVIGATION]).await;
        for _ in 0..REDIRECTS_MAX {
            if !page.headers.contains_key("location") {
                return page;
            }
            page = self.get(&page.location(), &[NAVIGATION]).await;
        }
        panic!("redirect loop: {page:?}")
    }

    /// Sends one GET request, and follows no redirect.
    pub(crate) async fn get(&mut self, url: &str, headers: &[(&str, &str)]) -> Page {
        self.send("GET", url, headers, "").await.unwrap()
    }

    /// Sends one POST request with a URL-encoded form, and follows no redirect.
    pub(crate) async fn post(&mut self, url: &str, form: &str) -> Page {
        self.send("POST", url, &[("content-type", "application/x-www-form-urlencoded")], form).await.unwrap()
    }

    /// Sends one request on a new connection, and stores the cookies of the response.
    pub(crate) async fn send(
        &mut self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> anyhow::Result<Page> {
        let uri: Uri = url.parse()?;
        let (host, authority) = (uri.host().context("no host")?, uri.authority().context("no host")?);
        let target = uri.path_and_query().context("no path")?.as_str();
        let cookies = self.cookies.header(host, uri.path());
        let headers = headers.iter().copied().chain(cookies.as_deref().map(|cookies| ("cookie", cookies)));
        let request = Request::builder().method(method).uri(target).header("host", authority.as_str());
        let request = headers.fold(request, |request, (name, value)| request.header(name, value));
        let request = request.body(Full::from(body.to_owned()))?;
        let page = timeout(SOON, Box::pin(self.exchange(&uri, request))).await?;
        let page = page.with_context(|| format!("{method} {url} failed"))?;
        self.cookies.store(host, &page.headers);
        Ok(page)
    }

    async fn exchange(&self, uri: &Uri, request: Request<Full<bytes::Bytes>>) -> anyhow::Result<Page> {
        let (host, is_secure) = (uri.host().unwrap(), uri.scheme_str() == Some("https"));
        let address = self.hosts.get(host).copied().or(host.parse().ok().filter(IpAddr::is_loopback));
        let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        let stream = TcpStream::connect((address.context("the host is not part of the test")?, port)).await?;
        let stream = match is_secure {
            true => Either::Left(self.tls_connector()?.connect(host.to_owned().try_into()?, stream).await?),
            false => Either::Right(stream),
        };
        let (head, body) = one_shot::send(stream, request).await?.into_parts();
        let body = body.read_to_end(usize::MAX).await.map_err(anyhow::Error::from_boxed)?;
        let body = String::from_utf8_lossy(&body).into_owned();
        Ok(Page { url: uri.to_string(), status: head.status.as_u16(), headers: head.headers, body })
    }

    pub(crate) fn tls_connector(&self) -> anyhow::Result<TlsConnector> {
        let config = client_config(self.roots.clone().context("the client trusts no CA")?, None);
        Ok(Arc::new(config).into())
    }
}

impl CookieJar {
    /// Returns the `Cookie` header of a request for `path` on `host`; `None` if no cookie applies.
    pub(crate) fn header(&self, host: &str, path: &str) -> Option<String> {
        let applying =
            self.0.iter().filter(|((owner, prefix, _), _)| owner == host && path.starts_with(prefix));
        let pairs: Vec<_> = applying.map(|((_, _, name), value)| format!("{name}={value}")).collect();
        (!pairs.is_empty()).then(|| pairs.join("; "))
    }

    /// Applies the `Set-Cookie` headers of a response from `host`. Like a browser, it ignores oversized cookies.
    pub(crate) fn store(&mut self, host: &str, headers: &HeaderMap) {
        for cookie in headers.get_all("set-cookie") {
            let mut parts = cookie.to_str().unwrap().split("; ").filter_map(|part| part.split_once('='));
            let (name, value) = parts.next().unwrap();
            let path = parts.find(|(key, _)| key.eq_ignore_ascii_case("path")).map_or("/", |(_, path)| path);
            let key = (host.to_owned(), path.to_owned(), name.to_owned());
            if value.is_empty() {
                self.0.remove(&key);
            } else if name.len() + value.len() <= COOKIE_BYTES_MAX {
                self.0.insert(key, value.to_owned());
            }
        }
    }

    /// Returns the names of all cookies of `host`.
    pub(crate) fn names(&self, host: &str) -> Vec<&str> {
        self.0.keys().filter(|(owner, ..)| owner == host).map(|(_, _, name)| name.as_str()).collect()
    }

    /// Deletes the cookies for whose name `is_deleted` returns true.
    pub(crate) fn delete(&mut self, is_deleted: impl Fn(&str) -> bool) {
        self.0.retain(|(_, _, name), _| !is_deleted(name));
    }
}

impl Page {
    /// Returns the first value of a response header; empty if there is none.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Returns the absolute URL to which this response redirects. Panics if it is not a redirect.
    pub(crate) fn location(&self) -> String {
        match self.header("location") {
            "" => panic!("expected a redirect: {self:?}"),
            path if path.starts_with('/') => {
                self.url.splitn(4, '/').take(3).collect::<Vec<_>>().join("/") + path
            }
            url => url.to_owned(),
        }
    }
}
