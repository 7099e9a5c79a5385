//! The test clients that send traffic to the test deployment's HTTP and gRPC apps.

use std::{io::Read as _, sync::LazyLock};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use flotilla_chaos_tests::origin::pattern::Pattern;
use http::{Method, Response};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    Session,
    http::{CHUNK, Http, Version},
};
use crate::production::{
    pki::{API_KEY, STEADY_LOGIN},
    targets::{self, STAFF_COOKIE},
};

/// The test data that HTTP clients upload as request bodies and expect as the body of downloads.
static FILE: LazyLock<Bytes> = LazyLock::new(|| {
    let (mut pattern, mut bytes) = (Pattern::default(), Vec::new());
    while bytes.len() < 1 << 20 {
        bytes.extend_from_slice(pattern.next(u64::MAX));
    }
    bytes.into()
});

pub(super) async fn redirect(session: &mut Session) -> Result<()> {
    let response = Http::new(session, Version::Plain, "www.example.com").get("/page", &[]).await?;
    ensure!(response.status().is_redirection(), "status {}", response.status());
    expect_header(&response, "location", "https://www.example.com/page")
}

pub(super) async fn www(session: &mut Session, version: Version) -> Result<()> {
    let mut http = Http::new(session, version, "www.example.com");
    for _ in 0..http.session.rounds() {
        let path = unique_path(http.session);
        // The forged header must not reach the target.
        let mut response =
            http.get(&path, &[("accept-encoding", "gzip"), ("x-forwarded-for", "192.0.2.66")]).await?;
        expect_status(&response, 200)?;
        expect_header(&response, "content-encoding", "gzip")?;
        expect_header(&response, "x-content-type-options", "nosniff")?;
        let mut page = Vec::new();
        flate2::read::GzDecoder::new(&response.body()[..]).read_to_end(&mut page)?;
        *response.body_mut() = page.into();
        expect_page(http.session, &response, "www", &path)?;
        http.session.pause().await;
    }
    if http.session.is_probe() && version == Version::H2 {
        expect_body(&http.get("/robots.txt", &[]).await?, 200, b"User-agent: *\nAllow: /\n")?;
        expect_header(&http.get("/shop", &[]).await?, "location", "https://shop.example.com/")?;
        expect_body(&http.get("/assets/site.css", &[]).await?, 200, b"body {}")?;
        expect_header(&http.get("/legal/", &[]).await?, "content-type", "text/html; charset=utf-8")?;
        expect_body(
            &http.get("/legal/assets/text-4f9c2a1b.css", &[]).await?,
            200,
            b"body { max-width: 40em }\n",
        )?;
        expect_body(&http.get("/broken", &[]).await?, 500, b"<h1>Back soon</h1>")?;
    }
    if http.session.is_probe() {
        drop(http);
        let of_www = session.certificate.take();
        let response = Http::new(session, version, "www.customer.example").get("/robots.txt", &[]).await?;
        expect_status(&response, 200).context("for a customer's domain")?;
        session.certificate = of_www;
    }
    Ok(())
}

pub(super) async fn shop(session: &mut Session) -> Result<()> {
    let path = unique_path(session);
    let response = Http::new(session, Version::H1, "shop.example.com").get(&path, &[]).await?;
    expect_page(session, &response, "shop", &path)
}

pub(super) async fn api(session: &mut Session) -> Result<()> {
    let bearer = format!("Bearer {}", session.credentials.token);
    let mut http = Http::new(session, Version::H2, "api.example.com");
    for _ in 0..http.session.rounds().min(3) {
        let path = unique_path(http.session);
        let response = http.get(&format!("/v1{path}"), &[("authorization", &bearer)]).await?;
        expect_page(http.session, &response, "api", &path)?;
        expect_header(&response, "x-real-ip", &http.session.client_address().to_string())?;
        expect_header(&response, "x-api-key", API_KEY)?;
        expect_header(&response, "cache-control", "no-store")?;
        http.session.pause().await;
    }
    if http.session.is_probe() {
        expect_status(&http.get("/v1/", &[]).await?, 401).context("without a token")?;
        api_policies(&mut http, &bearer).await?;
    }
    Ok(())
}

