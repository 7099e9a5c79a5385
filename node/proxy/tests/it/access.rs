//! Tests authentication and request signing: Basic auth, JWT, forward auth, `ext_authz`, and request signers.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use flotilla_proxy::{
    App, Extensions, Proxy, ProxyConfig, Sign, Signers, UnsignedRequest,
    model::{
        AccessSettings,
        Protocol::{Http, Tcp},
    },
};
use flotilla_spec::{
    Access, Basic, ExtAuthz, ForwardAuth, Jwt, JwtAlgorithm, UpstreamHost, UpstreamProtocol,
};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use prost::Message;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData as _};
use rustls::pki_types::{PrivatePkcs1KeyDer, pem::PemObject as _};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
};

use crate::{support::*, tls_support::TestCa};

/// Starts an origin that sends each request head back as the response body.
async fn head_echo_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let reply = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{head}", head.len());
                send(&mut stream, reply).await;
            }
        })
    })
    .await
}

async fn serve_with_auth(change: impl FnOnce(&mut App)) -> (Proxy, Origin, SocketAddr) {
    let (proxy, origin) = (proxy(), head_echo_origin().await);
    let (mut config, listen) = app(Http, &[origin.address]);
    change(&mut config);
    serve(&proxy, &config).await;
    (proxy, origin, listen)
}

/// Sends a GET with these header lines, and returns the status, head and body of the response.
async fn get_with_headers(client: &mut TcpStream, headers: &str) -> (u16, String, String) {
    send(client, format!("GET /a?b HTTP/1.1\r\nhost: web.test\r\n{headers}\r\n")).await;
    let (head, body) = read_response(client).await;
    (status(&head), head, body)
}

#[tokio::test]
async fn basic_auth_accepts_only_the_correct_password() {
    let users = [("ann".to_owned(), bcrypt::hash("secret", 4).unwrap())].into();
    let (_proxy, _origin, listen) =
        serve_with_auth(|app| app.access.spec.basic = Some(Basic { users, ..Basic::default() })).await;
    let basic = |text: &str| format!("authorization: Basic {}\r\n", STANDARD.encode(text));
    let mut client = connect(listen).await;
    for _again in 0..2 {
        let (status, head, _) = get_with_headers(&mut client, "").await;
        assert_eq!(status, 401);
        let challenge = header_value(&head, "www-authenticate");
        assert_eq!(challenge, Some("Basic realm=\"restricted\", charset=\"UTF-8\""));
        assert_eq!(get_with_headers(&mut client, &basic("ann:guess")).await.0, 401);
        assert_eq!(get_with_headers(&mut client, &basic("eve:secret")).await.0, 401);
        assert_eq!(
            get_with_headers(&mut client, &basic("ann:secret")).await.0,
            200,
            "on the same connection"
        );
    }
}

#[tokio::test]
async fn hashes_from_a_file_are_used_and_invalid_auth_config_is_rejected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let hash = bcrypt::hash("secret", 4).unwrap();
    std::fs::write(file.path(), format!("# staff\n\nann:{hash}\n")).unwrap();
    let basic = password_file(file.path());
    let (proxy, _origin, listen) = serve_with_auth(|app| app.access = basic).await;
    let mut client = connect(listen).await;
    let field = format!("authorization: Basic {}\r\n", STANDARD.encode("ann:secret"));
    assert_eq!(get_with_headers(&mut client, &field).await.0, 200);
    let (mut other, _) = app(Http, &["127.0.0.1:1".parse().unwrap()]);
    other.app = "other".into();
    let users = [("bob".to_owned(), "secret".to_owned())].into();
    other.access.spec.basic = Some(Basic { users, ..Basic::default() });
    let error = proxy.prepare(other).await.unwrap_err().to_string();
    assert!(error.contains("user `bob`: not a bcrypt hash"), "{error}");
    // HTTP access rules are rejected on a TCP port, which has no requests to apply them to.
    let (mut plain, _) = app(Tcp, &["127.0.0.1:1".parse().unwrap()]);
    plain.app = "plain".into();
    plain.access.spec.signer = Some("s".to_owned());
    let error = proxy.prepare(plain).await.unwrap_err().to_string();
    assert!(error.contains("authentication and signing require all ports to be HTTP"), "{error}");
}

