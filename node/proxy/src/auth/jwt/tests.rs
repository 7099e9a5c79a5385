use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_spec::{self as spec, JwtAlgorithm};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use serde_json::{Value, json};

use super::*;

const NOW: f64 = 1_800_000_000.0;

fn config() -> spec::Jwt {
    spec::Jwt {
        issuer: Some("https://id.example".to_owned()),
        audience: vec!["web".to_owned(), "api".to_owned()],
        algorithms: vec![JwtAlgorithm::Rs256, JwtAlgorithm::Es256, JwtAlgorithm::EdDsa, JwtAlgorithm::Hs256],
        leeway: Duration::from_secs(30),
        ..spec::Jwt::default()
    }
}

fn b64(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn keys(keys: &[Value]) -> KeySet {
    KeySet::parse(&serde_json::to_vec(&json!({ "keys": keys })).unwrap()).unwrap()
}

fn secret(kid: &str, secret: &[u8]) -> Value {
    json!({ "kty": "oct", "kid": kid, "k": b64(secret) })
}

fn valid_claims() -> Value {
    json!({ "iss": "https://id.example", "aud": "web", "exp": NOW + 60.0, "nbf": NOW - 60.0 })
}

fn token(algorithm: Algorithm, kid: Option<&str>, claims: &Value, key: &EncodingKey) -> String {
    let header = Header { kid: kid.map(str::to_owned), ..Header::new(algorithm) };
    encode(&header, claims, key).unwrap()
}

/// Returns a test JWT with these claims, signed with the one-letter HMAC secret "s".
fn token_with_claims(claims: &Value) -> String {
    token(Algorithm::HS256, Some("a"), claims, &EncodingKey::from_secret(b"s").unwrap())
}

#[test]
fn claims_are_validated() {
    let keys = keys(&[secret("a", b"s")]);
    for (field, value, expected) in [
        ("iss", json!("https://id.example"), Ok(())),
        ("iss", json!("https://evil.example"), Err(JwtError::Issuer)),
        ("iss", Value::Null, Err(JwtError::Issuer)),
        ("aud", json!(["other", "api"]), Ok(())),
        ("aud", json!(["other"]), Err(JwtError::Audience)),
        ("aud", json!("other"), Err(JwtError::Audience)),
        ("aud", json!([]), Err(JwtError::Audience)),
        ("exp", json!(NOW), Ok(())),
        ("exp", json!(NOW - 29.0), Ok(())),
        ("exp", json!(NOW - 30.0), Err(JwtError::Expired)),
        ("exp", Value::Null, Err(JwtError::Expired)),
        ("exp", json!("soon"), Err(JwtError::Malformed)),
        ("nbf", json!(NOW + 30.0), Ok(())),
        ("nbf", json!(NOW + 31.0), Err(JwtError::NotYetValid)),
        ("nbf", Value::Null, Ok(())),
        ("events", json!(["concert"]), Ok(())),
        ("events", json!({ "http://schemas.openid.net/event/backchannel-logout": {} }), Err(JwtError::Type)),
    ] {
        let mut claims = valid_claims();
        claims[field] = value.clone();
        assert_eq!(
            verify_token(&token_with_claims(&claims), &keys, &config(), NOW),
            expected,
            "{field} {value}"
        );
    }
}

#[test]
fn a_token_needs_a_key_from_the_set_and_an_allowed_algorithm() {
    let set = keys(&[secret("a", b"s"), secret("b", b"t")]);
    let [s, t, u] = [b"s", b"t", b"u"].map(|secret| EncodingKey::from_secret(secret).unwrap());
    let hs256 = |kid, key| token(Algorithm::HS256, kid, &valid_claims(), key);
    for (what, token, expected) in [
        ("matching kid", hs256(Some("b"), &t), Ok(())),
        ("kid of another key", hs256(Some("a"), &t), Err(JwtError::Signature)),
        ("no kid", hs256(None, &t), Ok(())),
        ("no kid, unknown key", hs256(None, &u), Err(JwtError::UnknownKey)),
        (
            "unknown kid, expired",
            token(Algorithm::HS256, Some("c"), &json!({"exp": 1}), &s),
            Err(JwtError::Expired),
        ),
        ("unknown kid", hs256(Some("c"), &s), Err(JwtError::UnknownKey)),
        (
            "algorithm not allowed",
            token(Algorithm::HS512, Some("a"), &valid_claims(), &s),
            Err(JwtError::Algorithm),
        ),
        ("not a JWT", "a.b".to_owned(), Err(JwtError::Malformed)),
        ("too long", "a".repeat(TOKEN_BYTES_MAX + 1), Err(JwtError::Malformed)),
    ] {
        assert_eq!(verify_token(&token, &set, &config(), NOW), expected, "{what}");
    }
    // An unsigned token (RFC 8725 §3.1).
    let none = format!("{}.{}.", b64(br#"{"alg":"none"}"#), b64(valid_claims().to_string().as_bytes()));
    assert_eq!(verify_token(&none, &set, &config(), NOW), Err(JwtError::Algorithm));
    let valid = token_with_claims(&valid_claims());
    let (signed, signature) = valid.rsplit_once('.').unwrap();
    let (header, _) = signed.split_once('.').unwrap();
    let forged = format!("{header}.{}.{signature}", b64(json!({"exp": NOW + 1e6}).to_string().as_bytes()));
    assert_eq!(verify_token(&forged, &set, &config(), NOW), Err(JwtError::Signature));
}

/// Returns a test JWT with this JOSE header, signed with the one-letter HMAC secret "s".
fn token_with_header(header: &Value) -> String {
    let signed =
        format!("{}.{}", b64(header.to_string().as_bytes()), b64(valid_claims().to_string().as_bytes()));
    let key = EncodingKey::from_secret(b"s").unwrap();
    let signature = jsonwebtoken::crypto::sign(signed.as_bytes(), &key, Algorithm::HS256).unwrap();
    format!("{signed}.{signature}")
}

#[test]
fn a_token_with_an_unsupported_header_parameter_is_rejected() {
    let set = keys(&[secret("a", b"s")]);
    for (field, value, expected) in [
        ("x", json!("anything else"), Ok(())),
        ("crit", json!(["urn:example:once"]), Err(JwtError::Critical)),
        ("crit", json!([]), Err(JwtError::Critical)),
        ("crit", Value::Null, Err(JwtError::Critical)),
        ("b64", json!(false), Err(JwtError::Critical)),
        ("b64", json!(true), Ok(())),
        ("typ", json!("at+jwt"), Ok(())),
        ("typ", json!("JOSE"), Ok(())),
        ("typ", json!("logout+jwt"), Err(JwtError::Type)),
        ("typ", json!("application/SecEvent+JWT"), Err(JwtError::Type)),
        ("kid", json!(1), Err(JwtError::Malformed)),
    ] {
        let mut header = json!({ "alg": "HS256", "kid": "a" });
        header[field] = value.clone();
        assert_eq!(
            verify_token(&token_with_header(&header), &set, &config(), NOW),
            expected,
            "{field} {value}"
        );
    }
    let twice = token_with_header(&json!({ "alg": "HS256" })).replacen(
        &b64(br#"{"alg":"HS256"}"#),
        &b64(br#"{"alg":"HS256","alg":"HS256"}"#),
        1,
    );
    assert_eq!(verify_token(&twice, &set, &config(), NOW), Err(JwtError::Malformed), "RFC 7515 §4");
}

#[test]
fn a_key_is_selected_by_kid_or_among_the_keys_without_one() {
    let without_kid = |secret: &[u8]| json!({ "kty": "oct", "k": b64(secret) });
    let other = json!({ "kty": "OKP", "crv": "Ed25519", "x": b64(&[7; 32]) });
    let token_with_kid = |kid: Option<&str>| {
        token(Algorithm::HS256, kid, &valid_claims(), &EncodingKey::from_secret(b"s").unwrap())
    };
    for (what, set, kid, expected) in [
        ("two keys with one kid", vec![secret("a", b"t"), secret("a", b"s")], Some("a"), Ok(())),
        ("no key has a kid", vec![without_kid(b"t"), without_kid(b"s")], Some("a"), Ok(())),
        (
            "kid of another key",
            vec![secret("a", b"t"), without_kid(b"s")],
            Some("a"),
            Err(JwtError::Signature),
        ),
        (
            "a newer JWKS may have the kid",
            vec![secret("b", b"s"), without_kid(b"t")],
            Some("a"),
            Err(JwtError::UnknownKey),
        ),
        ("neither token nor key has a kid", vec![secret("b", b"t"), without_kid(b"s")], None, Ok(())),
        (
            "after many keys of another type",
            [vec![other; 30], vec![without_kid(b"s")]].concat(),
            None,
            Ok(()),
        ),
    ] {
        assert_eq!(verify_token(&token_with_kid(kid), &keys(&set), &config(), NOW), expected, "{what}");
    }
}

#[test]
fn unusable_keys_are_skipped_and_reported() {
    let modulus = b64(&[255; 256]);
    let rsa = json!({ "kty": "RSA", "kid": "r", "n": modulus, "e": "AQAB" });
    let with = |field: &str, value: Value| {
        let mut key = rsa.clone();
        key[field] = value;
        key
    };
    const UNKNOWN: &str =
        "key 1 `r`: its kind, curve or algorithm is unknown, or a required parameter is missing";
    for (key, skipped) in [
        (rsa.clone(), None),
        (with("use", json!("sig")), None),
        (with("d", json!("a secret that is of no use here")), None),
        (with("use", json!("enc")), Some("key 1 `r`: it is not for signatures")),
        (with("key_ops", json!(["encrypt"])), Some("key 1 `r`: it is not for signatures")),
        (
            with("alg", json!("RSA-OAEP")),
            Some("key 1 `r`: its algorithm is not a signature algorithm for this key type"),
        ),
        (
            with("alg", json!("ES512")),
            Some("key 1 `r`: its algorithm is not a signature algorithm for this key type"),
        ),
        (with("use", json!("jwt-svid")), None),
        (with("kid", json!(1)), Some("key 1: its `kid` is not a string")),
        (secret("e", b""), Some("key 1 `e`: its secret is empty")),
        (with("n", json!("!")), Some("key 1 `r`: its key material is malformed")),
        (with("n", json!(b64(&[255; 255]))), Some("key 1 `r`: it is shorter than 2048 bits")),
        (with("n", Value::Null), Some(UNKNOWN)),
        (with("kty", json!("EC")), Some(UNKNOWN)),
    ] {
        let set = keys(&[key.clone(), secret("a", b"s")]);
        assert_eq!(set.skipped.first().map(String::as_str), skipped, "{key}");
        assert_eq!(
            verify_token(&token_with_claims(&valid_claims()), &set, &config(), NOW),
            Ok(()),
            "the other keys are still used"
        );
    }
    assert!(keys(&[]).is_empty());
    assert_eq!(keys(&[json!("a secret")]).skipped, [UNKNOWN.replace(" `r`", "")]);
    assert!(
        !KeySet::parse(secret("a", b"s").to_string().as_bytes()).unwrap().is_empty(),
        "a single JWK is accepted"
    );
    for (json, expected) in [
        (r#"{"keys":"a secret"}"#, "invalid JWKS (RFC 7517): missing `keys` array"),
        ("{\n a secret", "invalid JWKS (RFC 7517): JSON error at line 2, column 2"),
    ] {
        let error = KeySet::parse(json.as_bytes()).map(drop).unwrap_err();
        assert!(error.starts_with(expected) && !error.contains("a secret"), "{error}");
    }
}

#[test]
fn each_key_type_verifies_only_its_own_algorithms() {
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData as _};
    let curve = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let point = curve.der_bytes();
    let (x, y) = point[1..].split_at(32);
    let edwards = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let set = keys(&[
        json!({ "kty": "EC", "crv": "P-256", "kid": "ec", "alg": "ES256", "x": b64(x), "y": b64(y) }),
        json!({ "kty": "OKP", "crv": "Ed25519", "kid": "ed", "x": b64(edwards.der_bytes()) }),
        json!({ "kty": "future", "kid": "f" }),
        secret("hs", b"s"),
    ]);
    let ec = EncodingKey::from_ec_der(&curve.serialize_der());
    let ed = EncodingKey::from_ed_der(&edwards.serialize_der());
    let signed = |algorithm, kid, key| token(algorithm, Some(kid), &valid_claims(), key);
    assert_eq!(verify_token(&signed(Algorithm::ES256, "ec", &ec), &set, &config(), NOW), Ok(()));
    assert_eq!(verify_token(&signed(Algorithm::EdDSA, "ed", &ed), &set, &config(), NOW), Ok(()));
    assert_eq!(
        verify_token(&signed(Algorithm::ES256, "hs", &ec), &set, &config(), NOW),
        Err(JwtError::Signature)
    );
    // A public key must not be usable as an HMAC secret (RFC 8725 §2.1).
    let public = EncodingKey::from_secret(point).unwrap();
    assert_eq!(
        verify_token(&signed(Algorithm::HS256, "ec", &public), &set, &config(), NOW),
        Err(JwtError::Signature)
    );
    assert!(KeySet::parse(br#"{"keys":[{"kty":"future"}]}"#).unwrap().is_empty());
    assert!(KeySet::parse(b"<html>").is_err());
}

#[test]
fn a_token_is_extracted_from_its_header() {
    for (field, value, expected) in [
        ("authorization", &b"Bearer a.b.c"[..], Some("a.b.c")),
        ("Authorization", b"bearer  a.b.c", Some("a.b.c")),
        ("authorization", b"Basic a", None),
        ("authorization", b"a.b.c", None),
        ("x-token", b"a.b.c", Some("a.b.c")),
        ("x-token", b"Bearer a.b.c", Some("a.b.c")),
        ("x-token", b"\xff", None),
    ] {
        assert_eq!(extract_token(field, value), expected, "{field} {}", value.escape_ascii());
    }
}

/// The tokens were signed by Node.js.
#[test]
fn only_the_listed_algorithms_are_accepted() {
    use JwtAlgorithm::{Es384, Ps256, Ps384, Ps512, Rs384, Rs512};
    let examples: Value =
        serde_json::from_str(include_str!("../../../../oidc/testdata/tokens.json")).unwrap();
    let config = spec::Jwt { audience: vec!["client".to_owned()], ..config() };
    let check = |name: &str, other| {
        let (token, key) = (examples[name]["token"].as_str().unwrap(), &examples[name]["key"]);
        verify_token(
            token,
            &keys(std::slice::from_ref(key)),
            &spec::Jwt { algorithms: [&config.algorithms[..], &[other]].concat(), ..config.clone() },
            950.0,
        )
    };
    let others = [Rs384, Rs512, Ps256, Ps384, Ps512, Es384];
    for listed in others {
        assert_eq!(["RS256", "ES256", "EdDSA"].map(|name| check(name, listed)), [Ok(()); 3]);
        for name in others.map(|algorithm| algorithm.name()) {
            let expected = if name == listed.name() { Ok(()) } else { Err(JwtError::Algorithm) };
            assert_eq!(check(name, listed), expected, "{name} with {}", listed.name());
        }
    }
}

#[test]
fn the_leeway_is_exact_at_both_ends() {
    let (keys, token) = (keys(&[secret("a", b"s")]), token_with_claims(&valid_claims()));
    for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
        let (config, limit) = (spec::Jwt { leeway: setting, ..config() }, 60.0 + setting.as_secs_f64());
        for (offset, is_valid) in [(limit - 1e-4, true), (limit + 1e-4, false)] {
            let verdicts =
                [NOW - offset, NOW + offset].map(|now| verify_token(&token, &keys, &config, now).is_ok());
            assert_eq!(verdicts, [is_valid; 2], "{setting:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_refreshed_on_time_and_never_before_the_floor() {
    use flotilla_oidc::key_refresh::{FetchOutcome, KeyRefresh};
    use tokio::time::{Instant, advance, sleep, timeout};
    for floor in [1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
        let (interval, never) = (floor * 3, floor * 99);
        for (max_age, requested_after, expected) in [
            (None, never, interval),
            (Some(never), never, interval),
            (Some(Duration::ZERO), never, floor),
            (None, Duration::ZERO, floor),
        ] {
            advance(floor / 7).await;
            let times = std::cell::RefCell::new(Vec::new());
            let fetch = || {
                times.borrow_mut().push(Instant::now());
                std::future::ready(FetchOutcome::Fetched { max_age })
            };
            let run = KeyRefresh { interval, floor }.run(fetch, || sleep(requested_after));
            timeout(interval * 2, run).await.unwrap_err();
            let times = times.take();
            let delay = times[1] - times[0];
            assert!(
                (expected..=expected + Duration::from_millis(3)).contains(&delay),
                "{expected:?}: {delay:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scheduled_fetches_do_not_delay_a_requested_one() {
    use flotilla_oidc::key_refresh::{FetchOutcome, KeyRefresh};
    use tokio::time::{Instant, sleep_until, timeout};
    let (start, second, times) =
        (Instant::now(), Duration::from_secs(1), std::cell::RefCell::new(Vec::new()));
    let fetch = || {
        times.borrow_mut().push(start.elapsed().as_secs());
        std::future::ready(FetchOutcome::Fetched { max_age: Some(Duration::ZERO) })
    };
    let run = KeyRefresh { interval: second * 99, floor: second * 10 }
        .run(fetch, || sleep_until(start + second * 12));
    timeout(second * 35, run).await.unwrap_err();
    assert_eq!(times.take(), [0, 10, 12, 22, 32]);
}

#[tokio::test(start_paused = true)]
async fn the_backoff_stays_short_while_there_are_no_keys() {
    use flotilla_oidc::key_refresh::{FetchOutcome, KeyRefresh};
    for (has_keys, expected) in [(true, vec![0, 1, 3, 7, 15]), (false, vec![0, 1, 3, 7, 12, 17])] {
        let (start, second, times) =
            (tokio::time::Instant::now(), Duration::from_secs(1), std::cell::RefCell::new(Vec::new()));
        let fetch = || {
            times.borrow_mut().push(start.elapsed().as_secs());
            std::future::ready(FetchOutcome::Failed { has_keys })
        };
        let run = KeyRefresh { interval: second * 99, floor: second }.run(fetch, std::future::pending::<()>);
        tokio::time::timeout(second * 20, run).await.unwrap_err();
        assert_eq!(times.take(), expected);
    }
}
