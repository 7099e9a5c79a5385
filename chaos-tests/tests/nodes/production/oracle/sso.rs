//! Checks the OpenID Connect sessions of the dashboard and of the app `wiki`.

use crate::production::deployment::{Deployment, wait_until};

/// Checks that the dashboard's session is valid on every node, that the session of the app `wiki` has refreshed its
/// tokens since the last check, and that no refresh token was used twice.
pub(super) async fn check(deployment: &mut Deployment) {
    deployment.dashboard.check(&deployment.nodes).await;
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