#[tokio::test]
async fn the_password_file_is_reloaded_when_it_changes() {
    let directory = tempfile::TempDir::new().unwrap();
    let path = directory.path().join("users");
    let write = |content: &str| {
        let temp = directory.path().join("fresh");
        std::fs::write(&temp, content).unwrap();
        std::fs::rename(&temp, &path).unwrap();
    };
    let line = |name: &str, password: &str| format!("{name}:{}\n", bcrypt::hash(password, 4).unwrap());
    write(&line("ann", "old"));
    let basic = password_file(&path);
    let (proxy, origin, listen) = serve_with_auth(|app| app.access = basic.clone()).await;
    let mut client = connect(listen).await;
    let basic_header = |text: &str| format!("authorization: Basic {}\r\n", STANDARD.encode(text));
    assert_eq!(get_with_headers(&mut client, &basic_header("ann:old")).await.0, 200);
    assert_eq!(get_with_headers(&mut client, &basic_header("bob:new")).await.0, 401);
    // Cached verification results are dropped with the password's hash, also for open connections.
    write(&line("bob", "new"));
    let mut wait_for_status = async |text: &str, status: u16| {
        let deadline = tokio::time::Instant::now() + 3 * TIMEOUT;
        while get_with_headers(&mut client, &basic_header(text)).await.0 != status {
            assert!(tokio::time::Instant::now() < deadline, "{text} never {status}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    wait_for_status("bob:new", 200).await;
    wait_for_status("ann:old", 401).await;
    // A file without a usable line admits nobody, and no new version starts with it.
    write("rubbish\n");
    let (mut app, _) = app(Http, &[origin.address]);
    (app.generation, app.access) = (2, basic);
    let error = proxy.prepare(app.clone()).await.unwrap_err().to_string();
    assert!(error.contains("users:1: not `name:hash`"), "{error}");
    wait_for_status("bob:new", 401).await;
    write(&[line("ann", "old"), line("bob", "new")].concat());
    wait_for_status("ann:old", 200).await;
    wait_for_status("bob:new", 200).await;
}

/// Starts a JWKS server. Also returns its current HMAC secrets by key id, and its request count.
async fn jwks_server() -> (Origin, Arc<Mutex<Vec<(&'static str, &'static str)>>>, Arc<AtomicUsize>) {
    let keys = Arc::new(Mutex::new(vec![("one", "first")]));
    let fetches = Arc::<AtomicUsize>::default();
    let (key_set, count) = (Arc::clone(&keys), Arc::clone(&fetches));
    let origin = Origin::new(move |mut stream| {
        let (key_set, count) = (Arc::clone(&key_set), Arc::clone(&count));
        Box::pin(async move {
            let Ok(_) = read_head(&mut stream).await else { return };
            count.fetch_add(1, SeqCst);
            let keys: Vec<_> = key_set
                .lock()
                .unwrap()
                .iter()
                .map(|(kid, secret)| {
                    let k = URL_SAFE_NO_PAD.encode(secret);
                    json!({ "kty": "oct", "kid": kid, "k": k })
                })
                .collect();
            let body = json!({ "keys": keys }).to_string();
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            send(&mut stream, head).await;
        })
    })
    .await;
    (origin, keys, fetches)
}

fn bearer(kid: &str, secret: &str, expires: u64) -> String {
    let header = Header { kid: Some(kid.to_owned()), ..Header::default() };
    let claims = json!({ "iss": "id", "aud": "web", "exp": expires });
    let token = encode(&header, &claims, &EncodingKey::from_secret(secret.as_bytes()).unwrap()).unwrap();
    format!("authorization: Bearer {token}\r\n")
}

#[tokio::test]
async fn jwts_are_verified_with_a_jwks_that_is_refetched_for_unknown_keys() {
    let (server, keys, fetches) = jwks_server().await;
    let jwt = Jwt {
        jwks: format!("http://{}/keys", server.address),
        issuer: Some("id".to_owned()),
        audience: vec!["web".to_owned()],
        algorithms: vec![JwtAlgorithm::Hs256],
        refresh_floor: Duration::from_millis(50),
        timeout: TIMEOUT,
        ..Jwt::default()
    };
    let (proxy, _origin, listen) = serve_with_auth(|app| app.access.spec.jwt = Some(jwt.clone())).await;
    let mut client = connect(listen).await;
    let later = jsonwebtoken::get_current_timestamp() + 600;
    // The first request waits for the first keys.
    assert_eq!(get_with_headers(&mut client, &bearer("one", "first", later)).await.0, 200);
    assert_eq!(get_with_headers(&mut client, &bearer("one", "other", later)).await.0, 401);
    let before = fetches.load(SeqCst);
    assert_eq!(get_with_headers(&mut client, &bearer("one", "first", later - 1200)).await.0, 401);
    let (code, head, _) = get_with_headers(&mut client, "").await;
    assert_eq!((code, header_value(&head, "www-authenticate")), (401, Some("Bearer")));
    assert_eq!(fetches.load(SeqCst), before, "no newer key would help");
    // An unknown key id makes the proxy fetch the JWKS for the first token that uses it.
    keys.lock().unwrap().push(("two", "second"));
    assert_eq!(get_with_headers(&mut client, &bearer("two", "second", later)).await.0, 200);
    assert_eq!(get_with_headers(&mut client, &bearer("three", "third", later)).await.0, 401);
    // Without a JWKS no token can be verified, so the response is 503.
    let (mut other, listen) = app(Http, &["127.0.0.1:1".parse().unwrap()]);
    other.app = "other".into();
    let jwks = "http://127.0.0.1:1/keys".to_owned();
    other.access.spec.jwt = Some(Jwt { jwks, timeout: Duration::from_millis(200), ..jwt });
    serve(&proxy, &other).await;
    let mut client = connect(listen).await;
    assert_eq!(get_with_headers(&mut client, &bearer("one", "first", later)).await.0, 503);
}

#[tokio::test]
async fn a_jwks_file_is_loaded_before_the_first_request_and_reloaded_when_it_changes() {
    let directory = tempfile::TempDir::new().unwrap();
    let path = directory.path().join("keys.json");
    let write = |content: &str| {
        let temp = directory.path().join("fresh");
        std::fs::write(&temp, content).unwrap();
        std::fs::rename(&temp, &path).unwrap();
    };
    let key =
        |kid: &str, secret: &str| json!({ "kty": "oct", "kid": kid, "k": URL_SAFE_NO_PAD.encode(secret) });
    let jwt = Jwt {
        jwks: path.to_str().unwrap().to_owned(),
        algorithms: vec![JwtAlgorithm::Hs256],
        refresh_floor: Duration::from_millis(50),
        ..Jwt::default()
    };
    // Preparing an app fails if its JWKS file is missing or invalid, because no client could authenticate.
    let proxy = proxy();
    let origin = head_echo_origin().await;
    let (mut config, listen) = app(Http, &[origin.address]);
    config.access.spec.jwt = Some(jwt);
    let error = proxy.prepare(config.clone()).await.unwrap_err().to_string();
    assert!(error.contains("keys.json: No such file"), "{error}");
    write("<html>");
    let error = proxy.prepare(config.clone()).await.unwrap_err().to_string();
    assert!(error.contains("keys.json: invalid JWKS"), "{error}");
    write(&format!("\u{feff}{}", json!({ "keys": [key("one", "first"), { "kty": "future" }] })));
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    let later = jsonwebtoken::get_current_timestamp() + 600;
    assert_eq!(get_with_headers(&mut client, &bearer("one", "first", later)).await.0, 200);
    // A key that was removed is refused once the file has changed.
    write(&json!({ "keys": [key("two", "second")] }).to_string());
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while get_with_headers(&mut client, &bearer("one", "first", later)).await.0 != 401 {
        assert!(tokio::time::Instant::now() < deadline, "the file was not reloaded");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(get_with_headers(&mut client, &bearer("two", "second", later)).await.0, 200);
    // No new app is prepared with a broken file.
    write("{}");
    config.generation = 2;
    assert!(proxy.prepare(config).await.is_err());
}

/// A test key pair: the private key signs JWTs, and the public key is published in the JWKS.
struct JwtSigner {
    algorithm: Algorithm,
    private: EncodingKey,
    public: Value,
}

impl JwtSigner {
    /// Creates a test JWT signer from an RSA key in PKCS #1 PEM format, as `openssl genrsa -traditional 2048` writes
    /// it.
    fn rsa(pem: &[u8]) -> JwtSigner {
        let key = PrivatePkcs1KeyDer::from_pem_slice(pem).unwrap();
        let der = key.secret_pkcs1_der();
        // RFC 8017 §A.1.2: a sequence of the version, a modulus of 257 bytes of which the first is 0, the exponent.
        assert_eq!((&der[4..12], &der[268..273]), (&[2, 1, 0, 2, 0x82, 1, 1, 0][..], &[2, 3, 1, 0, 1][..]));
        let b64 = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let public = json!({ "kty": "RSA", "n": b64(&der[12..268]), "e": b64(&[1, 0, 1]) });
        JwtSigner { algorithm: Algorithm::RS256, private: EncodingKey::from_rsa_der(der), public }
    }

    fn ecdsa() -> JwtSigner {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let (x, y) = key.der_bytes()[1..].split_at(32);
        let b64 = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let public = json!({ "kty": "EC", "crv": "P-256", "x": b64(x), "y": b64(y) });
        JwtSigner {
            algorithm: Algorithm::ES256,
            private: EncodingKey::from_ec_der(&key.serialize_der()),
            public,
        }
    }

    /// Returns the public key as a JWK with the key id `kid`.
    fn jwk(&self, kid: &str) -> Value {
        let mut public = self.public.clone();
        public["kid"] = kid.into();
        public
    }

    fn bearer(&self, kid: &str) -> String {
        let header = Header { kid: Some(kid.to_owned()), ..Header::new(self.algorithm) };
        let claims = json!({ "exp": jsonwebtoken::get_current_timestamp() + 600 });
        format!("authorization: Bearer {}\r\n", encode(&header, &claims, &self.private).unwrap())
    }
}

#[tokio::test]
async fn a_jwks_is_fetched_over_verified_https_and_keys_rotate_while_in_use() {
    let first = JwtSigner::rsa(include_bytes!("../testdata/rsa-1.pem"));
    let second = JwtSigner::rsa(include_bytes!("../testdata/rsa-2.pem"));
    let (ec_key, other_ec_key) = (JwtSigner::ecdsa(), JwtSigner::ecdsa());
    let ca = TestCa::new();
    ca.issue("keys", &["127.0.0.1"]);
    let acceptor = ca.acceptor("keys");
    let keys = Arc::new(Mutex::new(vec![first.jwk("a"), ec_key.jwk("c")]));
    let key_set = Arc::clone(&keys);
    let server = Origin::new(move |stream| {
        let (acceptor, key_set) = (acceptor.clone(), Arc::clone(&key_set));
        Box::pin(async move {
            // Clients that do not trust the certificate end the handshake.
            let Ok(mut stream) = acceptor.accept(stream).await else { return };
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let Ok(byte) = stream.read_u8().await else { return };
                request.push(byte);
            }
            let body = json!({ "keys": *key_set.lock().unwrap() }).to_string();
            let reply = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(reply.as_bytes()).await.unwrap();
            // The proxy may have closed the connection already.
            let _gone = stream.shutdown().await;
        })
    })
    .await;
    let (_directory, known_ca) = ca.root_file();
    let jwt = Jwt {
        jwks: format!("https://{}/keys", server.address),
        refresh_floor: Duration::from_millis(50),
        timeout: TIMEOUT,
        ..Jwt::default()
    };
    let (proxy, origin, listen) = serve_with_auth(|app| {
        (app.access.spec.jwt, app.access.files.jwks_ca) = (Some(jwt.clone()), Some(known_ca.clone()))
    })
    .await;
    let mut client = connect(listen).await;
    for (what, headers, expected) in [
        ("RS256", first.bearer("a"), 200),
        ("ES256", ec_key.bearer("c"), 200),
        ("RS256, another key", second.bearer("a"), 401),
        ("ES256, another key", other_ec_key.bearer("c"), 401),
        ("RS256 with the id of an ES256 key", first.bearer("c"), 401),
        ("ES256 with the id of an RS256 key", ec_key.bearer("a"), 401),
        ("a key that is not published yet", second.bearer("b"), 401),
    ] {
        assert_eq!(get_with_headers(&mut client, &headers).await.0, expected, "{what}");
    }
    // A second key is added, and later the first one is removed.
    *keys.lock().unwrap() = vec![second.jwk("b"), first.jwk("a")];
    assert_eq!(get_with_headers(&mut client, &second.bearer("b")).await.0, 200);
    assert_eq!(
        get_with_headers(&mut client, &first.bearer("a")).await.0,
        200,
        "both are valid during rotation"
    );
    *keys.lock().unwrap() = vec![second.jwk("b")];
    // A token with an unknown key makes the proxy fetch the key set again.
    assert_eq!(get_with_headers(&mut client, &ec_key.bearer("c")).await.0, 401);
    assert_eq!(get_with_headers(&mut client, &first.bearer("a")).await.0, 401, "the key was removed");
    assert_eq!(get_with_headers(&mut client, &second.bearer("b")).await.0, 200);
    // A JWKS server with a certificate from another CA is not trusted.
    let (directory, other_ca) = TestCa::new().root_file();
    let (mut other, listen) = app(Http, &[origin.address]);
    other.app = "other".into();
    other.access.files.jwks_ca = Some(other_ca.clone());
    let jwt = Jwt { timeout: Duration::from_millis(200), ..jwt };
    other.access.spec.jwt = Some(jwt);
    serve(&proxy, &other).await;
    let mut client = connect(listen).await;
    assert_eq!(get_with_headers(&mut client, &second.bearer("b")).await.0, 503);
    // The server is trusted once its CA is in the file, which is reloaded.
    let replace = |content: &str| {
        let temp = directory.path().join("fresh");
        std::fs::write(&temp, content).unwrap();
        std::fs::rename(&temp, &other_ca).unwrap();
    };
    replace(&std::fs::read_to_string(&known_ca).unwrap());
    let until_trusted = async {
        loop {
            match get_with_headers(&mut client, &second.bearer("b")).await.0 {
                200 => break,
                status => assert_eq!(status, 503),
            }
        }
    };
    tokio::time::timeout(TIMEOUT, until_trusted).await.expect("the keys are fetched");
    // Preparing an app with an invalid CA file fails; the serving app keeps the previous CA certificates.
    replace("no certificate");
    other.generation += 1;
    assert!(proxy.prepare(other).await.unwrap_err().to_string().contains("ca.pem"));
    assert_eq!(get_with_headers(&mut client, &second.bearer("b")).await.0, 200);
}

/// Starts a forward auth service that the `x-say` header controls: `pass` allows the request, `silence` never responds,
/// `error` sends an invalid response, and anything else redirects.
async fn forward_auth_service() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let uri = header_value(&head, "x-forwarded-uri").unwrap_or_default();
                let method = header_value(&head, "x-forwarded-method").unwrap_or_default();
                let reply = match header_value(&head, "x-say") {
                    Some("pass") => format!(
                        "HTTP/1.1 200 OK\r\nx-user: ann\r\nx-asked: {method} {uri}\r\ncontent-length: 2\r\n\r\nok"
                    ),
                    Some("silence") => return hold(stream).await,
                    Some("error") => "nonsense\r\n\r\n".to_owned(),
                    _ => "HTTP/1.1 302 Found\r\nlocation: /login\r\ncontent-length: 5\r\n\r\nlogin".to_owned(),
                };
                send(&mut stream, reply).await;
            }
        })
    })
    .await
}

