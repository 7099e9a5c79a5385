//! The HTTP/1.1 and HTTP/2 backend servers of the production test, on 10.0.1.0/24, with or without TLS.

use std::{fs, net::Ipv4Addr, sync::Arc};

use bytes::Bytes;
use flotilla_test_tls::{Cert, provider, roots, server_config};
use http_body_util::{BodyExt as _, combinators::UnsyncBoxBody};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use rustls::server::WebPkiClientVerifier;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

pub(super) type Request = http::Request<Bytes>;
pub(super) type Response = http::Response<UnsyncBoxBody<Bytes, !>>;

#[derive(Clone)]
pub(super) enum Tls {
    Off,
    Server(Cert),
    /// The test server uses mTLS and requires a client certificate issued by the CA in the given file. The file is
    /// created during the test's setup, so it is read for each connection.
    Mutual(Cert, String),
}

/// A set of running test servers, which stop when it is dropped.
#[derive(Default)]
pub(super) struct Servers(JoinSet<()>);

impl Servers {
    pub(super) fn add<H, F>(&mut self, host: u8, port: u16, tls: Tls, handler: H)
    where
        H: Fn(Request) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Response> + Send + 'static,
    {
        let listener = std::net::TcpListener::bind((Ipv4Addr::new(10, 0, 1, host), port)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        let handler: Handler = Arc::new(move |request| Box::pin(handler(request)));
        self.0.spawn(accept(listener, tls, handler));
    }
}

type Handler = Arc<dyn Fn(Request) -> futures_util::future::BoxFuture<'static, Response> + Send + Sync>;

async fn accept(listener: TcpListener, tls: Tls, handler: Handler) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        // Errors are ignored here: the client of a failed request reports it.
        connections.spawn(serve(stream, tls.clone(), Arc::clone(&handler)));
        while connections.try_join_next().is_some() {}
    }
}

async fn serve(stream: TcpStream, tls: Tls, handler: Handler) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    let stream = match tls.acceptor()? {
        Some(acceptor) => Either::Left(acceptor.accept(stream).await?),
        None => Either::Right(stream),
    };
    let service = service_fn(move |request: http::Request<Incoming>| {
        let handler = Arc::clone(&handler);
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            Ok::<_, hyper::Error>(handler(Request::from_parts(head, body)).await)
        }
    });
    let builder = auto::Builder::new(TokioExecutor::new());
    builder.serve_connection(TokioIo::new(stream), service).await.map_err(anyhow::Error::from_boxed)
}

impl Tls {
    fn acceptor(&self) -> anyhow::Result<Option<TlsAcceptor>> {
        let (identity, verifier) = match self {
            Self::Off => return Ok(None),
            Self::Server(identity) => (identity, WebPkiClientVerifier::no_client_auth()),
            Self::Mutual(identity, ca) => {
                let roots = roots(&fs::read_to_string(ca)?);
                (identity, WebPkiClientVerifier::builder_with_provider(roots, provider()).build()?)
            }
        };
        let mut config = server_config(identity, verifier);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Some(Arc::new(config).into()))
    }
}