async fn api_policies(http: &mut Http<'_>, bearer: &str) -> Result<()> {
    let (shop, partner) = ("https://shop.example.com", "https://a.partner.example");
    let preflight = [("origin", shop), ("access-control-request-method", "PUT")];
    expect_status(&http.send(Method::OPTIONS, "/v1/a", &preflight, Vec::new()).await?, 204)
        .context("preflight")?;
    let response = http.get("/v1/a", &[("authorization", bearer), ("origin", shop)]).await?;
    expect_header(&response, "access-control-allow-origin", shop)?;
    expect_header(&response, "x-user", "ann")?;
    let response = http.get("/partner/a", &[("authorization", bearer), ("origin", partner)]).await?;
    expect_status(&response, 401).context("without an API key")?;
    expect_header(&response, "access-control-allow-origin", partner)?;
    let response =
        http.send(Method::POST, "/feeds/a", &[("x-api-key", API_KEY)], vec![FILE.slice(..100)]).await?;
    expect_status(&response, 200).context("with an API key")?;
    expect_header(&response, "ratelimit-policy", "\"partner.2\";q=5000;w=60")?;
    let cookie = response.headers().get("set-cookie").context("no sticky cookie")?.to_str()?;
    let cookie = cookie.split(';').next().unwrap_or_default();
    let response = http.get("/feeds/a", &[("x-api-key", API_KEY), ("cookie", cookie)]).await?;
    ensure!(!response.headers().contains_key("set-cookie"), "the sticky cookie {cookie} was replaced");
    let response = http.get("/help", &[]).await?;
    expect_body(&response, 200, targets::page("help", "/help").as_bytes())
        .context("the app with discovered targets")?;
    let response = http.get("/docs/assets/site.css", &[("cookie", STAFF_COOKIE)]).await?;
    expect_body(&response, 200, targets::page("www", "/assets/site.css").as_bytes())
        .context("a shared file")?;
    let response = http.get("/docs/intro", &[("cookie", STAFF_COOKIE)]).await?;
    expect_status(&response, 200).context("a page with a cookie")?;
    ensure!(!response.headers().contains_key("age"), "a request with a cookie was served from the cache");
    let response = http.get("/docs/intro", &[]).await?;
    expect_body(&response, 200, targets::page("www", "/intro").as_bytes()).context("the app below /docs")
}

pub(super) async fn download(session: &mut Session, version: Version) -> Result<()> {
    let size = session.rounds() * CHUNK;
    let mut http = Http::new(session, version, "files.example.com").reading_slowly();
    let response = http.get(&format!("/bytes/{size}"), &[("authorization", &basic(STEADY_LOGIN))]).await?;
    expect_body(&response, 200, &FILE[..size])
}

pub(super) async fn upload(session: &mut Session, version: Version) -> Result<()> {
    let file = FILE.slice(..session.rounds() * CHUNK);
    let chunks = file.chunks(CHUNK).map(|chunk| file.slice_ref(chunk)).collect();
    let mut http = Http::new(session, version, "files.example.com");
    let response =
        http.send(Method::POST, "/upload", &[("authorization", &basic(STEADY_LOGIN))], chunks).await?;
    expect_body(&response, 200, format!("{} {:08x}\n", file.len(), crc32fast::hash(&file)).as_bytes())
}

/// Returns the HTTP status with which the app `files` responds to a request with this Basic auth user and password.
pub(in crate::production) async fn login(session: &mut Session, login: (&str, &str)) -> Result<u16> {
    let mut http = Http::new(session, Version::H1, "files.example.com");
    Ok(http.get("/", &[("authorization", &basic(login))]).await?.status().as_u16())
}

pub(super) async fn admin(session: &mut Session) -> Result<()> {
    let mut http = Http::new(session, Version::H1, "admin.internal");
    for _ in 0..http.session.rounds() {
        let path = unique_path(http.session);
        let response = http.get(&path, &[("cookie", STAFF_COOKIE)]).await?;
        expect_page(http.session, &response, "admin", &path)?;
        expect_header(&response, "x-user", "ann")?;
        http.session.pause().await;
    }
    if http.session.is_probe() {
        expect_status(&http.get("/", &[]).await?, 401).context("without a cookie")?;
        session.has_client_certificate = false;
        // Not through hyper, which can wait forever for a request that is queued just as its connection fails.
        let stream = session.connect_tcp().await?;
        let mut stream = session.start_tls(stream, "admin.internal", "http/1.1").await?;
        let request = format!("GET / HTTP/1.1\r\nhost: admin.internal\r\ncookie: {STAFF_COOKIE}\r\n\r\n");
        let response = async { stream.write_all(request.as_bytes()).await.and(stream.read_u8().await) }.await;
        ensure!(response.is_err(), "a client without a certificate got a response");
    }
    Ok(())
}