#[tokio::test]
async fn forward_auth_authorizes_requests_and_sets_the_user_header() {
    let service = forward_auth_service().await;
    let forward = ForwardAuth {
        path: "/verify".to_owned(),
        copy: vec!["x-user".to_owned(), "x-asked".to_owned()],
        timeout: TIMEOUT,
        ..ForwardAuth::default()
    };
    let (proxy, origin) = (proxy(), head_echo_origin().await);
    let (mut config, listen) = app(Http, &[origin.address]);
    config.pools.insert("auth".to_owned(), pool(&[service.address]));
    config.access = forward_auth(forward);
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    for _again in 0..2 {
        let (status, _, forwarded) = get_with_headers(&mut client, "x-say: pass\r\nx-user: root\r\n").await;
        assert_eq!(status, 200);
        assert_eq!(header_value(&forwarded, "x-user"), Some("ann"), "{forwarded}");
        assert!(!forwarded.contains("root"), "{forwarded}");
        assert_eq!(header_value(&forwarded, "x-asked"), Some("GET /a?b"), "{forwarded}");
        let (status, head, body) = get_with_headers(&mut client, "").await;
        assert_eq!((status, header_value(&head, "location"), body.as_str()), (302, Some("/login"), "login"));
    }
    assert_eq!(service.accepted(), 1, "one connection is enough");
    // Only the silent service has a short timeout.
    for (mode, timeout) in [("silence", Duration::from_millis(200)), ("error", TIMEOUT * 3)] {
        config.generation += 1;
        config.access.spec.forward.as_mut().unwrap().timeout = timeout;
        serve(&proxy, &config).await;
        let (status, head, _) = get_with_headers(&mut client, &format!("x-say: {mode}\r\n")).await;
        assert_eq!((status, header_value(&head, "retry-after")), (503, Some("1")), "{mode}");
    }
    // The request body is read after the auth decision, and is sent only to the endpoint.
    send(&mut client, "POST / HTTP/1.1\r\nhost: a\r\nx-say: pass\r\ncontent-length: 0\r\n\r\n").await;
    assert_eq!(status(&read_response(&mut client).await.0), 200);
}

