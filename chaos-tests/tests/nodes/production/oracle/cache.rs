//! Checks the HTTP cache of the app `docs` through the load balancer.

use crate::production::{
    deployment::{flotilla, wait_until},
    shell::try_sh,
    site::has_0_3_settings,
};

const URL: &str = "https://api.example.com/docs/news";

/// Checks that a page is served from the HTTP cache, and that the cached copy is no longer served once a purge has
/// completed.
pub(super) async fn check() {
    if !has_0_3_settings() {
        return;
    }
    wait_until("a page of docs is served from the cache", async || {
        let status = cache_status().await?;
        if status.starts_with("Flotilla; hit") { Ok(()) } else { Err(status) }
    })
    .await;
    flotilla(&format!("cache purge docs --url {URL}")).await.assert_contains("on 3 nodes");
    let status = cache_status().await.unwrap();
    assert!(status.starts_with("Flotilla; fwd=uri-miss; stored"), "{status}");
}

async fn cache_status() -> Result<String, String> {
    try_sh(&format!(
        "curl -sSfk -m 30 --noproxy '*' -o /dev/null -w '%header{{cache-status}}' \
         --resolve api.example.com:443:203.0.113.10 {URL}"
    ))
    .await
}