pub(super) async fn reports(session: &mut Session) -> Result<()> {
    let mut http = Http::new(session, Version::Plain, "reports.internal");
    for _ in 0..http.session.rounds().div_ceil(2) {
        let path = unique_path(http.session);
        let response = http.get(&path, &[]).await?;
        expect_page(http.session, &response, "reports", &path)?;
        expect_body(&http.get("/debug/heap", &[]).await?, 403, b"blocked\n")?;
        http.session.pause().await;
        http.session.pause().await;
    }
    if http.session.is_probe() {
        expect_status(&http.get("/debug/version", &[]).await?, 200)
            .context("on the route without filters")?;
    }
    Ok(())
}

pub(super) async fn grpc_calls(session: &mut Session) -> Result<()> {
    let mut http = Http::new(session, Version::H2, "orders.internal");
    for _ in 0..http.session.rounds() {
        grpc(&mut http, 1, STAFF_COOKIE).await?;
        http.session.pause().await;
    }
    if http.session.is_probe() {
        ensure!(grpc(&mut http, 1, "session=unknown").await.is_err(), "ext_authz was not applied");
    }
    Ok(())
}

pub(super) async fn grpc_stream(session: &mut Session) -> Result<()> {
    let count = session.rounds();
    grpc(&mut Http::new(session, Version::H2, "orders.internal"), count, STAFF_COOKIE).await
}

/// Calls a server-streaming gRPC method that returns `count` messages.
async fn grpc(http: &mut Http<'_>, count: usize, cookie: &str) -> Result<()> {
    let message = targets::frame(unique_path(http.session).as_bytes());
    let count_header = count.to_string();
    let headers = [
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("cookie", cookie),
        ("x-count", &count_header),
    ];
    let response = http.send(Method::POST, "/shop.Orders/Watch", &headers, vec![message.clone()]).await?;
    expect_header(&response, "grpc-status", "0")?;
    expect_body(&response, 200, &message.repeat(count))
}

/// Returns a request path that no other test session uses, so that a response delivered to the wrong request is
/// detected.
pub(super) fn unique_path(session: &Session) -> String {
    format!("/{}/{}", session.id, session.sent)
}

fn basic((user, password): (&str, &str)) -> String {
    format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
}

pub(super) fn expect_page(
    session: &mut Session,
    response: &Response<Bytes>,
    app: &str,
    path: &str,
) -> Result<()> {
    expect_body(response, 200, targets::page(app, path).as_bytes())?;
    session.version = Some(response.headers().get("x-version").context("no x-version")?.to_str()?.parse()?);
    // After a PROXY header, the balancer's address may follow the client's in the list.
    let forwarded = response.headers().get("x-forwarded-for").context("no x-forwarded-for")?.to_str()?;
    let client = session.client_address().to_string();
    ensure!(
        forwarded.split(',').next() == Some(&client),
        "the target saw the client {forwarded}, not {client}"
    );
    Ok(())
}

pub(super) fn expect_status(response: &Response<Bytes>, status: u16) -> Result<()> {
    let start = String::from_utf8_lossy(&response.body()[..response.body().len().min(200)]);
    ensure!(response.status() == status, "expected status {status}, got {}: {start:?}", response.status());
    Ok(())
}

pub(super) fn expect_header(response: &Response<Bytes>, name: &str, value: &str) -> Result<()> {
    let headers = response.headers();
    ensure!(
        headers.get(name).is_some_and(|found| found == value),
        "expected `{name}: {value}` in {headers:?}"
    );
    Ok(())
}

fn expect_body(response: &Response<Bytes>, status: u16, body: &[u8]) -> Result<()> {
    expect_status(response, status)?;
    ensure!(response.body() == body, "wrong body: {} bytes, expected {}", response.body().len(), body.len());
    Ok(())
}
