//! Tests which credentials count, that they can be revoked, and that fetched keys outlive a rollout and a hot restart.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_proxy::model::Protocol::Http;
use flotilla_spec::{ApiKey, Basic, Jwt, JwtAlgorithm};
use jsonwebtoken::{EncodingKey, Header, encode, get_current_timestamp};
use serde_json::json;

use crate::support::*;

const KEYS: &str = r#"{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}"#;
const NO_KEYS: &str = r#"{"keys": []}"#;

fn jwt(jwks: String) -> Jwt {
    let (algorithms, refresh) = (vec![JwtAlgorithm::Hs256], Duration::from_millis(100));
    Jwt { jwks, algorithms, refresh, refresh_floor: refresh, ..Jwt::default() }
}

fn token() -> String {
    token_of("ann")
}

fn token_of(subject: &str) -> String {
    let claims = json!({ "sub": subject, "exp": get_current_timestamp() + 600 });
    format!(
        "Bearer {}",
        encode(&Header::default(), &claims, &EncodingKey::from_secret(b"secret").unwrap()).unwrap()
    )
}

async fn status_for(listen: SocketAddr, authorization: &str) -> u16 {
    let mut client = connect(listen).await;
    send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\nauthorization: {authorization}\r\n\r\n")).await;
    status(&read_response(&mut client).await.0)
}