#[tokio::test]
async fn forward_auth_fails_closed_when_the_service_is_unreachable() {
    let forward = ForwardAuth { timeout: TIMEOUT, ..ForwardAuth::default() };
    let (proxy, origin, listen) = serve_with_auth(|app| {
        app.pools.insert("auth".to_owned(), pool(&["127.0.0.1:1".parse().unwrap()]));
        app.access = forward_auth(forward.clone());
    })
    .await;
    let mut client = connect(listen).await;
    assert_eq!(get_with_headers(&mut client, "").await.0, 503);
    assert_eq!(origin.accepted(), 0);
    let (mut other, _) = app(Http, &[origin.address]);
    other.app = "other".into();
    other.access = forward_auth(forward);
    let error = proxy.prepare(other).await.unwrap_err().to_string();
    assert!(error.contains("pool `auth` does not exist"), "{error}");
}

/// The part of Envoy's `CheckResponse` that the tests use, with the same field numbers.
#[derive(Clone, PartialEq, Message)]
struct CheckResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<StatusValue>,
    #[prost(message, optional, tag = "2")]
    denied: Option<DeniedHttpResponse>,
    #[prost(message, optional, tag = "3")]
    ok: Option<OkHttpResponse>,
}

#[derive(Clone, PartialEq, Message)]
struct StatusValue {
    #[prost(int32, tag = "1")]
    value: i32,
}

