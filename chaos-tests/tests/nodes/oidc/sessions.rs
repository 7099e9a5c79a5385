//! Tests that OpenID Connect sessions and logouts apply on every node, despite rollouts, crashes and quorum loss.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_chaos_tests::{poll::eventually, process::SOON};
use jsonwebtoken::{EncodingKey, Header};
use serde_json::Value;

use super::{
    FIELDS, HOST, Site, WIKI,
    provider::Mode,
    received,
    refresh::renew,
    user_agent::{NAVIGATION, UserAgent},
};

const LOGOUT: &str = "http://wiki.example:8080/oauth2/logout";

#[tokio::test]
#[ignore = "long scenario"]
async fn sessions_and_logouts_apply_on_all_nodes_and_survive_restarts() {
    let Some(mut site) = Site::start(&[]).await else { return };
    site.fleet.apply(&site.wiki("[[app.route]]")).await.assert_exit(0);
    let [due] = site.log_in_until_due(["ann"]).await;
    let ann = site.log_in(0, "ann").await;
    site.assert_status(&ann, 200).await;
    let mut ended = vec![
        check_logout(&site).await,
        check_backchannel_logout(&site).await,
        check_logout_tokens(&site).await,
    ];
    check_logouts_in_maintenance(&site).await;
    site.assert_status(&ann, 200).await;

    let mut unfinished = site.visitor(0);
    let callback = unfinished.authorize(FIELDS, "ann").await;
    let changed = "[[app.route]]\nrequest_headers = { set = { x-version = \"2\" } }";
    site.fleet.apply(&site.wiki(changed)).await.assert_exit(0);
    assert_eq!(received(&site.via(1, &ann).get(FIELDS, &[]).await, "x-version"), ["2"]);

    // Only node 2 returns from a crash of all nodes, so there is no quorum.
    (0..3).for_each(|node| site.fleet.node_mut(node).kill());
    restart(&mut site, 2).await;
    // On a busy machine, the first check of the target may time out.
    site.wait_for_status(2, &ann, 200).await;
    for session in &ended {
        site.assert_status(session, 401).await;
    }
    assert_eq!(site.via(2, &unfinished).get(&callback, &[]).await.location(), FIELDS);
    assert_eq!(renew(&mut site.via(2, &due)).await.status, 200);
    let without_quorum = site.log_in(2, "ann").await;
    assert_eq!(site.via(2, &without_quorum).get(LOGOUT, &[]).await.status, 303);
    site.assert_status(&without_quorum, 401).await;

    for node in [0, 1] {
        restart(&mut site, node).await;
        site.wait_for_status(node, &without_quorum, 401).await;
    }
    ended.push(without_quorum);
    site.assert_status(&ann, 200).await;
    for session in &ended {
        site.assert_status(session, 401).await;
    }

    check_crash_during_code_exchange(&mut site).await;
    site.fleet.leader().await;
    site.put_secret("oidc", "a-new-secret").await;
    for node in [1, 2] {
        site.wait_for_status(node, &ann, 401).await;
    }
}

/// Starts a node that is not running, and waits until it serves the app `wiki`.
async fn restart(site: &mut Site, node: usize) {
    site.fleet.node_mut(node).start().await;
    site.wait_for_status(node, &UserAgent::default(), 401).await;
}

/// Waits until all nodes reject a logged-out OpenID Connect session.
async fn wait_until_ended(site: &Site, session: &UserAgent) {
    for node in 0..3 {
        site.wait_for_status(node, session, 401).await;
    }
}

/// Tests an OpenID Connect logout that the user starts at the proxied app. Returns a test browser that still has the
/// cookies from before the logout.
async fn check_logout(site: &Site) -> UserAgent {
    let copy = site.log_in(0, "ann").await;
    let mut agent = site.via(1, &copy);
    let page = agent.get(LOGOUT, &[NAVIGATION, ("sec-fetch-site", "cross-site")]).await;
    assert!(page.status == 200 && page.body.contains("Do you want to sign out"), "{page:?}");
    site.assert_status(&agent, 200).await;

    let form = agent.open(LOGOUT).await;
    assert!(form.url.contains("id_token_hint="), "{form:?}");
    assert!(agent.cookies.names(HOST).is_empty(), "{:?}", agent.cookies);
    wait_until_ended(site, &copy).await;
    assert_eq!(agent.confirm_logout(&form).await.location(), format!("{WIKI}/public/bye"));
    assert!(agent.open(FIELDS).await.body.contains("Provider login"));
    copy
}

