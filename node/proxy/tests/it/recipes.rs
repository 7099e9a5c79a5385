//! Tests the manual's recipe for a proof-of-work gate, with a stand-in for Anubis.

use sha2::{Digest as _, Sha256};

use crate::{
    any_client::{Site, VERSIONS},
    support::*,
};

fn is_solution(address: &str, nonce: &str) -> bool {
    Sha256::digest(format!("{address}{nonce}"))[0] == 0
}

/// The puzzle is the client's address, and the cookie is the solution.
fn gate_response(head: &str) -> String {
    let header = |name| header_value(head, name).unwrap_or_default();
    let (target, address) = (head.split(' ').nth(1).unwrap(), header("x-real-ip"));
    let (start, body) = match target.strip_prefix("/.within.website/").unwrap().split_once('?') {
        Some(("", _)) => ("200 OK".to_owned(), address),
        Some((_, query)) => {
            let (nonce, back) = query.split_once("&redir=").unwrap();
            (format!("302 Found\r\nset-cookie: {nonce}\r\nlocation: {back}"), "")
        }
        None if header("cookie").strip_prefix("nonce=").is_some_and(|nonce| is_solution(address, nonce)) => {
            ("200 OK".to_owned(), "")
        }
        None => {
            let [scheme, host, uri] =
                ["x-forwarded-proto", "x-forwarded-host", "x-forwarded-uri"].map(header);
            (format!("307 Moved\r\nlocation: /.within.website/?redir={scheme}://{host}{uri}"), "")
        }
    };
    format!("HTTP/1.1 {start}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

#[tokio::test]
async fn only_a_client_that_has_solved_the_puzzle_reaches_the_target() {
    let gate = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                send(&mut stream, gate_response(&head)).await;
            }
        })
    });
    let (gate, origin, page) =
        (gate.await, Origin::mirror().await, include_str!("../../../../docs/recipes.md"));
    let recipe = page[page.find("[app.pool.anubis]").unwrap()..].split("```").next().unwrap();
    let site =
        Site::with_spec(&origin, "", &recipe.replace("10.0.0.21:8923", &gate.address.to_string())).await;
    for version in VERSIONS {
        let client = site.client(version).await;
        assert_eq!(client.get("/robots.txt", &[]).await.target(), "/robots.txt");
        assert_ne!(client.get("/.within.website/../log", &[]).await.status, 200);
        let redirect = client.get("/log?page=2", &[]).await;
        let (challenge, back) = redirect.header("location").unwrap().split_once("redir=").unwrap();
        assert_eq!(back, "https://web.test/log?page=2");

        let puzzle = client.get(challenge, &[("x-real-ip", "192.0.2.1")]).await.body;
        assert!(puzzle.starts_with("127."), "{puzzle}");
        let nonce = (0..u32::MAX).find(|nonce| is_solution(&puzzle, &nonce.to_string())).unwrap();
        let passed = client.get(&format!("/.within.website/pass?nonce={nonce}&redir={back}"), &[]).await;
        let cookie = [("cookie", passed.header("set-cookie").unwrap()), ("x-real-ip", "192.0.2.1")];
        assert_eq!(client.get("/log?page=2", &cookie).await.target(), "/log?page=2");
    }
}