#[derive(Clone, PartialEq, Message)]
struct DeniedHttpResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<StatusValue>,
    #[prost(string, tag = "3")]
    body: String,
}

#[derive(Clone, PartialEq, Message)]
struct OkHttpResponse {
    #[prost(message, repeated, tag = "2")]
    headers: Vec<HeaderValueOption>,
    #[prost(message, repeated, tag = "6")]
    response_headers_to_add: Vec<HeaderValueOption>,
    #[prost(message, repeated, tag = "7")]
    query_parameters_to_set: Vec<HeaderPair>,
    #[prost(string, repeated, tag = "8")]
    query_parameters_to_remove: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct HeaderValueOption {
    #[prost(message, optional, tag = "1")]
    header: Option<HeaderPair>,
}

#[derive(Clone, PartialEq, Message)]
struct HeaderPair {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// Starts an `ext_authz` gRPC service that allows requests with `x-say: pass`, and fails the call for `x-say: error`.
async fn ext_authz_service(host: &'static str) -> Origin {
    Origin::new(move |stream| {
        Box::pin(async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let mut calls = JoinSet::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                calls.spawn(async move {
                    assert_eq!(request.uri().path(), "/envoy.service.auth.v3.Authorization/Check");
                    assert_eq!(request.uri().host(), Some(host));
                    assert_eq!(request.headers()["content-type"], "application/grpc");
                    let mut body = request.into_body();
                    let mut bytes = Vec::new();
                    while let Some(Ok(data)) = body.data().await {
                        let _ended = body.flow_control().release_capacity(data.len());
                        bytes.extend_from_slice(&data);
                    }
                    let contains =
                        |text: &str| bytes.windows(text.len()).any(|window| window == text.as_bytes());
                    assert!(contains("/a?b") && contains("web.test"), "{}", bytes.escape_ascii());
                    let has = |name: &str, value: &str| {
                        contains(&format!(
                            "{name}\x12{}{value}",
                            char::from(u8::try_from(value.len()).unwrap())
                        ))
                    };
                    assert!(has(":path", "/a?b") && has(":authority", "web.test") && has(":method", "GET"));
                    assert!(
                        has("x-forwarded-proto", "http") && contains("x-request-id") && !contains("x-hop")
                    );
                    let (verdict, code) = if contains("pass") {
                        assert!(has("x-say", "pass,2") && has("upgrade", "a") && has("content-length", "0"));
                        let field = |key: &str, value: &str| HeaderValueOption {
                            header: Some(HeaderPair { key: key.to_owned(), value: value.to_owned() }),
                        };
                        let ok = OkHttpResponse {
                            headers: vec![field("x-user", "ann")],
                            response_headers_to_add: vec![
                                field("set-cookie", "a=1"),
                                field("set-cookie", "b=2"),
                            ],
                            query_parameters_to_set: Vec::from_iter(
                                ["cid", "dan"]
                                    .into_iter()
                                    .filter(|name| has("x-name", name))
                                    .filter_map(|name| field("user", name).header),
                            ),
                            query_parameters_to_remove: vec!["b".to_owned()],
                        };
                        let status = Some(StatusValue { value: 0 });
                        (CheckResponse { status, denied: None, ok: Some(ok) }, "0")
                    } else {
                        let denied = DeniedHttpResponse {
                            status: Some(StatusValue { value: 451 }),
                            body: "not here".to_owned(),
                        };
                        let status = Some(StatusValue { value: 7 });
                        (
                            CheckResponse { status, denied: Some(denied), ok: None },
                            if contains("error") { "14" } else { "0" },
                        )
                    };
                    let message = verdict.encode_to_vec();
                    let mut framed = vec![0];
                    framed.extend_from_slice(&u32::try_from(message.len()).unwrap().to_be_bytes());
                    framed.extend_from_slice(&message);
                    let response = http::Response::builder().header("content-type", "application/grpc");
                    let mut send = respond.send_response(response.body(()).unwrap(), false).unwrap();
                    send.send_data(framed.into(), false).unwrap();
                    let trailers = [("grpc-status".parse().unwrap(), code.parse().unwrap())];
                    send.send_trailers(trailers.into_iter().collect()).unwrap();
                });
            }
        })
    })
    .await
}