/// Tests OpenID Connect back-channel logout: signs a user out at the provider only, and checks that the user's session
/// at the proxy ends too. Returns the test browser with the cookies of that ended session.
async fn check_backchannel_logout(site: &Site) -> UserAgent {
    let (mut agent, before) = (site.log_in(1, "ann").await, site.provider.counters().await);
    let form = agent.open(&format!("{}/session/end", site.provider.issuer)).await;
    site.assert_status(&agent, 200).await;
    agent.confirm_logout(&form).await;
    wait_until_ended(site, &agent).await;
    assert_eq!(site.provider.counters().await.backchannel_logouts, before.backchannel_logouts + 1);
    // A browser whose session has ended gets the login form, and not the page about dropped cookies.
    assert!(agent.clone().open(FIELDS).await.body.contains("Provider login"));
    agent
}

/// Tests OIDC back-channel logout: forged logout tokens are rejected, and a valid one ends all sessions of a user.
/// Returns a test user agent with the cookies of one of the ended sessions.
async fn check_logout_tokens(site: &Site) -> UserAgent {
    let sessions = [site.log_in(0, "bob").await, site.log_in(1, "bob").await];
    let (token, of_eve) =
        (site.provider.logout_token("wiki", "bob").await, site.provider.logout_token("wiki", "eve").await);
    let (message, _) = token.rsplit_once('.').unwrap();
    let (_, payload) = message.split_once('.').unwrap();
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).unwrap()).unwrap();
    let post = async |token: &str| {
        let url = format!("{WIKI}/oauth2/backchannel-logout");
        site.visitor(2).post(&url, &format!("logout_token={token}")).await.status
    };
    for forged in [
        String::new(),
        format!("{message}.{}", of_eve.rsplit_once('.').unwrap().1),
        format!("{}.{payload}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#)),
        jsonwebtoken::encode(&Header::default(), &claims, &EncodingKey::from_secret(b"guess").unwrap())
            .unwrap(),
    ] {
        assert_eq!(post(&forged).await, 400, "{forged}");
    }
    site.assert_status(&sessions[0], 200).await;
    assert_eq!(post(&token).await, 200);
    for session in &sessions {
        wait_until_ended(site, session).await;
    }
    sessions[0].clone()
}

/// Checks that maintenance mode rejects pages and logins, but not logouts.
async fn check_logouts_in_maintenance(site: &Site) {
    let sessions = [site.log_in(0, "ann").await, site.log_in(0, "ann").await];
    let [mut at_app, mut at_provider] = sessions.clone();
    site.fleet.cli(["app", "maintenance", "wiki", "on"]).await.assert_exit(0);
    site.wait_for_status(0, &at_app, 503).await;
    assert_eq!(at_app.get(&format!("{WIKI}/oauth2/login"), &[]).await.status, 503);
    assert_eq!(at_app.get(LOGOUT, &[]).await.status, 303);
    let form = at_provider.open(&format!("{}/session/end", site.provider.issuer)).await;
    at_provider.confirm_logout(&form).await;
    site.fleet.cli(["app", "maintenance", "wiki", "off"]).await.assert_exit(0);
    for session in &sessions {
        wait_until_ended(site, session).await;
    }
}

/// Kills node 0 after it has redeemed an OAuth authorization code, and checks that reloading the callback URL through
/// another node signs the user in.
async fn check_crash_during_code_exchange(site: &mut Site) {
    let mut agent = site.visitor(0);
    let callback = agent.authorize(FIELDS, "ann").await;
    site.provider.set_mode(Mode::LosingTokens).await;
    let Site { fleet, provider, .. } = site;
    let crash = async {
        eventually("the provider has redeemed the code", SOON, async || {
            (provider.counters().await.stalled > 0).then_some(()).ok_or("no token request")
        })
        .await;
        fleet.node_mut(0).kill();
    };
    let (response, ()) = tokio::join!(agent.send("GET", &callback, &[], ""), crash);
    assert!(response.is_err(), "{response:?}");
    site.provider.set_mode(Mode::Up).await;
    assert_eq!(received(&site.via(1, &agent).open(&callback).await, "x-user"), ["ann@example.com"]);
}
