//! Tests the Kubernetes list and watch protocol against a scripted API server.

use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, join};

use super::*;
use crate::discovery::mock_server::MockServer;

/// The end of the URL that lists the Kubernetes `EndpointSlices` of the Service `web`.
const LIST: &str = "service-name%3Dweb";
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

#[tokio::test]
async fn a_watch_resumes_from_bookmarks_and_lists_again_after_410_and_after_silence() {
    let (server, file) = (MockServer::start().await, tempfile::NamedTempFile::new().unwrap());
    let kubeconfig = json!({
        "current-context": "a",
        "contexts": [{ "name": "a", "context": { "cluster": "a" } }],
        "clusters": [{ "name": "a", "cluster": { "server": server.url() } }],
    });
    std::fs::write(file.path(), kubeconfig.to_string()).unwrap();
    let settings = KubernetesSection { kubeconfig: Some(file.path().to_owned()), context: None };
    let watcher = &mut KubernetesWatcher::new(&settings, "shop/web", Transport::Tcp).unwrap();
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

    let bookmark = event("BOOKMARK", &json!({ "metadata": { "resourceVersion": "9" }, "endpoints": null }));
    stream.write_all(bookmark.as_bytes()).await.unwrap();
    drop(stream);
    let (found, stream) = join!(next(watcher), async {
        let gone = event("ERROR", &json!({ "kind": "Status", "code": 410, "message": "too old" }));
        let _open = server.respond("resourceVersion=9", &format!("{OK}{gone}")).await;
        list_and_watch("20", "10.0.0.3").await
    });
    assert_eq!(found, "10.0.0.3");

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
    let watcher = &mut KubernetesWatcher::new(&settings, "shop/web", Transport::Tcp).unwrap();
    let (error, ()) = join!(next(watcher), async {
        server.respond(LIST, &list("3", "10.0.0.6")).await;
        server.respond("resourceVersion=3", "403 Forbidden\r\n\r\n").await;
    });
    assert!(error.contains("failed to watch") && error.contains("403"), "{error}");
    assert_eq!(watcher.take_partial().unwrap().unwrap()[0].address.to_string(), "10.0.0.6:80");
    assert_eq!(watcher.take_partial(), None);
}
