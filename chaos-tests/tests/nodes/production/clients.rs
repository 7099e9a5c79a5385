//! The test clients, one for each app and protocol. Each client checks everything that it receives.
//!
//! A client has two modes. In the first, it sends background traffic through the load balancer. Its sessions last a few
//! seconds, so that some are open during every test step. In the second, it connects directly to a node and runs a
//! short probe, which is used to validate the fleet after every step. The probe also checks that requests without the
//! right credentials are rejected.

pub(super) mod http;
mod session;
mod sockets;
mod sso;
mod web;

use std::time::Duration;

use futures_util::future::BoxFuture;

use self::http::Version::{H1, H2, H3};
pub(super) use self::{
    session::{Credentials, Route, Session},
    sso::{sign_in, sign_in_again},
    web::login,
};

/// The pause between two requests, messages or body chunks of a test client's session.
pub(super) const PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Tcp,
    Udp,
}

pub(super) struct Client {
    pub(super) name: &'static str,
    pub(super) app: &'static str,
    /// The app port that this test client connects to; 0 if the cluster allocates it.
    pub(super) port: u16,
    /// The number of client sessions of this kind that run concurrently as background test traffic.
    pub(super) concurrency: usize,
    run: for<'a> fn(&'a mut Session) -> BoxFuture<'a, anyhow::Result<()>>,
}

#[rustfmt::skip]
pub(super) static CLIENTS: [Client; 21] = [
    Client { name: "redirect",          app: "www",      port: 80,    concurrency: 1, run: |s| Box::pin(web::redirect(s)) },
    Client { name: "HTTP/1.1",          app: "www",      port: 443,   concurrency: 1, run: |s| Box::pin(web::www(s, H1)) },
    Client { name: "HTTP/2",            app: "www",      port: 443,   concurrency: 1, run: |s| Box::pin(web::www(s, H2)) },
    Client { name: "HTTP/3",            app: "www",      port: 443,   concurrency: 1, run: |s| Box::pin(web::www(s, H3)) },
    Client { name: "new connections",   app: "shop",     port: 443,   concurrency: 2, run: |s| Box::pin(web::shop(s)) },
    Client { name: "JWT",               app: "api",      port: 443,   concurrency: 2, run: |s| Box::pin(web::api(s)) },
    Client { name: "HTTP/1.1 download", app: "files",    port: 443,   concurrency: 1, run: |s| Box::pin(web::download(s, H1)) },
    Client { name: "HTTP/2 download",   app: "files",    port: 443,   concurrency: 2, run: |s| Box::pin(web::download(s, H2)) },
    Client { name: "HTTP/3 download",   app: "files",    port: 443,   concurrency: 1, run: |s| Box::pin(web::download(s, H3)) },
    Client { name: "HTTP/1.1 upload",   app: "files",    port: 443,   concurrency: 1, run: |s| Box::pin(web::upload(s, H1)) },
    Client { name: "HTTP/2 upload",     app: "files",    port: 443,   concurrency: 1, run: |s| Box::pin(web::upload(s, H2)) },
    Client { name: "HTTP/3 upload",     app: "files",    port: 443,   concurrency: 1, run: |s| Box::pin(web::upload(s, H3)) },
    Client { name: "WebSocket",         app: "chat",     port: 443,   concurrency: 2, run: |s| Box::pin(sockets::websocket(s)) },
    Client { name: "mTLS",              app: "admin",    port: 8443,  concurrency: 1, run: |s| Box::pin(web::admin(s)) },
    Client { name: "gRPC call",         app: "orders",   port: 50051, concurrency: 1, run: |s| Box::pin(web::grpc_calls(s)) },
    Client { name: "gRPC stream",       app: "orders",   port: 50051, concurrency: 1, run: |s| Box::pin(web::grpc_stream(s)) },
    Client { name: "transaction",       app: "postgres", port: 5432,  concurrency: 2, run: |s| Box::pin(sockets::postgres(s)) },
    Client { name: "UDP",               app: "dns",      port: 53,    concurrency: 2, run: |s| Box::pin(sockets::dns_over_udp(s)) },
    Client { name: "TCP",               app: "dns",      port: 53,    concurrency: 1, run: |s| Box::pin(sockets::dns_over_tcp(s)) },
    Client { name: "filter",            app: "reports",  port: 0,     concurrency: 1, run: |s| Box::pin(web::reports(s)) },
    Client { name: "OIDC session",      app: "wiki",     port: 443,   concurrency: 2, run: |s| Box::pin(sso::wiki(s)) },
];

/// The timeout for one client session. A session takes four seconds; the rest is a margin for a busy machine.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    pub(super) async fn run(&self, session: &mut Session) -> anyhow::Result<()> {
        let result = tokio::time::timeout(SESSION_TIMEOUT, (self.run)(session)).await;
        let result = result.unwrap_or_else(|_| Err(anyhow::anyhow!("timed out at request {}", session.sent)));
        result.map_err(|error| error.context(format!("{} ({})", self.app, self.name)))
    }
}
