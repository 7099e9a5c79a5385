//! A user of a generated app, with a connection, cookies and the credentials for the app's guards.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderName, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{sleep, timeout},
};

use super::{
    case::{Exchange, Headers, Method, Reply, Resource, User},
    catalog::Setup,
    connection::{Connection, Dialer, Download, Upload, Version},
    lab::App,
    network::Shape,
    observation::Observation,
    properties::{Finding, Property},
    target::{ETAG, FILLER},
};
use crate::oidc::user_agent::{CookieJar, UserAgent};

/// How long a client waits for a response head, or for the whole body.
const PATIENCE: Duration = Duration::from_secs(5);
const SLOW_CLIENT_PAUSE: Duration = Duration::from_millis(10);
/// 40 Mbit/s, with which the largest body of a script takes a quarter of a second.
const SLOW_LINK: Shape = Shape { rtt: Duration::from_millis(10), bytes_per_second: 5_000_000 };
/// The largest body that the proxy keeps for another attempt.
const REPLAY_BYTES_MAX: usize = 64 << 10;

#[derive(Clone)]
pub(super) struct Session<'a> {
    pub app: &'a App,
    pub user: User,
    pub dialer: Dialer,
    pub connection: Option<Arc<Connection>>,
    /// Sent with every request.
    pub headers: HeaderMap,
    pub cookies: CookieJar,
    pub patience: Duration,
    /// How long the client waits within an upload, before it reads a body, and before it uses a tunnel.
    pub pause: Duration,
}

/// An exchange whose response head has arrived, or that has failed.
pub(super) struct Pending {
    id: String,
    request: http::request::Parts,
    pub response: anyhow::Result<Response<Download>>,
}

impl User {
    pub(super) fn marker(self) -> String {
        format!("marker-of-{self:?}").to_lowercase()
    }
}

impl<'a> Session<'a> {
    /// Returns a user who passes all guards, but has not signed in. Only the address tells Eve from the others.
    pub(super) fn new(app: &'a App, user: User) -> Self {
        let has = |setup| app.features.has(setup);
        let versions = [(Setup::H2, Version::H2), (Setup::H3, Version::H3), (Setup::Udp, Version::Udp)];
        let address = app.shared.address(Some(user));
        let is_balanced = has(Setup::ProxyHeader) || has(Setup::TrustedProxy);
        let dialer = Dialer {
            version: versions
                .into_iter()
                .find(|(setup, _)| has(*setup))
                .map_or(Version::H1, |(_, version)| version),
            source: if is_balanced { app.shared.address(None) } else { address },
            server: if user == User::Bob {
                *app.fleet.port(app.address.port()).last().unwrap()
            } else {
                app.address
            },
            host: app.host,
            tls: (has(Setup::Tls) || has(Setup::Passthrough))
                .then(|| app.shared.keys.with_certificate.clone()),
            proxied: has(Setup::ProxyHeader).then_some(address),
            link: has(Setup::SlowLink).then_some(SLOW_LINK),
        };
        let mut headers = HeaderMap::new();
        set(&mut headers, "x-marker", &user.marker());
        for (name, value) in app.features.iter().flat_map(|feature| &feature.credentials) {
            set(&mut headers, name, &app.fill(value));
        }
        let pause = if has(Setup::SlowClient) { SLOW_CLIENT_PAUSE } else { Duration::ZERO };
        Self {
            app,
            user,
            dialer,
            connection: None,
            headers,
            cookies: CookieJar::default(),
            patience: PATIENCE,
            pause,
        }
    }

    pub(super) async fn signed_in(app: &'a App, user: User, account: &str) -> Result<Self, Finding> {
        let mut session = Self::new(app, user);
        if app.features.has(Setup::Login) {
            Box::pin(session.sign_in(account)).await.map_err(|error| {
                Property::Prediction
                    .violated("a user cannot sign in", format!("{account} at {}: {error:#}", app.name))
            })?;
        }
        Ok(session)
    }

