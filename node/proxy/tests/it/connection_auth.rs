//! Tests that an upstream connection authenticated with NTLM or Negotiate is never shared with other clients (RFC 4559
//! §6).

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_proxy::model::{Action, Protocol, RouteSettings, SplitConfig};
use flotilla_spec::{ForwardAuth, Hedge, Mirror, Retry, RetryOn, UpstreamProtocol};
use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::mpsc,
    time::sleep,
};

use crate::{any_client::*, support::*};

/// The Base64 prefixes of the three NTLM messages.
const NEGOTIATE: &str = "TlRMTVNTUAAB";
const CHALLENGE: &str = "TlRMTVNTUAAC";
const AUTHENTICATE: &str = "TlRMTVNTUAAD";

/// The NTLM authentication state of one connection to a mock upstream server. The mock numbers its connections, and
/// includes the connection's number in its challenge. The client's reply to the challenge must end with `NUMBER.USER`.
struct Login {
    number: usize,
    is_challenged: bool,
    user: Option<String>,
}

impl Login {
    fn new() -> Login {
        static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
        Login { number: CONNECTIONS.fetch_add(1, SeqCst), is_challenged: false, user: None }
    }

    /// Processes a request's NTLM credentials, and returns the authenticated user, or else the challenge to send to the
    /// client.
    fn authenticate(&mut self, credentials: Option<&str>) -> Result<String, String> {
        let token = credentials.and_then(|value| value.split_whitespace().nth(1)).unwrap_or_default();
        let was_challenged = std::mem::replace(&mut self.is_challenged, token == NEGOTIATE);
        if self.is_challenged {
            self.user = None;
            return Err(format!("NTLM {CHALLENGE}{}", self.number));
        }
        if let Some(user) = token.strip_prefix(&format!("{AUTHENTICATE}{}.", self.number)) {
            self.user = was_challenged.then(|| user.to_owned());
        }
        self.user.clone().ok_or_else(|| "NTLM".to_owned())
    }
}

#[derive(Default)]
struct Counts {
    requests: AtomicUsize,
    /// Number of open connections to the test target on which NTLM credentials have been sent.
    with_login: AtomicUsize,
}

/// Starts a test target that responds with the name of the user who authenticated the connection with NTLM, before it
/// reads the request body.
async fn target() -> (Origin, Arc<Counts>) {
    let counts = Arc::<Counts>::default();
    let shared = Arc::clone(&counts);
    let origin = Origin::new(move |mut stream| {
        let counts = Arc::clone(&shared);
        Box::pin(async move {
            let (mut login, mut has_login) = (Login::new(), false);
            while let Ok(head) = read_head(&mut stream).await {
                let for_proxy = header_value(&head, "proxy-authorization");
                let credentials = for_proxy.or(header_value(&head, "authorization"));
                if credentials.is_some() && !std::mem::replace(&mut has_login, true) {
                    counts.with_login.fetch_add(1, SeqCst);
                }
                let denial = if for_proxy.is_some() { "407 x\r\nproxy" } else { "401 x\r\nwww" };
                let (status, body) = match login.authenticate(credentials) {
                    Ok(user) if head.starts_with("GET /busy ") => ("503 x".to_owned(), user),
                    Ok(user) => ("200 x".to_owned(), user),
                    Err(challenge) => (format!("{denial}-authenticate: {challenge}"), "denied".to_owned()),
                };
                if head.starts_with("GET /slow ") {
                    sleep(Duration::from_millis(50)).await;
                }
                let response = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                let mut upload = vec![
                    0;
                    header_value(&head, "content-length")
                        .map_or(0, |length| length.parse().unwrap())
                ];
                if stream.write_all(response.as_bytes()).await.is_err()
                    || stream.read_exact(&mut upload).await.is_err()
                {
                    break;
                }
                counts.requests.fetch_add(1, SeqCst);
            }
            counts.with_login.fetch_sub(usize::from(has_login), SeqCst);
        })
    })
    .await;
    (origin, counts)
}

/// Returns the NTLM token with which `user` responds to a server's challenge.
fn reply(challenge: &Response, user: &str) -> String {
    let header =
        ["www-authenticate", "proxy-authenticate"].iter().find_map(|name| challenge.headers.get(*name));
    let number = header.and_then(|value| value.to_str().unwrap().split_once(CHALLENGE));
    format!("{AUTHENTICATE}{}.{user}", number.unwrap_or_else(|| panic!("no challenge: {challenge:?}")).1)
}

async fn log_in_with(client: &Client, header: &str, scheme: &str, user: &str) {
    let challenge = client.get("/slow", &[(header, &format!("{scheme} {NEGOTIATE}"))]).await;
    let response = client.get("/slow", &[(header, &format!("{scheme} {}", reply(&challenge, user)))]).await;
    assert_eq!(response.body, user, "{header}: {scheme}");
}

