//! Tests of discovery, login and refresh against a provider that returns fixed documents.

use serde_json::json;

use super::{id_token::tests::claims, signature::tests::discovery_document, *};
use crate::{
    jwt::{
        Jwt,
        tests::{SECRET, example, sign},
    },
    seal::tests::settings,
};

/// Returns the JSON documents of a working provider by path, whose ID token has `claims`.
fn documents(claims: &Value) -> Value {
    let mut discovery = discovery_document(&["HS256"]);
    discovery["userinfo_endpoint"] = json!("https://id.example/userinfo");
    json!({
        "/.well-known/openid-configuration": discovery,
        "/keys": { "keys": [] },
        "/token": { "access_token": "a", "id_token": sign(&json!({ "alg": "HS256" }), claims, SECRET) },
        "/userinfo": { "sub": "ann" },
    })
}

fn provider(documents: Value) -> Provider {
    let http: HttpClient = Box::new(move |request| {
        let document = &documents[request.uri().path()];
        let response = http::Response::builder().status(if document.is_null() { 404 } else { 200 });
        Box::pin(std::future::ready(Ok(response.body(document.to_string().into_bytes()).unwrap())))
    });
    Provider::new(Arc::new(settings()), http)
}

/// The PKCE verifier is the example of RFC 7636 Appendix B.
fn authorization() -> Authorization<'static> {
    let redirect_uri = "https://wiki.example:443/callback".to_owned();
    Authorization { redirect_uri, nonce: "n", pkce_verifier: "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk" }
}

#[tokio::test]
async fn discovery_checks_only_the_fields_in_use() {
    for (name, value, expected) in [
        ("claims_supported", json!("sub"), None),
        ("end_session_endpoint", json!(""), None),
        ("op_tos_uri", json!(""), None),
        ("issuer", json!("https://id.example/"), Some("unexpected issuer")),
        ("jwks_uri", json!("https://id.example/missing"), Some("404")),
        ("jwks_uri", json!("https://id.example/userinfo"), Some("missing `keys`")),
        ("jwks_uri", json!(null), Some("no valid `jwks_uri`")),
        ("token_endpoint", json!("/token"), Some("relative URL")),
        ("id_token_signing_alg_values_supported", json!(null), None),
    ] {
        let mut documents = documents(&claims());
        documents["/.well-known/openid-configuration"] = discovery_document(&["RS256"]);
        documents["/.well-known/openid-configuration"][name] = value;
        let error = Metadata::fetch(&settings(), &provider(documents).transport, Value::Null).await.err();
        assert_eq!(error.is_some(), expected.is_some(), "{name}: {error:?}");
        assert!(error.iter().zip(expected).all(|(error, text)| error.contains(text)), "{name}: {error:?}");
    }
}

#[tokio::test]
async fn an_authorization_request_has_the_state_the_nonce_and_a_pkce_challenge() {
    assert_eq!(
        provider(documents(&claims())).authorization_url(authorization(), "s").await.unwrap(),
        "https://id.example/auth?tenant=1&response_type=code&client_id=client&state=s\
         &code_challenge=E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM&code_challenge_method=S256\
         &redirect_uri=https%3A%2F%2Fwiki.example%3A443%2Fcallback&scope=openid&nonce=n"
    );
}

#[tokio::test]
async fn a_login_needs_its_nonce_and_a_refresh_needs_its_subject() {
    for (name, value, logs_in, refreshes) in [
        ("nonce", json!("n"), true, true),
        ("nonce", json!("other"), false, true),
        ("nonce", json!(null), false, true),
        ("sub", json!("bob"), true, false),
        ("aud", json!("other"), false, false),
    ] {
        let mut claims = claims();
        claims[name] = value;
        let provider = provider(documents(&claims));
        let login = provider.exchange_code(authorization(), "code", SECRET, 1_000).await;
        let refresh = provider.refresh("token", "ann", SECRET, 1_000).await;
        assert_eq!((login.is_ok(), refresh.is_ok()), (logs_in, refreshes), "{claims}");
        // The UserInfo response is about `ann`.
        assert!(login.iter().all(|tokens| tokens.userinfo.is_some() == (claims["sub"] == "ann")), "{claims}");
    }
}

#[tokio::test]
async fn an_unverified_id_token_fails_a_login_and_is_dropped_from_a_refresh() {
    for token in [json!(sign(&json!({ "alg": "HS256" }), &claims(), "other")), json!("garbage"), json!(null)]
    {
        let mut documents = documents(&claims());
        documents["/token"]["id_token"] = token;
        let provider = provider(documents);
        assert!(provider.exchange_code(authorization(), "code", SECRET, 1_000).await.is_err());
        assert_eq!(provider.refresh("token", "ann", SECRET, 1_000).await.unwrap().id_token, None);
    }
}

#[tokio::test]
async fn a_provider_that_signs_with_the_client_secret_needs_no_key_set() {
    for keys in [json!({}), json!({ "keys": null }), json!([]), json!(null)] {
        for uri in [json!("https://id.example/keys"), json!(""), json!(null)] {
            let mut documents = documents(&claims());
            documents["/keys"] = keys.clone();
            documents["/.well-known/openid-configuration"]["jwks_uri"] = uri.clone();
            let login = provider(documents).exchange_code(authorization(), "code", SECRET, 1_000).await;
            assert!(login.is_ok(), "{keys} at {uri}");
        }
    }
}

#[tokio::test]
async fn known_keys_are_kept_until_a_key_set_replaces_them() {
    let (token, key) = example("RS256");
    for (keys, is_kept) in [(json!(null), true), (json!({ "keys": [] }), false)] {
        let discovery = discovery_document(&["HS256", "RS256"]);
        let provider = provider(json!({ "/.well-known/openid-configuration": discovery, "/keys": keys }));
        let known = json!({ "keys": [key] });
        let metadata = Metadata::fetch(&settings(), &provider.transport, known).await.unwrap();
        assert_eq!(metadata.verify_signature(&Jwt::parse(&token).unwrap(), SECRET).is_ok(), is_kept);
    }
}

#[tokio::test]
async fn imported_metadata_of_the_same_issuer_is_used_until_discovery_succeeds() {
    let (token, key) = example("RS256");
    let saved = json!([discovery_document(&["RS256"]), { "keys": [key] }]);
    let mut foreign = saved.clone();
    foreign[0]["issuer"] = json!("https://other.example");
    for (documents, saved, is_used) in [
        (json!({}), &saved, true),
        (json!({}), &foreign, false),
        (json!({}), &json!(7), false),
        (documents(&claims()), &saved, false),
    ] {
        let provider = provider(documents);
        provider.import_metadata(saved);
        let verifies =
            |metadata: Arc<Metadata>| metadata.verify_signature(&Jwt::parse(&token).unwrap(), "").is_ok();
        assert_eq!(provider.metadata().await.is_ok_and(verifies), is_used, "{saved}");
        assert_eq!(provider.export_metadata().as_ref() == Some(saved), is_used, "{saved}");
    }
}
