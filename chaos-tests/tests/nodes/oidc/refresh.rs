//! Tests how nodes coordinate OpenID Connect token refreshes and handle failed ones.

use flotilla_chaos_tests::{poll::eventually, process::SOON};
use futures_util::future::join_all;

use super::{
    FIELDS, LONG_LIFETIME, SHORT_LIFETIME, Site, WIKI, outlive_short_tokens,
    provider::Mode,
    received,
    user_agent::{Page, UserAgent},
};

#[tokio::test]
#[ignore = "long scenario"]
async fn each_refresh_token_is_used_once_and_an_outage_ends_no_session() {
    let Some(mut site) = Site::start(&[]).await else { return };
    site.fleet.apply(&site.wiki("[[app.route]]")).await.assert_exit(0);
    let sessions = site.log_in_until_due(["ann", "max", "ann", "bob", "ann", "bob", "ann", "bob"]).await;
    check_parallel_requests(&site, &[0, 1, 2], &sessions[..2]).await;
    check_old_cookie(&site).await;
    check_outages(&site).await;

    site.fleet.node(1).pause();
    check_parallel_requests(&site, &[0, 2], &sessions[2..5]).await;
    site.fleet.node(1).resume();
    // The node that missed these refreshes gets their results from the others.
    let before = site.provider.counters().await;
    for session in &sessions[2..5] {
        renew(&mut site.via(1, session)).await;
    }
    assert_eq!(site.provider.counters().await, before);

    site.fleet.node_mut(0).kill();
    check_parallel_requests(&site, &[1, 2], &sessions[5..]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_refresh_applies_the_changes_of_an_account() {
    let Some(site) = Site::start(&[]).await else { return };
    site.fleet.apply(&site.wiki("[[app.route]]")).await.assert_exit(0);
    let [ann, bob, mut eve, mut max] = site.log_in_until_due(["ann", "bob", "eve", "max"]).await;
    site.provider.set_account("ann", &[]).await;
    site.provider.delete_account("bob").await;
    site.provider.set_account("eve", &["staff"]).await;
    site.provider.set_account("max", &["staff"]).await;

    // The 403 must carry the new cookie, because the old refresh token is spent.
    assert_eq!(renew(&mut site.via(1, &ann)).await.status, 403);
    site.wait_for_status(0, &bob, 401).await;
    site.assert_status(&bob, 401).await;
    assert_eq!(received(&renew(&mut eve).await, "x-user"), ["eve@example.com"]);
    renew(&mut max).await;
    assert_eq!(max.cookies.names(super::HOST), eve.cookies.names(super::HOST), "unused chunks are deleted");
    let counters = site.provider.counters().await;
    assert_eq!((counters.refreshes, counters.rejected), (3, 1));
    check_access_denied_page(&site).await;
    check_service_worker(&site).await;
}

/// Checks that a page load through a service worker leads to the login, however the worker fetches the page.
async fn check_service_worker(site: &Site) {
    let (html, any, empty) = (("accept", "text/html"), ("accept", "*/*"), ("sec-fetch-dest", "empty"));
    let with_options = [html, empty, ("sec-fetch-mode", "same-origin"), ("upgrade-insecure-requests", "1")];
    assert!(site.visitor(0).get(FIELDS, &with_options).await.location().starts_with(&site.provider.issuer));
    for (accept, has_link) in [(html, true), (any, true), (("accept", "application/json"), false)] {
        let page = site.visitor(0).get(FIELDS, &[accept, empty, ("sec-fetch-mode", "cors")]).await;
        assert_eq!((page.status, page.header("set-cookie")), (401, ""));
        assert_eq!(page.header("www-authenticate"), "OIDC login=\"/oauth2/login\"");
        assert_eq!(page.body.contains("href=\"/oauth2/login?rd=%2Ffields\""), has_link, "{page:?}");
    }
}

/// Checks that the 403 page links to an OIDC login that picks up the user's new group membership without waiting for a
/// token refresh.
async fn check_access_denied_page(site: &Site) {
    let mut ann = site.log_in(0, "ann").await;
    assert_eq!(ann.get(FIELDS, &[]).await.header("content-type"), "text/plain");
    let (page, login) = (ann.open(FIELDS).await, "/oauth2/login?rd=%2Ffields");
    let links_to = |url: &str| page.body.contains(&format!("href=\"{url}\""));
    assert!(page.status == 403 && links_to(login) && links_to("/oauth2/logout"), "{page:?}");
    site.provider.set_account("ann", &["staff"]).await;
    assert_eq!(received(&ann.open(&format!("{WIKI}{login}")).await, "x-user"), ["ann@example.com"]);
}

/// Repeats a signed-in user's request until a response renews the session cookie, and returns that response. Repeating
/// is needed because the proxy responds without waiting for a slow token refresh.
pub(super) async fn renew(agent: &mut UserAgent) -> Page {
    let page = eventually("the session cookie is renewed", SOON, async || {
        let page = agent.get(FIELDS, &[]).await;
        assert!([200, 403].contains(&page.status), "{page:?}");
        if page.header("set-cookie").is_empty() { Err(format!("{page:?}")) } else { Ok(page) }
    })
    .await;
    assert!(page.headers.get_all("cache-control").iter().eq(["no-store"]), "{page:?}");
    page
}

/// Sends concurrent requests to `nodes` for each OIDC session in `sessions`, whose tokens must be due for a refresh,
/// and checks that each session is refreshed exactly once.
async fn check_parallel_requests(site: &Site, nodes: &[usize], sessions: &[UserAgent]) {
    site.provider.set_mode(Mode::SlowTokens).await;
    let before = site.provider.counters().await;
    join_all(sessions.iter().map(async |session| {
        let mut tabs: Vec<_> = nodes.repeat(4).into_iter().map(|node| site.via(node, session)).collect();
        assert!(join_all(tabs.iter_mut().map(renew)).await.iter().all(|page| page.status == 200));
        assert!(tabs.iter().all(|tab| tab.cookies == tabs[0].cookies), "the requests got different sessions");
        let page = tabs[0].get(FIELDS, &[]).await;
        assert_eq!((page.status, page.header("set-cookie")), (200, ""));
    }))
    .await;
    let after = site.provider.counters().await;
    assert_eq!((after.refreshes - before.refreshes, after.rejected), (sessions.len() as u64, 0));
    site.provider.set_mode(Mode::Up).await;
}

/// Checks that a request with an OpenID Connect session cookie that is two token refreshes out of date gets the newest
/// cookie, without a call to the provider.
async fn check_old_cookie(site: &Site) {
    let [old] = site.log_in_until_due(["ann"]).await;
    let mut current = site.via(0, &old);
    site.provider.set_token_lifetime(SHORT_LIFETIME).await;
    renew(&mut current).await;
    site.provider.set_token_lifetime(LONG_LIFETIME).await;
    outlive_short_tokens().await;
    current = site.via(1, &current);
    renew(&mut current).await;

    let (mut old, before) = (site.via(2, &old), site.provider.counters().await);
    renew(&mut old).await;
    assert_eq!((old.cookies, site.provider.counters().await), (current.cookies, before));
}

/// Checks that OpenID Connect sessions stay valid during a provider outage, and that their tokens are refreshed once
/// the provider recovers.
async fn check_outages(site: &Site) {
    let mut sessions = site.log_in_until_due(["ann"; 3]).await;
    let mut newcomer = site.visitor(0);
    let callback = newcomer.authorize(FIELDS, "bob").await;
    let before = site.provider.counters().await;
    for (mode, session) in [Mode::Hanging, Mode::Failing, Mode::Down].into_iter().zip(&sessions) {
        site.provider.set_mode(mode).await;
        join_all((0..3).map(async |node| {
            let page = site.via(node, session).get(FIELDS, &[]).await;
            assert_eq!((received(&page, "x-user"), page.header("set-cookie")), (vec!["ann@example.com"], ""));
        }))
        .await;
    }
    assert_eq!(newcomer.open(&callback).await.status, 502);
    site.provider.set_mode(Mode::Up).await;
    join_all(sessions.iter_mut().map(renew)).await;
    let after = site.provider.counters().await;
    assert!(after.stalled > before.stalled);
    assert_eq!((after.refreshes - before.refreshes, after.rejected), (3, 0));
}
