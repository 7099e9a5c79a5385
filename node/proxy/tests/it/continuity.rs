//! Tests that responses keep flowing beside a download, through a shutdown and through upgrades, in every HTTP version
//! and on a slow link too.

use std::time::Duration;

use flotilla_proxy::{Proxy, model::Protocol};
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
    let run = async |(version, network)| test(Box::pin(scene(version, network)).await).await;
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

#[tokio::test]
async fn the_drain_timeout_ends_the_sessions_of_any_generation_on_a_removed_port_and_no_others() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(
                &mut stream,
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
            )
            .await;
            let (mut reader, mut writer) = stream.split();
            let _reset = tokio::io::copy(&mut reader, &mut writer).await;
        })
    })
    .await;
    let open = async |address| {
        let mut stream = connect(address).await;
        send(
            &mut stream,
            "GET / HTTP/1.1\r\nhost: web.test\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
        )
        .await;
        assert_eq!(status(&read_head(&mut stream).await.unwrap()), 101);
        stream
    };
    let run = async |(protocol, event): (Protocol, &str)| {
        let (proxy, drain) = (proxy(), "rollout.drain = '100ms'");
        let [(mut web, first), (other, second)] = [(); 2].map(|()| app(protocol, &[origin.address]));
        web.ports.extend(other.ports);
        serve_with_spec(&proxy, &web, drain).await;
        let (mut kept, mut removed) = (open(first).await, open(second).await);
        for ports in [2, if event == "apply" { 1 } else { 2 }] {
            web.generation += 1;
            web.ports.truncate(ports);
            serve_with_spec(&proxy, &web, drain).await;
            proxy.remove("web", web.generation - 1, None).unwrap();
        }
        let stopping = (event == "reload").then(|| shut_down(proxy.clone()));
        if stopping.is_some() {
            eventually("the port closes", || !proxy.is_listening(second.port())).await;
            proxy.drain_removed_ports(|_, port| port == second.port());
        } else if event == "delete" {
            proxy.evict("web");
            proxy.drain("web", web.generation).unwrap();
        }
        assert_reset(&mut removed).await;
        if event != "delete" {
            send(&mut kept, "x").await;
            assert_eq!(receive(&mut kept, 1).await, b"x", "{protocol:?} {event}");
        }
    };
    let rows = ["apply", "reload", "delete"].map(|event| [(Protocol::Tcp, event), (Protocol::Http, event)]);
    join_all(rows.into_iter().flatten().map(|row| Box::pin(run(row)))).await;
}
