//! Tests that responses keep flowing beside a download, through a shutdown and through upgrades, in every HTTP version
//! and on a slow link too.

use std::time::Duration;

use flotilla_proxy::Proxy;
use futures_util::{StreamExt as _, future::join_all};
use tokio::{io::AsyncWriteExt as _, sync::broadcast, task::JoinSet, time::timeout};

use crate::{
    any_client::{Body, Client, Site, VERSIONS, Version},
    network::{Network, Shape},
    support::*,
};

const SLOW: Network = Network::Link(Shape { rtt: Duration::from_millis(40), bytes_per_second: 1_500_000 });
/// More than the send buffer of a connection, so that the download keeps it full.
const FILE_BYTES: usize = 3_000_000;

/// A client that receives an event stream and has begun a download, on one connection if its version allows that.
struct Scene {
    site: Site,
    version: Version,
    client: Client,
    download: Body,
    events: Events,
    _origin: Origin,
    _downloader: Option<Client>,
}

struct Events {
    sender: broadcast::Sender<&'static str>,
    body: Body,
}

impl Events {
    async fn assert_delivered(&mut self, event: &'static str) {
        self.sender.send(event).unwrap();
        let mut received = Vec::new();
        while received.len() < event.len() {
            let part = timeout(TIMEOUT, self.body.next()).await.expect("the event is not held back");
            received.extend_from_slice(&part.expect("the stream stays open"));
        }
        assert_eq!(received, event.as_bytes());
    }
}

async fn in_each_scene(test: impl AsyncFn(Scene)) {
    let scenes = VERSIONS.into_iter().flat_map(|version| [(version, Network::Loopback), (version, SLOW)]);
    let run = async |(version, network)| test(scene(version, network).await).await;
    join_all(scenes.map(|row| Box::pin(run(row)))).await;
}

async fn scene(version: Version, network: Network) -> Scene {
    let sender = broadcast::Sender::<&str>::new(16);
    let subscribe = sender.clone();
    let origin = Origin::new(move |mut stream| {
        let mut events = subscribe.subscribe();
        Box::pin(async move {
            let Ok(head) = read_head(&mut stream).await else { return };
            let _gone = stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n").await;
            if head.starts_with("GET /file") {
                let _gone = stream.write_all(&vec![b'x'; FILE_BYTES]).await;
            }
            while head.starts_with("GET /events")
                && let Ok(event) = events.recv().await
            {
                send(&mut stream, event).await;
            }
        })
    })
    .await;
    let site = Site::new(&[origin.address], |_| ()).await;
    let client = site.client_over(version, network).await;
    let events = Events { body: client.open("/events").await, sender };
    let downloader = match version {
        Version::Http1 => Some(site.client_over(version, network).await),
        Version::Http2 | Version::Http3 => None,
    };
    let download = downloader.as_ref().unwrap_or(&client).open("/file").await;
    Scene { site, version, client, download, events, _origin: origin, _downloader: downloader }
}

async fn assert_complete(download: Body, version: Version) {
    let length = download.fold(0, async |length, chunk| length + chunk.len());
    assert_eq!(timeout(TIMEOUT * 3, length).await, Ok(FILE_BYTES), "{version:?}");
}

fn shut_down(proxy: Proxy) -> JoinSet<()> {
    JoinSet::from_iter([async move { _ = proxy.shutdown(TIMEOUT * 10).await }])
}

#[tokio::test]
async fn an_event_arrives_beside_a_download() {
    in_each_scene(async |mut scene| {
        let events = async {
            for event in ["one", "two", "three"] {
                scene.events.assert_delivered(event).await;
            }
        };
        tokio::join!(assert_complete(scene.download, scene.version), events);
    })
    .await;
}

#[tokio::test]
async fn a_shutdown_reaches_a_busy_client_and_completes_its_responses() {
    in_each_scene(async |mut scene| {
        let _stopping = shut_down(scene.site.proxy);
        tokio::join!(assert_complete(scene.download, scene.version), scene.client.goaway());
        scene.events.assert_delivered("last").await;
    })
    .await;
}

#[tokio::test]
async fn responses_outlive_overlapping_upgrades_whose_processes_exit_first() {
    in_each_scene(async |mut scene| {
        let _oldest = shut_down(scene.site.upgrade().await);
        let upgrades = async {
            for event in ["second", "third"] {
                timeout(TIMEOUT, shut_down(scene.site.upgrade().await).join_all()).await.unwrap();
                scene.events.assert_delivered(event).await;
                assert_eq!(scene.site.client(scene.version).await.get("/", &[]).await.status, 200);
            }
        };
        tokio::join!(assert_complete(scene.download, scene.version), upgrades);
    })
    .await;
}