    async fn sign_in(&mut self, account: &str) -> anyhow::Result<()> {
        let mut request = self.request(&Exchange::get(Resource::default()));
        set(request.headers_mut(), "accept", "text/html");
        let page = request.uri().to_string();
        let provider = self.redirect_of(request).await.context("no redirect to the provider")?;
        let mut request = self.request(&Exchange::default());
        *request.uri_mut() = UserAgent::default().authorize(&provider, account).await.parse()?;
        let location = self.redirect_of(request).await.context("the callback fails")?;
        ensure!(location == page, "the callback redirects to {location}");
        Ok(())
    }

    async fn redirect_of(&mut self, request: Request<Upload>) -> anyhow::Result<String> {
        let response = self.start(request).await.response?;
        self.connection = None;
        let location = response.headers().get("location").with_context(|| response.status())?;
        Ok(location.to_str()?.to_owned())
    }

    /// Returns the same user for a request beside this one's: on the same connection, if that has streams.
    pub(super) async fn fork(&mut self) -> Self {
        if !matches!(self.dialer.version, Version::H2 | Version::H3) {
            return Self { connection: None, ..self.clone() };
        }
        if self.connection.is_none() {
            self.connection = timeout(self.patience, self.dialer.open()).await.ok().and_then(Result::ok);
        }
        self.clone()
    }

    pub(super) fn request(&self, exchange: &Exchange) -> Request<Upload> {
        let (method, size) = match exchange.method {
            Method::Get | Method::WebSocket => ("GET", None),
            Method::Head => ("HEAD", None),
            Method::Put(size) => ("PUT", Some(size)),
            Method::Post(size) => ("POST", Some(size)),
            Method::Preflight => ("OPTIONS", None),
        };
        let upload = Upload { bytes: FILLER.slice(..size.unwrap_or(0)), pause: self.pause };
        let mut request =
            Request::builder().method(method).uri(self.url(&exchange.resource.uri())).body(upload).unwrap();
        let headers = request.headers_mut();
        headers.clone_from(&self.headers);
        let mut add = |name: &str, value: &str| set(headers, name, value);
        match exchange.method {
            Method::Put(size) | Method::Post(size) => add("content-length", &size.to_string()),
            Method::Preflight => {
                add("origin", "https://www.test");
                add("access-control-request-method", "PUT");
                add("access-control-request-headers", "x-marker");
            }
            Method::WebSocket => {
                add("connection", "upgrade");
                add("upgrade", "websocket");
                add("sec-websocket-version", "13");
                add("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
            }
            Method::Get | Method::Head => {}
        }
        for group in &exchange.headers {
            match group {
                Headers::Browser => {
                    (0..14).for_each(|number| add(&format!("sec-hint-{number}"), &"?".repeat(90)))
                }
                Headers::Origin => add("origin", "https://www.test"),
                Headers::AcceptEncoding(coding) => add("accept-encoding", coding),
                Headers::Range(range) => add("range", &format!("bytes={range}")),
                Headers::IfRange => add("if-range", ETAG),
                Headers::IfNoneMatch => add("if-none-match", ETAG),
                Headers::Forwarded => {
                    let address = self.app.shared.address(Some(self.user));
                    add("forwarded", &format!("for={address};host={}.test;proto=https", self.user.marker()));
                }
                Headers::XForwarded => {
                    add("x-forwarded-host", &format!("{}.test", self.user.marker()));
                    add("x-forwarded-for", "203.0.113.7");
                }
            }
        }
        if matches!(exchange.resource.reply, Reply::Careless(_)) {
            add("cookie", &format!("user={}", self.user.marker()));
        }
        if exchange.is_cut {
            add("x-target-fails", "1");
        }
        let is_repeatable = method != "POST" && size.unwrap_or(0) <= REPLAY_BYTES_MAX;
        if self.app.features.has(Setup::ClosingTarget) && is_repeatable {
            add("x-target-closes", "1");
        }
        request
    }

    pub(super) fn url(&self, path: &str) -> http::Uri {
        let scheme = if self.dialer.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}{path}", self.app.host).parse().unwrap()
    }

