//! Checks the HTTP cache of the app `docs` through the load balancer.

use crate::production::{
    deployment::{flotilla, wait_until},
    shell::try_sh,
};

const URL: &str = "https://api.example.com/docs/news";
const SHARED_URL: &str = "https://api.example.com/docs/assets/site.css";

/// Checks that a page is served from the HTTP cache, and that the cached copy is no longer served once a purge has
/// completed. On the route with `share_cache`, a client with a cookie gets hits too.
pub(super) async fn check() {
    wait_for_hit(URL).await;
    wait_for_hit(&format!("-b id=ann {SHARED_URL}")).await;
    flotilla(&format!("cache purge docs --url {URL}")).await.assert_contains("on 3 nodes");
    let status = cache_status(URL).await.unwrap();
    assert!(status.starts_with("Flotilla; fwd=uri-miss; stored"), "{status}");
}

async fn wait_for_hit(curl_args: &str) {
    wait_until(&format!("{curl_args} is served from the cache"), async || {
        let status = cache_status(curl_args).await?;
        if status.starts_with("Flotilla; hit") { Ok(()) } else { Err(status) }
    })
    .await;
}

async fn cache_status(curl_args: &str) -> Result<String, String> {
    try_sh(&format!(
        "curl -sSfk -m 30 --noproxy '*' -o /dev/null -w '%header{{cache-status}}' \
         --resolve api.example.com:443:203.0.113.10 {curl_args}"
    ))
    .await
}