#[tokio::test]
async fn ext_authz_authorizes_requests_over_grpc() {
    let service = ext_authz_service("authz.test").await;
    let (_proxy, _origin, listen) = serve_with_auth(|app| {
        let grpc = modified(pool(&[service.address]), |it| {
            it.upstream.host = UpstreamHost::Literal("authz.test".to_owned());
            it.upstream.protocol = UpstreamProtocol::Http2;
        });
        app.pools.insert("authz".to_owned(), grpc);
        app.access.ext_authz_pool = Some("authz".to_owned());
        app.access.spec.ext_authz = Some(ExtAuthz { timeout: TIMEOUT, ..ExtAuthz::default() });
        app.routes.push(crate::route::route("all", "/"));
        app.routes[0].response_headers.set.push(("vary".to_owned(), "X-User".to_owned()));
    })
    .await;
    let mut client = connect(listen).await;
    let headers = "x-say: pass\r\nX-Say: 2\r\nx-user: root\r\nupgrade: a\r\ncontent-length: 0\r\n\
                   connection: x-hop\r\nx-hop: 1\r\n";
    for _again in 0..2 {
        let (status, head, forwarded) = get_with_headers(&mut client, headers).await;
        assert_eq!((status, header_value(&forwarded, "x-user")), (200, Some("ann")), "{forwarded}");
        assert!(!forwarded.contains("root") && forwarded.starts_with("GET /a HTTP/1.1\r\n"), "{forwarded}");
        assert!(head.contains("set-cookie: a=1\r\nset-cookie: b=2\r\n"), "{head}");
        assert_eq!(header_value(&head, "vary"), Some("X-User, Authorization, Cookie"));
        let (status, head, body) = get_with_headers(&mut client, "").await;
        assert_eq!((status, body.as_str()), (451, "not here"));
        assert!(!head.contains("set-cookie"), "that was for another response: {head}");
    }
    assert_eq!(get_with_headers(&mut client, "x-say: error\r\n").await.0, 503);
    assert_eq!(service.accepted(), 1, "one connection is enough");
}

