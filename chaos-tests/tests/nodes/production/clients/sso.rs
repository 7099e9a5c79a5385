//! The test client that sends requests to the app `wiki`, which requires an OpenID Connect login. All requests use the
//! same user's session.

use anyhow::Result;
use tokio::sync::Mutex;

use super::{
    Credentials, Session,
    http::{Http, Version},
    web::{expect_header, expect_page, expect_status, unique_path},
};
use crate::production::site::has_all_settings;
use crate::{
    oidc::user_agent::UserAgent,
    production::{balancer, targets::SSO_ADDRESS},
};

const HOST: &str = "wiki.example.com";
const HOME: &str = "https://wiki.example.com/";

/// The simulated browser of the test user who is signed in to the app `wiki` with OpenID Connect; `None` until the app
/// is deployed.
///
/// The test holds this mutex during each request and while it kills nodes, so that the two never overlap. An overlap
/// could end the user's session by using a refresh token twice: either a node crashes in the middle of a token refresh,
/// or two nodes that cannot reach each other both refresh the session.
pub(in crate::production) type WikiUser = Mutex<Option<UserAgent>>;

/// Logs the test user `ann` in to the test app `wiki` with OIDC, through the load balancer.
pub(in crate::production) async fn sign_in(credentials: &Credentials) {
    let hosts = [(HOST.to_owned(), balancer::PUBLIC.into()), ("sso.internal".to_owned(), SSO_ADDRESS.into())];
    let mut agent =
        UserAgent { hosts: hosts.into(), roots: Some(credentials.roots.clone()), ..UserAgent::default() };
    let page = agent.log_in(HOME, "ann").await;
    assert_eq!((page.status, page.header("x-user")), (200, "ann@example.com"), "{page:?}");
    *credentials.wiki_user.lock().await = Some(agent);
}

/// Checks that the user's OpenID Connect session at the test app `wiki` has ended, and that the user gets a new session
/// without being shown the provider's login form.
pub(in crate::production) async fn sign_in_again(credentials: &Credentials) {
    let mut user = credentials.wiki_user.lock().await;
    let agent = user.as_mut().expect("the user has signed in");
    assert_eq!(agent.get(HOME, &[]).await.status, 401);
    let page = agent.open(HOME).await;
    assert_eq!((page.status, page.header("x-user")), (200, "ann@example.com"), "{page:?}");
}

pub(super) async fn wiki(session: &mut Session) -> Result<()> {
    let credentials = session.credentials.clone();
    let mut http = Http::new(session, Version::H2, HOST);
    for _ in 0..http.session.rounds() {
        let mut user = credentials.wiki_user.lock().await;
        let Some(UserAgent { cookies, .. }) = user.as_mut() else { return Ok(()) };
        let (path, cookie) = (unique_path(http.session), cookies.header(HOST, "/").unwrap_or_default());
        let response = http.get(&path, &[("cookie", &cookie), ("x-user", "forged")]).await?;
        cookies.store(HOST, response.headers());
        drop(user);
        expect_page(http.session, &response, "wiki", &path)?;
        expect_header(&response, "x-user", "ann@example.com")?;
        http.session.pause().await;
    }
    if http.session.is_probe() {
        expect_status(&http.get("/", &[]).await?, 401)?;
        expect_status(&http.get("/static/logo", &[]).await?, 200)?;
        if has_all_settings() {
            expect_status(&http.get("/static/drafts/plan", &[]).await?, 403)?;
            expect_status(&http.get("/static/drafts/plan.css", &[]).await?, 200)?;
        }
    }
    Ok(())
}
