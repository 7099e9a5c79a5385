//! Tests the Kubernetes list and watch protocol against a scripted API server.

use flotilla_node_core::config::KubernetesSection;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, join};

use super::*;
use crate::{client::retry_after, mock_server::MockServer};

/// The end of the URL that lists the Kubernetes `EndpointSlices` of the Service `web`.
const LIST: &str = "service-name%3Dweb&limit=500";
const OK: &str = "200 OK\r\n\r\n";

fn slice(name: &str, version: &str, ip: &str) -> Value {
    let metadata = json!({ "name": name, "resourceVersion": version });
    json!({ "metadata": metadata, "ports": [{ "port": 80 }], "endpoints": [{ "addresses": [ip] }] })
}

fn list(version: &str, ip: &str) -> String {
    format!("{OK}{}", json!({ "metadata": { "resourceVersion": version }, "items": [slice("a", "1", ip)] }))
}

fn event(kind: &str, object: &Value) -> String {
    format!("{}\n", json!({ "type": kind, "object": object }))
}

/// Waits for the Kubernetes watcher's next result, and returns its endpoint IP addresses or its error as text.
async fn next(watcher: &mut KubernetesWatcher) -> String {
    match watcher.next().await {
        Ok(found) => {
            found.unwrap().iter().map(|at| at.address.ip().to_string()).collect::<Vec<_>>().join(" ")
        }
        Err(error) => format!("{error:#}"),
    }
}

fn write_kubeconfig(file: &tempfile::NamedTempFile, server: &MockServer) {
    let kubeconfig = json!({
        "current-context": "a",
        "contexts": [{ "name": "a", "context": { "cluster": "a" } }],
        "clusters": [{ "name": "a", "cluster": { "server": server.url() } }],
    });
    std::fs::write(file.path(), kubeconfig.to_string()).unwrap();
}

fn new_watcher(file: &tempfile::NamedTempFile) -> KubernetesWatcher {
    let settings = KubernetesSection { kubeconfig: Some(file.path().to_owned()), context: None };
    KubernetesWatcher::new(&Arc::new(KubernetesApi::new(settings)), "shop/web", Transport::Tcp, Family::Any)
        .unwrap()
}

fn bookmark(version: &str) -> String {
    event("BOOKMARK", &json!({ "metadata": { "resourceVersion": version }, "endpoints": null }))
}

#[tokio::test]
async fn a_list_has_pages_and_is_repeated_after_a_silent_watch_and_in_another_cluster() {
    let (old, new, file) =
        (MockServer::start().await, MockServer::start().await, tempfile::NamedTempFile::new().unwrap());
    write_kubeconfig(&file, &old);
    let watcher = &mut new_watcher(&file);
    let (throttled, _) =
        join!(watcher.next(), async { drop(old.respond(LIST, "429 No\r\nRetry-After: 7\r\n\r\n").await) });
    assert_eq!(retry_after(&throttled.unwrap_err()), Duration::from_secs(7));

    let page = json!({ "metadata": { "resourceVersion": "900", "continue": "a+b" }, "items": [slice("b", "1", "10.0.0.2")] });
    let (found, ()) = join!(next(watcher), async {
        old.respond(LIST, &format!("{OK}{page}")).await;
        old.respond("&limit=500&continue=a%2Bb", &list("900", "10.0.0.1")).await;
        old.respond("resourceVersion=900", OK).await;
    });
    assert_eq!(found, "10.0.0.1 10.0.0.2");
    let (found, ()) = join!(next(watcher), async {
        old.respond(LIST, &list("800", "10.0.0.3")).await;
        old.respond("resourceVersion=800", &format!("{OK}{}", bookmark("801"))).await;
    });
    assert_eq!(found, "10.0.0.3");

    write_kubeconfig(&file, &new);
    let (found, ()) = join!(next(watcher), async {
        new.respond(LIST, &list("3", "10.0.0.4")).await;
        new.respond("resourceVersion=3", OK).await;
    });
    assert_eq!(found, "10.0.0.4");
}

