//! A fixed series of requests, pauses and bursts, in which a strict value of almost any setting shows.

use std::{
    collections::BTreeSet,
    fs,
    sync::{Arc, LazyLock},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{sleep, timeout},
};

use crate::generated::{
    case::{Exchange, Headers, Method, Reply, Resource, User},
    connection::Version,
    lab::App,
    observation::{Aspects, Observation},
    session::{Session, set},
    target::{Received, Server},
};

/// More than the default interval gives during a workout.
const FEW_CHECKS: usize = 7;
static LONG_PATH: LazyLock<String> = LazyLock::new(|| "/long".repeat(1800));

/// Returns all that can be seen of an app. `pause` is well above the timeouts that settings have.
pub(super) async fn run(app: &App, pause: Duration) -> Aspects {
    let mut user = Session::new(app, User::Ann);
    user.patience = pause * if user.dialer.version == Version::Udp { 2 } else { 6 };
    let (mut aspects, earlier) = (Aspects::new(), background(app).len());
    Box::pin(requests(&mut user, &mut aspects)).await;
    Box::pin(silences(&mut user, pause, &mut aspects)).await;
    Box::pin(burst(&user, pause, &mut aspects)).await;
    aspects.insert("frequent checks".to_owned(), (background(app).len() - earlier > FEW_CHECKS).to_string());
    aspects.insert("half-close is a cancel".to_owned(), format!("{:?}", half_close(&user, pause).await));
    aspects.extend(other_output(app));
    aspects
}

fn page(name: usize, reply: Reply) -> Exchange {
    Exchange::get(Resource { name, reply, size: 2_000, ..Resource::default() })
}

fn add(aspects: &mut Aspects, label: &str, seen: &Observation) {
    aspects.extend(seen.aspects.iter().map(|(aspect, value)| (format!("{label}: {aspect}"), value.clone())));
    aspects.insert(format!("{label}: attempts"), seen.received.len().to_string());
    aspects.insert(
        format!("{label}: version"),
        format!("{:?}", seen.received.last().map(|received| received.head.version)),
    );
}

async fn requests(user: &mut Session<'_>, aspects: &mut Aspects) {
    let browser =
        vec![Headers::Browser, Headers::Origin, Headers::AcceptEncoding("zstd, gzip"), Headers::XForwarded];
    let exchanges = [
        page(0, Reply::Public),
        Exchange { headers: browser, ..page(0, Reply::Public) },
        page(1, Reply::Plain),
        page(1, Reply::Plain),
        Exchange { method: Method::Preflight, ..page(1, Reply::Plain) },
        Exchange { method: Method::Post(5_000), ..page(2, Reply::Plain) },
        page(3, Reply::Redirect),
        Exchange::get(Resource { section: "//a/..", ..Resource::default() }),
        Exchange::get(Resource { section: &LONG_PATH, ..Resource::default() }),
        page(4, Reply::Error),
        Exchange { method: Method::Post(0), ..page(4, Reply::Error) },
    ];
    let (mut connections, mut peers) = (Vec::new(), BTreeSet::new());
    for (number, exchange) in exchanges.iter().enumerate() {
        let seen = user.run(exchange).await;
        add(aspects, &format!("request {number}"), &seen);
        connections.extend(user.connection.clone());
        peers.extend(seen.received.iter().map(|received| received.link.peer));
        // Nothing more is to be learned from an app that is silent, and each further datagram would wait.
        if number == 0 && seen.status() == "none" {
            user.patience /= 10;
        }
    }
    connections.dedup_by(|one, other| Arc::ptr_eq(one, other));
    aspects.insert(
        "connections".to_owned(),
        format!("{} of the client, {} of the target", connections.len(), peers.len()),
    );
    drop(connections);

    let mut request = user.request(&page(5, Reply::Private));
    set(request.headers_mut(), "cookie", "token=none");
    add(aspects, "with a cookie", &user.send(request).await);

    if user.dialer.version == Version::Udp {
        let mut servers = BTreeSet::new();
        for _ in 0..3 {
            let seen = user.run(&page(9, Reply::Private)).await;
            servers.extend(seen.received.iter().map(|received| received.link.server));
        }
        aspects.insert("servers of one client".to_owned(), servers.len().to_string());
    }

    // Under a limit of one session, each further one would wait for this.
    user.connection = None;
    let visits = (10..22).map(async |name| user.clone().run(&page(name, Reply::Private)).await.received);
    let servers: BTreeSet<_> =
        join_all(visits).await.iter().flatten().map(|received| received.link.server).collect();
    aspects.insert("number of servers".to_owned(), servers.len().to_string());

    let keys = &user.app.shared.keys;
    for (label, tls) in [("old TLS", &keys.old_client), ("no certificate", &keys.without_certificate)] {
        let mut visitor = Session { connection: None, ..user.clone() };
        visitor.dialer.tls = visitor.dialer.tls.map(|_| tls.clone());
        aspects.insert(label.to_owned(), visitor.run(&page(5, Reply::Private)).await.status().to_owned());
    }
    let mut request = user.request(&page(5, Reply::Private));
    (*request.method_mut(), *request.uri_mut()) =
        (http::Method::CONNECT, format!("{}:443", user.app.host).parse().unwrap());
    let tunnel = user.start(request).await.response.map(|response| response.status());
    aspects.insert("CONNECT".to_owned(), format!("{:?}", tunnel.ok()));
    let mut other_host = Session { connection: None, ..user.clone() };
    other_host.dialer.host = "localhost";
    let mut request = other_host.request(&page(5, Reply::Private));
    *request.uri_mut() = "http://localhost/".parse().unwrap();
    aspects.insert("other host".to_owned(), other_host.send(request).await.status().to_owned());
}