    pub(super) async fn run(&mut self, exchange: &Exchange) -> Observation {
        self.send(self.request(exchange)).await
    }

    pub(super) async fn send(&mut self, request: Request<Upload>) -> Observation {
        let pending = self.start(request).await;
        self.finish(pending).await
    }

    pub(super) async fn start(&mut self, mut request: Request<Upload>) -> Pending {
        let id = self.app.next_exchange();
        let cookies = self.cookies.header(self.app.host, request.uri().path());
        let headers = request.headers_mut();
        set(headers, "x-exchange", &id);
        let own = headers.get("cookie").map(|own| format!("; {}", own.to_str().unwrap())).unwrap_or_default();
        cookies.inspect(|cookies| set(headers, "cookie", &format!("{cookies}{own}")));
        if self.app.features.has(Setup::TrustedProxy) {
            headers.append(
                "x-forwarded-for",
                self.app.shared.address(Some(self.user)).to_string().parse().unwrap(),
            );
        }
        let response = timeout(self.patience, Box::pin(self.transmit(&request))).await;
        let response = response.context("timeout").and_then(|response| response);
        match &response {
            Ok(response) => {
                self.cookies.store(self.app.host, response.headers());
                // Otherwise a request would depend on which routes the user has visited before.
                self.cookies.delete(|name| name == "visit");
            }
            Err(_) => self.connection = None,
        }
        Pending { id, request: request.into_parts().0, response }
    }

    async fn transmit(&mut self, request: &Request<Upload>) -> anyhow::Result<Response<Download>> {
        let is_tunnel =
            request.headers().contains_key("upgrade") || request.method() == http::Method::CONNECT;
        if is_tunnel && self.dialer.version != Version::Udp {
            let connection = Dialer { version: Version::H1, ..self.dialer.clone() }.open().await?;
            let response = connection.send(request.clone()).await?.context("the connection was closed")?;
            return Ok(echo_through_tunnel(response, self.pause));
        }
        if self.app.features.has(Setup::NewConnections) {
            self.connection = None;
        }
        for _ in 0..5 {
            let connection = match self.connection.take() {
                Some(connection) => connection,
                None => self.dialer.open().await?,
            };
            if let Some(response) = connection.send(request.clone()).await? {
                self.connection = Some(connection);
                return Ok(response);
            }
        }
        bail!("five connections were closed before the request was processed")
    }

    pub(super) async fn finish(&mut self, Pending { id, request, response }: Pending) -> Observation {
        let response = match response.map(Response::into_parts) {
            Ok((head, body)) => {
                if !self.pause.is_zero() {
                    sleep(self.pause).await;
                }
                let body = timeout(self.patience, body.try_collect::<Vec<_>>()).await;
                let body = body.context("timeout").and_then(|body| body).map(|pieces| pieces.concat());
                // A client sees only later that the proxy has closed a TCP session whose target has ended its response.
                if body.is_err() || head.version == http::Version::HTTP_10 {
                    self.connection = None;
                }
                Ok(Response::from_parts(head, body))
            }
            Err(error) => Err(error),
        };
        Observation::new(self.app, id, &request, response)
    }
}

/// Makes the body of a 101 that which comes back through the tunnel.
fn echo_through_tunnel(mut response: Response<Download>, pause: Duration) -> Response<Download> {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return response;
    }
    let upgrade = hyper::upgrade::on(&mut response);
    response.map(|connection| {
        let echo = async move {
            let mut tunnel = TokioIo::new(upgrade.await?);
            sleep(pause).await;
            let mut echo = vec![0; 10_000];
            tunnel.write_all(&FILLER[..echo.len()]).await?;
            tunnel.flush().await?;
            tunnel.read_exact(&mut echo).await?;
            drop(connection);
            Ok(Bytes::from(echo))
        };
        stream::once(echo).boxed()
    })
}

pub(super) fn set(headers: &mut HeaderMap, name: &str, value: &str) {
    headers.insert(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
}
