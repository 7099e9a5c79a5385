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

/// Views stale pages in a random order, under random limits, while all their refreshes hang.
#[tokio::test]
async fn refreshes_shed_no_client_and_each_page_has_at_most_one() {
    let stale = "x-respond: age: 20\r\nx-respond: cache-control: max-age=10, stale-while-revalidate=600\r\n";
    for seed in 0..12 {
        let mut random = Random(seed);
        let (limits, pages) =
            ([random.pick(&[0_usize, 3, 8]), random.pick(&[0, 4, 12])], random.pick(&[1, 5, 16]));
        let site = Cached::new(|app| {
            [app.limits.max_in_flight, app.limits.target_hard] = limits.map(|it| u32::try_from(it).unwrap());
            app.cache.as_mut().unwrap().lock_timeout = random.pick(&[Duration::from_millis(1), HOUR]);
        })
        .await;
        for page in 0..pages {
            site.get(&format!("/{page}"), stale).await;
        }
        let views: Vec<_> = (0..32).map(|_| format!("/{}", random.below(pages))).collect();
        for path in &views {
            assert!(site.is_hit(path, MANUAL).await, "seed {seed}");
        }
        let shares = limits.into_iter().filter(|limit| *limit > 0).map(|limit| (limit / 4).max(1));
        let mut refreshes = BTreeMap::new();
        for _ in 0..shares.fold(BTreeSet::from_iter(&views).len(), usize::min) {
            let (head, upstream) = site.target.next_request().await;
            assert!(
                refreshes.insert(head.lines().next().unwrap().to_owned(), upstream).is_none(),
                "seed {seed}"
            );
        }
        assert_eq!(site.get("/cart", "").await, (pages + 1).to_string(), "seed {seed}");
        assert!(site.target.manual.lock().await.is_empty(), "seed {seed}");
    }
}

#[tokio::test]
async fn a_refresh_may_stream_for_longer_than_the_lock_timeout() {
    let lock_timeout = Duration::from_millis(100);
    let site = Cached::new(|app| app.cache.as_mut().unwrap().lock_timeout = lock_timeout).await;
    site.store_stale("stale-while-revalidate=600").await;
    site.get("/", MANUAL).await;
    let (_, mut upstream) = site.target.next_request().await;
    send(&mut upstream, CHUNKED_HEAD).await;
    tokio::time::sleep(lock_timeout * 5).await;
    send(&mut upstream, "3\r\nnew\r\n0\r\n\r\n").await;
    hold(upstream).await;
    assert_eq!(site.get("/", MANUAL).await, "new");
}