async fn log_in(client: &Client, user: &str) {
    log_in_with(client, "authorization", "NTLM", user).await;
}

async fn assert_others_are_denied(site: &Site) {
    let other = site.client(Version::Http1).await;
    for _ in 0..4 {
        assert_eq!(other.get("/", &[]).await.status, 401);
    }
}

#[tokio::test]
async fn a_login_stays_with_its_client_and_closes_with_it() {
    let ((one, first), (other, second)) = (target().await, target().await);
    let site = Site::new(&[one.address, other.address], |app| {
        let hedge = Some(Hedge { after: Duration::from_millis(1), max: 1 });
        app.retry = Retry { attempts: 3, on: vec![RetryOn::GatewayError], hedge, ..Retry::default() };
    })
    .await;
    for version in VERSIONS {
        for (header, scheme) in
            [("authorization", "NTLM"), ("authorization", "nEgOtIaTe"), ("proxy-authorization", "ntlm")]
        {
            let (ann, bob) = (site.client(version).await, site.client(version).await);
            log_in_with(&ann, header, scheme, "ann").await;
            assert_eq!(bob.get("/", &[]).await.status, 401, "{version:?}");
            log_in_with(&bob, header, scheme, "bob").await;
            assert_eq!(
                ann.get("/busy", &[]).await.status,
                503,
                "the request must not be retried on an unauthenticated connection"
            );
            for (client, user) in [(&ann, "ann"), (&ann, "ann"), (&bob, "bob")] {
                assert_eq!(client.get("/slow", &[]).await.body, user, "{version:?}");
            }
            assert_others_are_denied(&site).await;
            drop((ann, bob));
            eventually("both connections close", || {
                first.with_login.load(SeqCst) + second.with_login.load(SeqCst) == 0
            })
            .await;
        }
    }
}

#[tokio::test]
async fn a_login_survives_a_split_and_rollouts_that_keep_its_target() {
    let ((one, _), (other, _), (new, _)) = (target().await, target().await, target().await);
    for version in VERSIONS {
        let mut site = Site::new(&[one.address], |app| {
            app.pools.insert("other".into(), pool(&[other.address]));
            let pools = vec![("default".to_owned(), 1), ("other".to_owned(), 1)];
            let to = Action::Split(SplitConfig { pools, sticky: None });
            app.routes = vec![RouteSettings { action: to, ..crate::route::route("all", "/") }];
        })
        .await;
        let ann = site.client(version).await;
        let challenge = ann.get("/", &[("authorization", &format!("NTLM {NEGOTIATE}"))]).await;
        site.roll_out(|app| {
            // The pools get other indexes and other settings.
            app.pools.insert("a".into(), pool(&[new.address]));
            app.pools.values_mut().for_each(|pool| pool.upstream.max_idle = 0);
        })
        .await;
        assert_eq!(
            ann.get("/", &[("authorization", &format!("NTLM {}", reply(&challenge, "ann")))]).await.body,
            "ann"
        );
        for _ in 0..10 {
            assert_eq!(ann.get("/", &[]).await.body, "ann", "{version:?}");
        }
        site.roll_out(|app| app.pools.values_mut().for_each(|old| *old = pool(&[new.address]))).await;
        assert_eq!(ann.get("/", &[]).await.status, 401, "a removed target gets no more requests");
        log_in(&ann, "ann").await;
    }
}

#[tokio::test]
async fn streams_share_the_login_of_their_connection_and_an_abandoned_one_does_no_lasting_harm() {
    let (origin, _) = target().await;
    let site = Site::new(&[origin.address], |_| ()).await;
    for version in [Version::Http2, Version::Http3] {
        let ann = site.client(version).await;
        let first = [("authorization", &*format!("NTLM {NEGOTIATE}"))];
        let challenges = [ann.get("/", &first).await, ann.get("/", &first).await];
        assert_eq!(
            ann.get("/", &[]).await.status,
            401,
            "this request must not come between a challenge and its reply"
        );
        for challenge in &challenges {
            assert_eq!(
                ann.get("/", &[("authorization", &format!("NTLM {}", reply(challenge, "ann")))]).await.body,
                "ann"
            );
        }
        for response in join_all((0..5).map(|_| ann.get("/", &[]))).await {
            assert_eq!(response.body, "ann", "{version:?}");
        }
        let (_abandoned, second) = (ann.get("/", &first).await, ann.get("/", &first).await);
        ann.get("/", &[("authorization", &format!("NTLM {}", reply(&second, "ann")))]).await;
        log_in(&ann, "ann").await;
    }
}

