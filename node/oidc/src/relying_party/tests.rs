use std::sync::Mutex;

use serde_json::json;

use super::*;
use crate::{jwt::tests::sign, message::tests::request, seal::tests::settings, session::Tokens};

/// Starts an OpenID Connect client whose mock provider responds to token requests with `responses`, each a status
/// and a body, in order.
fn start(responses: Vec<(u16, Value)>) -> Arc<RelyingParty> {
    start_requiring("groups", responses)
}

pub(crate) fn start_requiring(claim: &str, responses: Vec<(u16, Value)>) -> Arc<RelyingParty> {
    start_with(
        Settings { required_claims: [claim.to_owned()].into(), uses_userinfo: false, ..settings() },
        responses,
    )
}

pub(crate) fn start_with(settings: Settings, responses: Vec<(u16, Value)>) -> Arc<RelyingParty> {
    let responses = Mutex::new(responses.into_iter());
    let discovery = json!({
        "issuer": "https://id.example",
        "authorization_endpoint": "https://id.example/auth",
        "token_endpoint": "https://id.example/token",
        "userinfo_endpoint": "https://id.example/me",
        "jwks_uri": "https://id.example/keys",
        "response_types_supported": ["code"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["HS256"],
        "token_endpoint_auth_methods_supported": ["client_secret_basic"],
    });
    let environment = Environment {
        secrets: Box::new(|| Secrets { cluster_key: [1; 32], client_secret: "secret".to_owned() }),
        http: Box::new(move |request| {
            let (status, body) = match request.uri().path() {
                "/token" => responses.lock().unwrap().next().unwrap(),
                "/me" => (503, Value::Null),
                "/keys" => (200, json!({ "keys": [] })),
                _ => (200, discovery.clone()),
            };
            let response =
                http::Response::builder().status(status).header("content-type", "application/json");
            Box::pin(std::future::ready(Ok(response.body(body.to_string().into_bytes()).unwrap())))
        }),
        store: Arc::default(),
        tasks: Default::default(),
        runtime: tokio::runtime::Handle::current(),
        on_event: Box::new(drop),
    };
    RelyingParty::start(settings, environment)
}

/// Authenticates a test request with the cookie of an OpenID Connect session whose tokens are due for a refresh.
async fn authenticate_due(party: &Arc<RelyingParty>, session_id: &str) -> Result<User, NoSession> {
    authenticate_at(party, &log_in(party, session_id, json!({})), 1_000).await
}

/// Returns a token of the mock provider for the user `ann`, with further `claims`.
fn token(claims: Value) -> String {
    let mut all =
        json!({ "iss": "https://id.example", "aud": "client", "sub": "ann", "iat": 0, "exp": 9_000 });
    all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
    sign(&json!({ "alg": "HS256" }), &all, "secret")
}

/// Returns a response of the token endpoint whose access token lives for a second.
pub(crate) fn renewal(claims: Value) -> (u16, Value) {
    (200, json!({ "access_token": "a", "expires_in": 1, "id_token": token(claims) }))
}

/// Returns a session that begins at time 0, and is due for a refresh a second later.
fn log_in(party: &RelyingParty, session_id: &str, claims: Value) -> Session {
    let tokens = Tokens {
        id_token: Some(token(claims)),
        access_token: String::new(),
        refresh_token: Some("refresh".to_owned()),
        expires_in: Some(Duration::from_secs(1)),
        userinfo: None,
    };
    Session::new(session_id.to_owned(), tokens, &party.settings, 0)
}

async fn authenticate_at(party: &Arc<RelyingParty>, session: &Session, now: u64) -> Result<User, NoSession> {
    let set = party.session_cookies(&request(&[]), session, &party.seal_session(session).unwrap());
    let cookie = set[0].split(';').next().unwrap();
    party.authenticate(&Request { now, ..request(&[(b"cookie", cookie.as_bytes())]) }).await
}

async fn log_out(party: &RelyingParty, mut claims: Value) {
    claims["events"] = json!({ "http://schemas.openid.net/event/backchannel-logout": {} });
    let body = format!("logout_token={}", token(claims));
    assert_eq!(party.log_out_by_token(&request(&[]), body.as_bytes()).await.status, 200);
}

#[tokio::test]
async fn a_response_does_not_renew_the_cookie_of_a_session_that_was_logged_out_during_its_request() {
    let party = start(vec![(200, json!({ "access_token": "a", "token_type": "Bearer", "expires_in": 60 }))]);
    let cookies = authenticate_due(&party, "ann").await.unwrap().renewed_cookies.unwrap();
    party.revoke(["session", "bob"], u64::MAX).await.unwrap();
    assert_eq!(cookies.values().len(), 1);
    party.revoke(["session", "ann"], u64::MAX).await.unwrap();
    assert!(cookies.values().is_empty());
}

#[tokio::test]
async fn a_disabled_user_is_rejected_on_the_first_request_after_an_outage() {
    let party = start(vec![(503, Value::Null), (400, json!({ "error": "invalid_grant" }))]);
    assert!(authenticate_due(&party, "ann").await.is_ok());
    assert!(party.provider.transport.is_failing());
    assert_eq!(authenticate_due(&party, "bob").await.err(), Some(NoSession::Ended));
}

#[tokio::test]
async fn an_old_cookie_gets_the_current_claims_or_is_rejected() {
    for (refreshes, expected) in [(20, Ok(json!(20))), (200, Err(NoSession::Ended))] {
        let party = start((1..=refreshes).map(|count| renewal(json!({ "groups": count }))).collect());
        let first = log_in(&party, "a", json!({ "groups": 0 }));
        let mut current = first.clone();
        for now in 1..=refreshes {
            current = authenticate_at(&party, &current, now).await.unwrap().session;
        }
        let user = authenticate_at(&party, &first, refreshes).await;
        assert_eq!(user.map(|user| user.claims["groups"].clone()), expected);
        assert!(authenticate_at(&party, &current, refreshes).await.is_ok());
    }
}

#[tokio::test]
async fn an_outage_does_not_restore_claims_that_have_changed() {
    for (groups, is_accepted) in [("staff", true), ("guests", false)] {
        let party = start(vec![renewal(json!({ "groups": groups })), (503, Value::Null), (503, Value::Null)]);
        let first = log_in(&party, "a", json!({ "groups": "staff" }));
        let current = authenticate_at(&party, &first, 1).await.unwrap().session;
        *party.store.refreshes() = Default::default();
        assert_eq!(authenticate_at(&party, &first, 2).await.is_ok(), is_accepted, "{groups}");
        assert!(authenticate_at(&party, &current, 2).await.is_ok(), "{groups}");
    }
}

#[tokio::test]
async fn a_404_from_the_provider_ends_no_session() {
    let party = start(vec![(404, Value::Null)]);
    assert!(!party.has_logged_out(&authenticate_due(&party, "a").await.unwrap()));
}

#[tokio::test]
async fn a_logout_token_with_sid_and_sub_also_ends_the_sessions_of_that_user_without_a_sid() {
    let party = start(Vec::new());
    log_out(&party, json!({ "sid": "s" })).await;
    for (claims, is_ended) in [
        (json!({}), true),
        (json!({ "sid": "s" }), true),
        (json!({ "sid": "other" }), false),
        (json!({ "sub": "bob" }), false),
        (json!({ "iat": 1 }), false),
    ] {
        let session = log_in(&party, "a", claims.clone());
        assert_eq!(authenticate_at(&party, &session, 0).await.is_err(), is_ended, "{claims}");
    }
}

#[tokio::test]
async fn a_logout_token_may_name_a_sid_that_came_with_a_refresh() {
    let party = start(vec![renewal(json!({ "sid": "s" }))]);
    let first = log_in(&party, "a", json!({}));
    let current = authenticate_at(&party, &first, 1).await.unwrap().session;
    log_out(&party, json!({ "sid": "s", "sub": null })).await;
    for session in [first, current] {
        assert_eq!(authenticate_at(&party, &session, 1).await.err(), Some(NoSession::Ended));
    }
}

#[tokio::test]
async fn an_outdated_cookie_is_not_renewed_while_userinfo_fails() {
    let settings =
        Settings { required_claims: ["groups".to_owned()].into(), uses_userinfo: true, ..settings() };
    let party = start_with(settings, vec![renewal(json!({ "groups": "guests" })); 2]);
    let first = log_in(&party, "a", json!({ "groups": "staff" }));
    assert!(authenticate_at(&party, &first, 1).await.is_ok());
    *party.store.refreshes() = Default::default();
    assert!(authenticate_at(&party, &first, 2).await.is_err());
}

#[tokio::test]
async fn a_logout_is_kept_for_the_lifetime_in_the_cookie() {
    let session = log_in(&start(Vec::new()), "a", json!({}));
    let party = start_with(Settings { session_lifetime: Duration::from_secs(60), ..settings() }, Vec::new());
    let mut cluster = party.store.join_cluster().unwrap();
    assert!(authenticate_at(&party, &session, 0).await.is_ok());
    futures_util::FutureExt::now_or_never(party.revoke(["sub", "ann"], 0));
    let Ok(crate::ClusterRequest::Revoke { revocation, .. }) = cluster.try_recv() else { panic!() };
    assert!(revocation.lifetime > settings().session_lifetime);
}

#[tokio::test]
async fn a_new_process_does_not_repeat_a_refresh() {
    let old = start(vec![renewal(json!({}))]);
    let new = start(vec![(400, json!({ "error": "invalid_grant" }))]);
    assert!(authenticate_due(&old, "a").await.is_ok());
    new.store.import_refreshes(&old.store.export_refreshes());
    assert!(authenticate_due(&new, "a").await.unwrap().renewed_cookies.is_some());
}

#[tokio::test]
async fn a_refusal_by_dex_ends_the_session() {
    let party = start(vec![(500, json!({ "error": "invalid_request" }))]);
    assert_eq!(authenticate_due(&party, "a").await.err(), Some(NoSession::Ended));
}

#[tokio::test]
async fn the_wait_for_the_provider_starts_when_the_leases_are_granted() {
    let (store, key, now) = (SessionStore::default(), Digest(1), tokio::time::Instant::now());
    store.refreshes().claim(key, now - Duration::from_secs(2));
    let refresh = async {
        assert!(matches!(store.claim_locally(key), crate::Claim::Busy(since) if since >= now));
        crate::RefreshOutcome::Rejected
    };
    assert!(store.refresh_once(key, refresh).await.is_some());
}