#[tokio::test]
async fn the_cache_key_knows_what_ext_authz_sets_and_omits() {
    let (service, origin) = (ext_authz_service("127.0.0.1").await, Origin::mirror().await);
    for (key, is_stored) in [("keep_query = []", true), ("headers = ['x-group']", false)] {
        let (proxy, listen) = (proxy(), free_addr());
        let settings = format!(
            "check = 'none'\naccess.ext_authz = {{ targets = ['{}'] }}
            cache = {{ default_ttl = '1h', key.{key} }}\nroute = [{{ share_cache = true }}]",
            service.address
        );
        let spec = tcp_spec(listen, &[origin.address], &settings).replace("'tcp:", "'http:");
        serve_resolved(&proxy, &spec, 1, &flotilla_proxy::NodeSettings::default()).await;
        for (name, is_hit) in [("cid", false), ("dan", false), ("dan", is_stored)] {
            let headers =
                format!("x-say: pass\r\nx-say: 2\r\nupgrade: a\r\ncontent-length: 0\r\nx-name: {name}\r\n");
            let (status, head, _) = get_with_headers(&mut connect(listen).await, &headers).await;
            assert_eq!((status, head.contains("; hit")), (200, is_hit), "{key}: {head}");
        }
    }
}

#[tokio::test]
async fn http2_requests_are_authenticated_in_the_same_way() {
    let users = [("ann".to_owned(), bcrypt::hash("secret", 4).unwrap())].into();
    let (_proxy, _origin, listen) =
        serve_with_auth(|app| app.access.spec.basic = Some(Basic { users, ..Basic::default() })).await;
    let (send, connection) = h2::client::handshake(connect(listen).await).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let mut statuses = Vec::new();
    for text in ["ann:guess", "ann:secret"] {
        let request = http::Request::get("http://web.test/")
            .header("authorization", format!("Basic {}", STANDARD.encode(text)))
            .body(())
            .unwrap();
        let mut send = send.clone().ready().await.unwrap();
        let (response, _) = send.send_request(request, true).unwrap();
        let response = tokio::time::timeout(TIMEOUT, response).await.expect("timed out").unwrap();
        statuses.push(response.status().as_u16());
    }
    assert_eq!(statuses, [401, 200]);
}