#[tokio::test]
async fn a_challenge_may_come_before_the_end_of_the_request_body() {
    let (origin, counts) = target().await;
    let site = Site::new(&[origin.address], |_| ()).await;
    for version in VERSIONS {
        let (ann, (body, chunks)) = (site.client(version).await, mpsc::channel(1));
        let headers = [("authorization", &*format!("NTLM {NEGOTIATE}")), ("expect", "100-continue")];
        let before = counts.requests.load(SeqCst);
        let challenge = ann.post(&headers, 4, chunks).await;
        body.try_send(Bytes::from_static(b"late")).unwrap();
        drop(body);
        eventually("the body arrives", || counts.requests.load(SeqCst) > before).await;
        assert_eq!(
            ann.get("/", &[("authorization", &format!("NTLM {}", reply(&challenge, "ann")))]).await.body,
            "ann"
        );
        eventually("the request is counted", || counts.requests.load(SeqCst) == before + 2).await;
    }
}

#[tokio::test]
async fn a_mirror_keeps_no_connection_that_carried_a_login() {
    let ((origin, _), (shadow, mirrored)) = (target().await, target().await);
    let site = Site::new(&[origin.address], |app| {
        app.pools.insert("shadow".into(), pool(&[shadow.address]));
        let mirror = Some(Mirror { pool: "shadow".into(), percent: 100, max_body_size: 100 });
        app.routes = vec![modified(crate::route::route("all", "/"), |it| it.spec.mirror = mirror)];
    })
    .await;
    let ann = site.client(Version::Http1).await;
    log_in(&ann, "ann").await;
    eventually("both mirrored requests arrive", || mirrored.requests.load(SeqCst) == 2).await;
    eventually("their connections close", || mirrored.with_login.load(SeqCst) == 0).await;
    assert_eq!(ann.get("/", &[]).await.body, "ann");
}

#[tokio::test]
async fn a_login_at_an_auth_service_authenticates_no_other_client() {
    let (origin, (service, _)) = (Origin::http("ann").await, target().await);
    let site = Site::new(&[origin.address], |app| {
        app.pools.insert("auth".into(), pool(&[service.address]));
        app.access.forward_pool = Some("auth".into());
        app.access.spec.forward =
            Some(ForwardAuth { path: "/".into(), timeout: TIMEOUT, ..ForwardAuth::default() });
    })
    .await;
    let ann = site.client(Version::Http2).await;
    log_in(&ann, "ann").await;
    assert_others_are_denied(&site).await;
    assert_eq!(ann.get("/", &[]).await.status, 200);
}

#[tokio::test]
async fn the_clients_of_a_trusted_proxy_do_not_share_a_login() {
    let (origin, _) = target().await;
    let site = Site::new(&[origin.address], |app| {
        app.ports[0].listen.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()]
    })
    .await;
    let front = site.client(Version::Http1).await;
    let (ann, bob) = (("x-forwarded-for", "192.0.2.1"), ("x-forwarded-for", "192.0.2.2"));
    let challenge = front.get("/", &[ann, ("authorization", &format!("NTLM {NEGOTIATE}"))]).await;
    front.get("/", &[ann, ("authorization", &format!("NTLM {}", reply(&challenge, "ann")))]).await;
    assert_eq!(front.get("/", &[bob]).await.status, 401);
    assert_eq!(front.get("/", &[ann]).await.body, "ann");
}

#[tokio::test]
async fn an_http2_connection_with_a_login_is_not_shared_either() {
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let (mut connection, mut login) = (h2::server::handshake(stream).await.unwrap(), Login::new());
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let credentials = request.headers().get("authorization").map(|value| value.to_str().unwrap());
                let (response, body) = match login.authenticate(credentials) {
                    Ok(user) => (http::Response::builder(), user),
                    Err(challenge) => (
                        http::Response::builder().status(401).header("www-authenticate", challenge),
                        String::new(),
                    ),
                };
                respond
                    .send_response(response.body(()).unwrap(), false)
                    .unwrap()
                    .send_data(Bytes::from(body), true)
                    .unwrap();
            }
        })
    })
    .await;
    let site = Site::new(&[origin.address], |app| {
        app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2
    })
    .await;
    assert_others_are_denied(&site).await;
    let ann = site.client(Version::Http1).await;
    log_in(&ann, "ann").await;
    assert_others_are_denied(&site).await;
    assert_eq!(ann.get("/", &[]).await.body, "ann");
}

#[tokio::test]
async fn a_parked_client_keeps_its_login() {
    let (origin, _) = target().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut ann = connect(listen).await;
    let request = |token: &str| format!("GET / HTTP/1.1\r\nhost: a\r\nAUTHORIZATION: NTLM\t{token}\r\n\r\n");
    send(&mut ann, request(NEGOTIATE)).await;
    let challenge = read_response(&mut ann).await.0;
    let number = header_value(&challenge, "www-authenticate").unwrap().split_once(CHALLENGE).unwrap().1;
    // A connection is parked after two idle seconds.
    sleep(Duration::from_millis(2500)).await;
    send(&mut ann, request(&format!("{AUTHENTICATE}{number}.ann"))).await;
    assert_eq!(read_response(&mut ann).await.1, "ann");
}
