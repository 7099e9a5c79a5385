//! Test steps that ban clients, pause apps and put them in maintenance mode while the background traffic continues.

use super::rollouts::as_deployer;
use crate::production::{
    deployment::{Deployment, flotilla, try_flotilla},
    oracle,
    shell::{sh, try_sh},
};

/// The public IP address of a second test client, separate from the one that sends the background traffic.
const VISITOR: &str = "203.0.113.101";

/// Test step: bans a client that connects through the load balancer, pauses apps, and serves the maintenance page of
/// the test app `www`.
pub(super) async fn ban_pause_and_maintenance(deployment: &mut Deployment) {
    sh(&format!("ip address replace {VISITOR}/24 dev site")).await;
    flotilla(&format!("ban add {VISITOR} --for 10m")).await;
    assert!(visit().await.is_err());
    try_flotilla("ban add 10.0.0.4").await.assert_exit(1).assert_contains("E0331");
    flotilla(&format!("ban remove {VISITOR}")).await;
    assert_eq!(visit().await.unwrap(), "User-agent: *\nAllow: /\n200");

    as_deployer("app pause shop --max 1m").await;
    as_deployer("app resume shop").await;
    flotilla("app pause postgres --max 1m").await.assert_contains("nothing is in flight");
    flotilla("app resume postgres").await;

    // HTTP/3 requests arrive from the load balancer's UDP address.
    flotilla("app maintenance www on --allow 203.0.113.100,10.0.0.0/16").await;
    assert_eq!(visit().await.unwrap(), "<h1>Back soon</h1>503");
    deployment.expected.in_maintenance = Some("www");
    oracle::check(deployment).await;
    flotilla("app maintenance www off").await;
    deployment.expected.in_maintenance = None;
}

/// Requests a page of the test app `www` through the load balancer, and returns the response body followed by the HTTP
/// status code.
async fn visit() -> Result<String, String> {
    try_sh(&format!(
        "curl -sSk -m 30 -w '%{{http_code}}' --interface {VISITOR} --resolve www.example.com:443:203.0.113.10 \
         https://www.example.com/robots.txt"
    ))
    .await
}