async fn wait_for_status(listen: SocketAddr, authorization: &str, expected: u16) {
    let deadline = tokio::time::Instant::now() + 3 * TIMEOUT;
    while status_for(listen, authorization).await != expected {
        assert!(tokio::time::Instant::now() < deadline, "`{authorization}` never got {expected}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn the_last_entry_of_a_file_can_be_removed() {
    let users = format!("ann:{}", bcrypt::hash("secret", 4).unwrap());
    let ann = format!("Basic {}", STANDARD.encode("ann:secret"));
    let (proxy, origin) = (proxy(), Origin::http("ok").await);
    let check = async |name: &str, before: &str, after: &str, authorization: &str| {
        let temporary = tempfile::NamedTempFile::new().unwrap();
        let file = temporary.path().to_owned();
        let (mut config, listen) = app(Http, &[origin.address]);
        config.app = name.into();
        match name {
            "jwks" => config.access.spec.jwt = Some(jwt(file.display().to_string())),
            "keys" => {
                config.access.files.api_keys = Some(file);
                config.access.spec.api_key =
                    Some(ApiKey { header: "authorization".into(), ..ApiKey::default() });
            }
            _ => {
                (config.access.spec.basic, config.access.files.passwords) =
                    (Some(Basic::default()), Some(file))
            }
        }
        std::fs::write(&temporary, before).unwrap();
        serve(&proxy, &config).await;
        wait_for_status(listen, authorization, 200).await;
        std::fs::write(&temporary, after).unwrap();
        wait_for_status(listen, authorization, 401).await;
        config.generation += 1;
        serve(&proxy, &config).await;
        assert_eq!(status_for(listen, authorization).await, 401, "{name}");
    };
    let token = token();
    tokio::join!(
        check("comment", &users, "# staff\n", &ann),
        check("empty", &users, "", &ann),
        check("keys", "one", "", "Bearer one"),
        check("jwks", KEYS, NO_KEYS, &token),
    );
}

#[tokio::test]
async fn no_fault_of_a_file_keeps_a_removed_credential_valid() {
    let (proxy, origin) = (proxy(), Origin::http("ok").await);
    let check = async |kind: &str, entries: [String; 3], [removed, kept]: [String; 2]| {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(kind);
        let (file, (mut config, listen)) = (path.clone(), app(Http, &[origin.address]));
        config.app = kind.into();
        match kind {
            "jwks" => config.access.spec.jwt = Some(jwt(file.display().to_string())),
            "keys" => {
                config.access.files.api_keys = Some(file);
                config.access.spec.api_key =
                    Some(ApiKey { header: "authorization".into(), ..ApiKey::default() });
            }
            _ => {
                (config.access.spec.basic, config.access.files.passwords) =
                    (Some(Basic::default()), Some(file))
            }
        }
        let write = |entries: &[String]| {
            let set = format!(r#"{{"keys":[{}]}}"#, entries.join(","));
            std::fs::write(&path, if kind == "jwks" { set } else { entries.join("\n") }).unwrap();
        };
        let is_reported = |text: &str| {
            let all = flotilla_proxy::Concern::all();
            all.iter().any(|it| it.contains(path.to_str().unwrap()) && it.contains(text))
        };
        write(&entries[..2]);
        serve(&proxy, &config).await;
        assert_eq!(status_for(listen, &removed).await, 200, "{kind}");
        write(&entries[1..]);
        wait_for_status(listen, &removed, 401).await;
        assert_eq!(status_for(listen, &kept).await, 200, "{kind}");
        assert!(is_reported(if kind == "jwks" { "key 2" } else { ":2: " }), "{kind}");
        std::fs::remove_file(&path).unwrap();
        wait_for_status(listen, &kept, 401).await;
        eventually("the missing file is reported", || is_reported("No such file")).await;
        write(&entries[1..]);
        wait_for_status(listen, &kept, 200).await;
        config.app = format!("{kind}-new").into();
        config.ports = app(Http, &[origin.address]).0.ports;
        serve(&proxy, &config).await;
    };
    let names = ["ann", "bobby"];
    let with = |[one, other]: [String; 2], unusable: &str| [one, other, unusable.to_owned()];
    let user = |name| format!("{name}:{}", bcrypt::hash("secret", 4).unwrap());
    let login = |name| format!("Basic {}", STANDARD.encode(format!("{name}:secret")));
    let key =
        |name| json!({ "kty": "oct", "kid": name, "k": STANDARD.encode(name).replace('=', "") }).to_string();
    let token = |name: &str| {
        let header = Header { kid: Some(name.to_owned()), ..Header::default() };
        let claims = json!({ "exp": jsonwebtoken::get_current_timestamp() + 600 });
        format!(
            "Bearer {}",
            encode(&header, &claims, &EncodingKey::from_secret(name.as_bytes()).unwrap()).unwrap()
        )
    };
    tokio::join!(
        check("users", with(names.map(user), "carl:$apr1$a$b"), names.map(login)),
        check("keys", with(names.map(str::to_owned), "a b"), names.map(|key| format!("Bearer {key}"))),
        check("jwks", with(names.map(key), r#"{"kty":"RSA"}"#), names.map(token)),
    );
}

#[tokio::test]
async fn fetched_keys_pass_to_the_successors_of_their_app_until_the_server_removes_them() {
    let body = Arc::new(Mutex::new(KEYS));
    let served = Arc::clone(&body);
    let server = Origin::new(move |mut stream| {
        let body = *served.lock().unwrap();
        Box::pin(async move {
            let Ok(_) = read_head(&mut stream).await else { return };
            send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
                .await;
        })
    })
    .await;
    let (old, new, origin, token) = (proxy(), proxy(), Origin::http("ok").await, token());
    let start = async |proxy, generation, jwt: &Jwt| {
        let (mut config, listen) = app(Http, &[origin.address]);
        (config.generation, config.access.spec.jwt) = (generation, Some(jwt.clone()));
        serve(proxy, &config).await;
        listen
    };
    let mut jwt = jwt(format!("http://{}/keys", server.address));
    wait_for_status(start(&old, 1, &jwt).await, &token, 200).await;
    *body.lock().unwrap() = "down for maintenance";
    jwt.leeway *= 2;
    assert_eq!(status_for(start(&old, 2, &jwt).await, &token).await, 200);
    jwt.refresh *= 2;
    assert_eq!(status_for(start(&old, 3, &jwt).await, &token).await, 200);

    let listen = start(&new, 3, &jwt).await;
    assert_eq!(status_for(listen, &token).await, 503);
    let lacks_keys =
        || new.status()[0].targets.iter().any(|target| target.dependency.to_string() == "access:jwks");
    assert!(lacks_keys());
    let saved = old.export_auth_state();
    new.import_auth_state(&saved);
    assert!(!lacks_keys());
    assert_eq!(status_for(listen, &token).await, 200);

    old.forget_app("web");
    assert_eq!(status_for(start(&old, 4, &jwt).await, &token).await, 503);

    *body.lock().unwrap() = NO_KEYS;
    wait_for_status(listen, &token, 401).await;
    new.import_auth_state(&saved);
    assert_eq!(status_for(listen, &token).await, 401, "an import replaces nothing newer");
}

#[tokio::test]
async fn the_target_gets_only_verified_tokens_and_each_header_the_claims_of_its_own_level() {
    let (proxy, origin) = (proxy(), crate::client_certificates::head_echo_origin().await);
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, KEYS).unwrap();
    let (config, listen) = app(Http, &[origin.address]);
    let settings =
        "access.jwt = { any_audience = true, jwks = 'KEYS', algorithms = ['hs256'], cookie = 'a_t' }
        request_headers.set.x-user = '{claim.sub}'
        [[app.route]]
        access.jwt = { any_audience = true, jwks = 'KEYS', algorithms = ['hs256'], header = 'x-token' }
        request_headers.set.x-device = '{claim.sub}'";
    serve_with_spec(&proxy, &config, &settings.replace("KEYS", &keys.path().display().to_string())).await;
    let valid = format!("cookie: a_t={}\r\nx-token: {}", &token()[7..], token_of("phone"));
    for (header, expected) in [
        ("authorization: Basic YTpi", 200),
        ("authorization: Basic a.b.c", 401),
        ("authorization: Bearer\tforged", 401),
        ("authorization: JWT forged", 401),
        ("cookie: a.t=forged", 400),
        (valid.lines().next().unwrap(), 200),
    ] {
        let mut client = connect(listen).await;
        send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{valid}\r\n{header}\r\n\r\n")).await;
        let (head, forwarded) = read_response(&mut client).await;
        assert_eq!(status(&head), expected, "{header}");
        let names = ["x-user", "x-device"].map(|name| header_value(&forwarded, name));
        assert!(expected != 200 || names == [Some("ann"), Some("phone")], "{forwarded}");
    }
}

#[tokio::test]
async fn a_token_with_a_new_key_is_rejected_only_by_a_current_key_set() {
    let (short, long) = (Duration::from_millis(100), Duration::from_secs(3));
    let check = async |(second, delay, timeout, refresh_floor, expected): (
        &'static str,
        Duration,
        Duration,
        Duration,
        u16,
    )| {
        let first = Mutex::new(Some(r#"{"keys": [{"kty": "oct", "k": "b2xk"}]}"#));
        let server = Origin::new(move |mut stream| {
            let (body, delay) =
                first.lock().unwrap().take().map_or((second, delay), |body| (body, Duration::ZERO));
            Box::pin(async move {
                let Ok(_) = read_head(&mut stream).await else { return };
                tokio::time::sleep(delay).await;
                send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
                    .await;
            })
        })
        .await;
        let (proxy, origin) = (proxy(), Origin::http("ok").await);
        let ((mut config, listen), jwks) =
            (app(Http, &[origin.address]), format!("http://{}/", server.address));
        config.access.spec.jwt = Some(Jwt { timeout, refresh: HOUR, refresh_floor, ..jwt(jwks) });
        // The wait for keys does not count towards this.
        config.timeouts.request = long - short;
        serve(&proxy, &config).await;
        let has_keys =
            || proxy.status()[0].targets.iter().all(|target| target.dependency.to_string() != "access:jwks");
        eventually("the first keys are fetched", has_keys).await;
        tokio::time::sleep(2 * short).await;
        assert_eq!(status_for(listen, &token()).await, expected, "{second} after {delay:?}");
    };
    let cases = [
        (KEYS, long, TIMEOUT, short, 200),
        (KEYS, HOUR, short, short, 503),
        ("down", short, TIMEOUT, short, 503),
        (NO_KEYS, short, TIMEOUT, short, 401),
        (NO_KEYS, short, short, HOUR, 401),
    ];
    futures_util::future::join_all(cases.map(check)).await;
}

#[tokio::test]
async fn a_replaced_key_is_noticed_whatever_its_id_and_its_cache_headers() {
    let short = Duration::from_millis(100);
    let signed = |kid: &str, secret: &str| {
        let (header, claims) =
            (Header { kid: Some(kid.to_owned()), ..Header::default() }, json!({ "exp": u32::MAX }));
        format!(
            "Bearer {}",
            encode(&header, &claims, &EncodingKey::from_secret(secret.as_bytes()).unwrap()).unwrap()
        )
    };
    for kid in ["a", "b"] {
        for (age, refresh, token, expected) in [
            (0, HOUR, signed(kid, "new"), 200),
            (0, short, signed("a", "old"), 401),
            (3600, HOUR, signed("a", "old"), 401),
        ] {
            let key = Arc::new(Mutex::new(("a", "old")));
            let served = Arc::clone(&key);
            let server = Origin::new(move |mut stream| {
                let (kid, secret) = *served.lock().unwrap();
                Box::pin(async move {
                    let Ok(_) = read_head(&mut stream).await else { return };
                    let body = json!({ "kty": "oct", "kid": kid, "k": STANDARD.encode(secret) }).to_string();
                    let head = format!("HTTP/1.1 200 OK\r\ncache-control: max-age=3600\r\nage: {age}");
                    send(&mut stream, format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
                        .await;
                })
            })
            .await;
            let (proxy, origin) = (proxy(), Origin::http("ok").await);
            let (mut config, listen) = app(Http, &[origin.address]);
            config.access.spec.jwt = Some(Jwt { refresh, ..jwt(format!("http://{}/", server.address)) });
            serve(&proxy, &config).await;
            wait_for_status(listen, &signed("a", "old"), 200).await;
            *key.lock().unwrap() = (kid, "new");
            wait_for_status(listen, &token, expected).await;
        }
    }
}

#[tokio::test]
async fn a_secret_is_in_use_once_a_reload_has_returned() {
    let secrets = flotilla_proxy::config_files::MemoryDirectory::create("secret:reloaded").unwrap();
    let (proxy, origin) = (proxy(), Origin::http("ok").await);
    let ((mut config, listen), file) = (app(Http, &[origin.address]), secrets.write("keys", "old".into()));
    config.access.files.api_keys = Some(file);
    config.access.spec.api_key = Some(ApiKey { header: "authorization".into(), ..ApiKey::default() });
    serve(&proxy, &config).await;
    secrets.write("keys", "new".into());
    proxy.reload_files().await;
    assert_eq!([status_for(listen, "Bearer old").await, status_for(listen, "Bearer new").await], [401, 200]);
}

#[tokio::test]
async fn a_cache_key_on_the_header_of_a_token_shares_nothing_among_users_of_its_cookie() {
    let (proxy, origin, listen) = (proxy(), Origin::mirror().await, free_addr());
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, KEYS).unwrap();
    let settings = format!(
        "check = 'none'\naccess.jwt = {{ any_audience = true, jwks = {:?}, algorithms = ['hs256'], cookie = 't' }}
        cache = {{ default_ttl = '1h', key.headers = ['authorization'] }}\nroute = [{{ share_cache = true }}]",
        keys.path()
    );
    let spec = tcp_spec(listen, &[origin.address], &settings).replace("'tcp:", "'http:");
    serve_resolved(&proxy, &spec, 1, &flotilla_proxy::NodeSettings::default()).await;
    let [ann, bob] = ["ann", "bob"].map(|user| format!("cookie: t={}", &token_of(user)[7..]));
    let bearer = format!("authorization: {}", token());
    let [staff_ann, staff_bob] = [&ann, &bob].map(|cookie| format!("{cookie}\r\nauthorization: Basic YTpi"));
    let misses = [&ann, &bob, &staff_ann, &staff_bob, &bearer].map(|header| (header, false));
    for (header, is_hit) in misses.into_iter().chain([(&bearer, true)]) {
        let mut client = connect(listen).await;
        send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{header}\r\n\r\n")).await;
        let (head, _) = read_response(&mut client).await;
        assert_eq!((status(&head), head.contains("; hit")), (200, is_hit), "{head}");
    }
}

#[tokio::test]
async fn a_claim_in_a_cache_key_counts_for_the_token_of_the_app_and_that_of_the_route() {
    let (proxy, origin, listen) = (proxy(), Origin::mirror().await, free_addr());
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, KEYS).unwrap();
    let settings = "check = 'none'
        access.jwt = { any_audience = true, jwks = 'KEYS', algorithms = ['hs256'] }
        request_headers.set.x-user = '{claim.sub}'
        cache = { default_ttl = '1h', key.template = '{claim.sub}' }
        route = [{ share_cache = true, access.jwt = { any_audience = true, jwks = 'KEYS', algorithms = ['hs256'], header = 'x-token' } }]";
    let settings = settings.replace("KEYS", &keys.path().display().to_string());
    let spec = tcp_spec(listen, &[origin.address], &settings).replace("'tcp:", "'http:");
    serve_resolved(&proxy, &spec, 1, &flotilla_proxy::NodeSettings::default()).await;
    for (user, is_hit) in [("ann", false), ("bob", false), ("bob", true)] {
        let (mut client, [own, device]) = (connect(listen).await, [user, "phone"].map(token_of));
        send(
            &mut client,
            format!("GET / HTTP/1.1\r\nhost: a\r\nauthorization: {own}\r\nx-token: {device}\r\n\r\n"),
        )
        .await;
        let (head, _) = read_response(&mut client).await;
        assert_eq!((status(&head), head.contains("; hit")), (200, is_hit), "{head}");
    }
}

#[tokio::test]
async fn a_cache_key_shares_nothing_among_users_who_have_another_credential() {
    let origin = Origin::mirror().await;
    let [keys, api_keys] = [KEYS, ""].map(|text| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        file
    });
    for key in ["headers = ['x-api-key']", "headers = ['cookie']", "cookies = ['t']"] {
        let (proxy, listen) = (proxy(), free_addr());
        let settings = format!(
            "check = 'none'\naccess.api_key = {{ keys = {:?}, header = 'x-api-key' }}
            cache = {{ default_ttl = '1h', key.{key} }}\n[[app.route]]\nshare_cache = true
            access = {{ inherit = false, jwt = {{ any_audience = true, jwks = {:?}, algorithms = ['hs256'], cookie = 't' }} }}",
            api_keys.path(),
            keys.path()
        );
        let spec = tcp_spec(listen, &[origin.address], &settings).replace("'tcp:", "'http:");
        serve_resolved(&proxy, &spec, 1, &flotilla_proxy::NodeSettings::default()).await;
        for user in ["ann", "bob"] {
            let (mut client, token) = (connect(listen).await, token_of(user));
            send(
                &mut client,
                format!("GET / HTTP/1.1\r\nhost: a\r\ncookie: t=\"\"\r\nauthorization: {token}\r\n\r\n"),
            )
            .await;
            let (head, _) = read_response(&mut client).await;
            assert_eq!((status(&head), head.contains("; hit")), (200, false), "{key}: {head}");
        }
    }
}
