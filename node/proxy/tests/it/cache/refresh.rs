//! Tests the refreshes of a stale response that are refused or that fail.

use super::*;

#[tokio::test]
async fn a_refused_refresh_ends_stale_serving() {
    let site = Cached::new(|_| ()).await;
    for refusal in ["401 Unauthorized", "403 Forbidden", "404 Not Found", "410 Gone"] {
        for (directive, request, header) in [
            ("stale-while-revalidate=600", "GET /", ""),
            ("stale-if-error=600", "GET /", ""),
            ("stale-if-error=600", "GET /", "cache-control: no-store\r\n"),
            ("stale-if-error=600", "HEAD /", ""),
        ] {
            site.store_stale(directive).await;
            let mut client = site.begin(request, &[MANUAL, header].concat()).await;
            let (_, mut upstream) = site.target.next_request().await;
            send(&mut upstream, response(refusal, "")).await;
            read_head(&mut client).await.unwrap();
            hold(upstream).await;
            let (body, _) =
                tokio::join!(site.get("/", MANUAL), site.target.respond("503 Unavailable", "down"));
            assert_eq!(body, "down", "{refusal} for {request} {header} with {directive}");
        }
    }
}

#[tokio::test]
async fn failed_background_refreshes_count_as_errors_and_back_off() {
    let failures =
        [response("503 Unavailable", ""), "garbage\r\n\r\n".to_owned(), format!("{CHUNKED_HEAD}3\r\na")];
    let checks = failures.map(async |failure| {
        let site = Cached::new(|_| ()).await;
        let wait_for_errors = async |count| {
            let deadline = Instant::now() + TIMEOUT;
            while site.proxy.generation_stats("web", site.app.generation).map(|it| it.errors + it.resets)
                != Some(count)
            {
                assert!(Instant::now() < deadline, "timed out waiting for {count} errors: {failure}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        site.store_stale("stale-while-revalidate=600").await;
        let start = Instant::now();
        for errors in 1..=2 {
            let mut upstream = loop {
                assert!(site.get("/", MANUAL).await == "old" && start.elapsed() < TIMEOUT);
                if let Ok((_, upstream)) =
                    timeout(Duration::from_millis(50), site.target.next_request()).await
                {
                    break upstream;
                }
            };
            site.wait_for_requests(0).await;
            send(&mut upstream, &failure).await;
            drop(upstream);
            wait_for_errors(errors).await;
        }
        assert!(start.elapsed() >= Duration::from_secs(1), "{failure}");
        // The backoff leaves few refreshes to count, so the stale responses count from now on.
        assert_eq!(site.get("/", MANUAL).await, "old");
        wait_for_errors(3).await;
    });
    futures_util::future::join_all(checks).await;
}
