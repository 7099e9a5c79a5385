//! Checks the token requests that the OpenID provider of the app `wiki` has received.

use crate::production::{
    deployment::{Deployment, wait_until},
    site::has_0_3_settings,
};

/// Checks that the session of the app `wiki` has been refreshed since the last check, and that no refresh token was used
/// twice.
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