#[tokio::test]
async fn a_watch_resumes_from_bookmarks_and_lists_again_after_410_and_after_silence() {
    let (server, file) = (MockServer::start().await, tempfile::NamedTempFile::new().unwrap());
    write_kubeconfig(&file, &server);
    let watcher = &mut new_watcher(&file);
    let list_and_watch = async |version: &str, ip: &str| {
        server.respond(LIST, &list(version, ip)).await;
        server.respond(&format!("resourceVersion={version}"), OK).await
    };
    let (found, mut stream) = join!(next(watcher), list_and_watch("5", "10.0.0.1"));
    assert_eq!(found, "10.0.0.1");

    // One read ends in the middle of the second event.
    let deleted = event("DELETED", &slice("a", "7", "10.0.0.1"));
    let (first, second) = deleted.split_at(20);
    stream.write_all((event("ADDED", &slice("b", "6", "10.0.0.2")) + first).as_bytes()).await.unwrap();
    assert_eq!(next(watcher).await, "10.0.0.1 10.0.0.2");
    stream.write_all(second.as_bytes()).await.unwrap();
    assert_eq!(next(watcher).await, "10.0.0.2");

    stream.write_all(bookmark("9").as_bytes()).await.unwrap();
    drop(stream);
    let (found, mut stream) = join!(next(watcher), async {
        let gone = event("ERROR", &json!({ "kind": "Status", "code": 410, "message": "too old" }));
        let _open = server.respond("resourceVersion=9", &format!("{OK}{gone}")).await;
        list_and_watch("20", "10.0.0.3").await
    });
    assert_eq!(found, "10.0.0.3");

    stream.write_all(bookmark("20").as_bytes()).await.unwrap();
    drop(stream);
    let (found, _silent) = join!(next(watcher), async {
        server.respond("resourceVersion=20", "410 Gone\r\n\r\n").await;
        list_and_watch("30", "10.0.0.4").await
    });
    assert_eq!(found, "10.0.0.4");

    tokio::time::pause();
    assert_eq!(next(watcher).await, format!("failed to watch EndpointSlices at {}: timed out", server.url()));
    tokio::time::resume();
    // The server has been restored from a backup, so its version is lower.
    assert_eq!(join!(next(watcher), list_and_watch("2", "10.0.0.5")).0, "10.0.0.5");
    assert_eq!(watcher.take_partial(), None);

    // Without the permission to watch, the list is still used.
    let watcher = &mut new_watcher(&file);
    let (error, ()) = join!(next(watcher), async {
        server.respond(LIST, &list("3", "10.0.0.6")).await;
        server.respond("resourceVersion=3", "403 Forbidden\r\n\r\n").await;
    });
    assert!(error.contains("failed to watch") && error.contains("403"), "{error}");
    assert_eq!(watcher.take_partial().unwrap().unwrap()[0].address.to_string(), "10.0.0.6:80");
    assert_eq!(watcher.take_partial(), None);
}

#[tokio::test]
async fn the_slices_of_a_service_are_unused_while_it_is_an_external_name() {
    let (server, file) = (MockServer::start().await, tempfile::NamedTempFile::new().unwrap());
    write_kubeconfig(&file, &server);
    let (watcher, mut streams) = (&mut new_watcher(&file), Vec::new());
    for kind in ["ClusterIP", "ExternalName", "ClusterIP"] {
        let service =
            json!({ "metadata": { "resourceVersion": "7" }, "items": [{ "spec": { "type": kind } }] });
        let (found, mut of_service) = join!(watcher.next(), async {
            if streams.is_empty() {
                server.respond(LIST, &list("5", "10.0.0.1")).await;
            }
            server.respond("metadata.name%3Dweb", &format!("{OK}{service}")).await;
            let of_service = server
                .respond("metadata.name%3Dweb&watch=true&timeoutSeconds=60&resourceVersion=7", OK)
                .await;
            streams.push(server.respond("resourceVersion=5", OK).await);
            of_service
        });
        assert_eq!(found.unwrap().is_ok(), kind == "ClusterIP");
        of_service.write_all(event("MODIFIED", &json!({})).as_bytes()).await.unwrap();
        streams.push(of_service);
    }
}

#[tokio::test]
async fn watches_that_the_server_ends_at_once_are_paced() {
    let (server, file) = (MockServer::start().await, tempfile::NamedTempFile::new().unwrap());
    write_kubeconfig(&file, &server);
    let (watcher, start) = (&mut new_watcher(&file), Instant::now());
    for count in 0..3 {
        join!(next(watcher), async {
            server.respond(LIST, &list("5", "10.0.0.1")).await;
            server.respond("resourceVersion=5", OK).await;
        });
        assert!(start.elapsed() >= WATCH_INTERVAL_MIN * count);
    }
}

#[test]
fn a_target_without_a_port_keeps_its_port_when_the_service_gains_another() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let port_of = |watcher: &mut KubernetesWatcher, ports: &[(&str, u16)]| {
        let mut slice = slice("a", "1", "10.0.0.1");
        slice["ports"] = ports.iter().map(|(name, port)| json!({ "name": name, "port": port })).collect();
        watcher.slices.insert("a".to_owned(), serde_json::from_value(slice).unwrap());
        watcher.snapshot().ok().map(|found| found[0].address.port())
    };
    let (watcher, both) = (&mut new_watcher(&file), [("metrics", 90), ("http", 80)]);
    assert_eq!(port_of(watcher, &both), None);
    assert_eq!(port_of(watcher, &[("", 80)]), Some(80));
    assert_eq!(port_of(watcher, &both), Some(80));
    assert_eq!(port_of(watcher, &[("metrics", 80), ("http", 81)]), Some(81));
    assert_eq!(port_of(watcher, &[("metrics", 90), ("grpc", 91)]), None);

    let restarted = &mut new_watcher(&file);
    restarted.set_stored_port(80);
    assert_eq!(port_of(restarted, &both), Some(80));
}