/// Several clients do nothing for a while, each at another point.
async fn silences(user: &mut Session<'_>, pause: Duration, aspects: &mut Aspects) {
    let slow = Session { connection: None, pause, ..user.clone() };
    let dialer = user.dialer.clone();
    let unfinished = async {
        let mut stream = dialer.tcp(dialer.server).await.ok()?;
        stream.write_all(if dialer.tls.is_some() { b"\x16\x03" } else { b"GE" }).await.ok()?;
        Some(timeout(pause, stream.read_u8()).await.is_ok())
    };
    let tunnel =
        async { slow.clone().run(&Exchange { method: Method::WebSocket, ..page(6, Reply::Plain) }).await };
    let idle = async {
        let before = user.run(&page(7, Reply::Private)).await;
        let connection = user.connection.clone();
        sleep(pause).await;
        let after = user.run(&page(7, Reply::Private)).await;
        let [before, after] =
            [before, after].map(|seen| seen.received.last().map(|received| received.link.peer));
        (
            connection.zip(user.connection.clone()).is_some_and(|(one, other)| Arc::ptr_eq(&one, &other)),
            before == after,
        )
    };
    let (unfinished, tunnel) = tokio::join!(unfinished, tunnel);
    // At the same time, the tunnel could take the idle connection to the target.
    let idle = idle.await;
    aspects.insert("unfinished head is rejected".to_owned(), format!("{unfinished:?}"));
    aspects.insert("idle tunnel".to_owned(), format!("{} {:?}", tunnel.status(), tunnel.get("body")));
    aspects.insert("idle connections are kept".to_owned(), format!("{idle:?}"));
    user.connection = None;
}

/// Several requests are in progress at once, with a slow target or a slow upload.
async fn burst(user: &Session<'_>, pause: Duration, aspects: &mut Aspects) {
    let app = user.app;
    let held = ["head", "head", "head", "body"].map(async |point| {
        let mut client = user.clone();
        let mut request = client.request(&page(8, Reply::Private));
        set(request.headers_mut(), "x-target-holds", point);
        client.send(request).await
    });
    let upload = async {
        Session { pause: pause * 3 / 2, ..user.clone() }
            .run(&Exchange { method: Method::Put(100), ..page(8, Reply::Private) })
            .await
    };
    let arrivals = async {
        sleep(pause).await;
        let arrived = app.targets.received(|received| {
            received.head.uri.path() == "/page-8" && received.link.server != Server::Auth
        });
        aspects.insert("burst: arrived".to_owned(), arrived.len().to_string());
        // Requests that were queued are held one after another.
        loop {
            app.targets.release();
            sleep(pause / 10).await;
        }
    };
    let (held, upload) = tokio::select! {
        seen = async { tokio::join!(join_all(held), upload) } => seen,
        () = arrivals => unreachable!("it does not end"),
    };
    let mut outcomes: Vec<_> =
        held.iter().chain([&upload]).map(|seen| (seen.status(), seen.error.is_some())).collect();
    outcomes.sort_unstable();
    aspects.insert("burst: outcomes".to_owned(), format!("{outcomes:?}"));
}

/// Whether the proxy resets a connection that is half-closed while the target holds its request.
async fn half_close(user: &Session<'_>, pause: Duration) -> Option<bool> {
    let (dialer, request) = (&user.dialer, user.request(&page(9, Reply::Private)));
    let mut stream = dialer.tcp(dialer.server).await.ok().filter(|_| dialer.tls.is_none())?;
    let (path, host) = (request.uri().path_and_query()?, &user.app.host);
    let head =
        format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nx-exchange: none\r\nx-target-holds: head\r\n\r\n");
    stream.write_all(head.as_bytes()).await.ok()?;
    // The reset may already have arrived.
    let ended = timeout(pause / 2, async { stream.shutdown().await.and(stream.read_u8().await) }).await;
    user.app.targets.release();
    Some(matches!(ended, Ok(Err(_))))
}

/// Returns the health checks and probes that the targets have received.
fn background(app: &App) -> Vec<Received> {
    app.targets
        .received(|received| received.header("x-exchange").is_none() && received.link.server < Server::Shadow)
}

/// Returns what the app has sent apart from its clients' requests, and the shape of its access log.
fn other_output(app: &App) -> Aspects {
    let mut aspects = Aspects::new();
    for received in app
        .targets
        .received(|received| received.link.server >= Server::Shadow)
        .into_iter()
        .chain(background(app))
    {
        let names: Vec<_> =
            received.head.headers.keys().filter(|_| received.link.server < Server::Shadow).collect();
        let (host, length) = (received.host().split(':').next(), received.header("message-length"));
        let (server, path, has_tls) =
            (received.link.server, received.head.uri.path(), received.link.tls.is_some());
        let method = &received.head.method;
        aspects.insert(
            format!("{server:?} got {method} {path} for {host:?} with {names:?}, {length:?}, TLS {has_tls}"),
            String::new(),
        );
    }
    let log = fs::read_to_string(app.fleet.node(0).data_dir().join(format!("logs/{}.log", app.name)))
        .unwrap_or_default();
    let fields = serde_json::from_str::<serde_json::Map<_, _>>(log.lines().next().unwrap_or_default());
    let shape = (
        !log.is_empty(),
        fields.ok().map(|fields| fields.len() > 2),
        log.contains("marker-of"),
        log.contains("size="),
    );
    aspects.insert("access log".to_owned(), format!("{shape:?}"));
    aspects
}
