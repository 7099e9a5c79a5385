//! Checks the requests that the proxy has sent to the token endpoint of the test's OpenID provider for the app `wiki`.

use crate::production::{
    deployment::{Deployment, wait_until},
    site::has_0_3_settings,
};

/// Checks that the OpenID Connect session of the test user of the app `wiki` has refreshed its tokens since the last
/// check, and that no refresh token was used twice.
pub(super) async fn check(deployment: &mut Deployment) {
    if !has_0_3_settings() {
        return;
    }
    let counters = wait_until("the session of wiki is refreshed", async || {
        let counters = deployment.targets.sso.counters().await;
        assert_eq!(counters.rejected, 0, "{counters:?}");
        if counters.refreshes > deployment.wiki_refreshes {
            Ok(counters)
        } else {
            Err(format!("{counters:?}"))
        }
    })
    .await;
    deployment.wiki_refreshes = counters.refreshes;
}