struct SummarySigner;

impl Sign for SummarySigner {
    fn sign(&self, request: &UnsignedRequest<'_>) -> Result<Vec<(String, String)>, String> {
        if request.target.contains("secret") {
            return Err("it is not to be signed".to_owned());
        }
        let header_count = request.fields().count();
        let summary = format!("{} {} {}", request.method.escape_ascii(), request.target, request.host);
        Ok(vec![
            ("x-signature".to_owned(), format!("{summary} {}", header_count > 1)),
            ("host".to_owned(), "evil".to_owned()),
        ])
    }
}

#[tokio::test]
async fn a_custom_signer_signs_upstream_requests() {
    let mut signers = Signers::default();
    signers.register("sum", SummarySigner);
    let config = ProxyConfig { workers: 1, ..ProxyConfig::default() };
    let proxy = Proxy::start_with(config, Extensions { signers, ..Extensions::default() }).unwrap();
    let origin = head_echo_origin().await;
    let (mut config, listen) = app(Http, &[origin.address]);
    config.access = AccessSettings {
        spec: Access { signer: Some("sum".to_owned()), ..Access::default() },
        ..AccessSettings::default()
    };
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    let (status, _, forwarded) = get_with_headers(&mut client, "x-signature: forged\r\n").await;
    assert_eq!(
        (status, header_value(&forwarded, "x-signature")),
        (200, Some("GET /a?b web.test true")),
        "{forwarded}"
    );
    assert!(!forwarded.contains("forged") && !forwarded.contains("evil"), "{forwarded}");
    assert_eq!(get(&mut client, "/secret").await.0, 503);
    config.generation = 2;
    config.access.spec.signer = Some("nobody".to_owned());
    let error = proxy.prepare(config).await.unwrap_err().to_string();
    assert!(error.contains("unknown signer `nobody`"), "{error}");
}

fn password_file(path: &std::path::Path) -> AccessSettings {
    let mut access = AccessSettings::default();
    (access.spec.basic, access.files.passwords) = (Some(Basic::default()), Some(path.to_owned()));
    access
}

fn forward_auth(forward: ForwardAuth) -> AccessSettings {
    let mut access = AccessSettings::default();
    (access.spec.forward, access.forward_pool) = (Some(forward), Some("auth".to_owned()));
    access
}
