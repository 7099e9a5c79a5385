//! A TCP server that responds with its name to each `whoami` line at the start of a connection, and echoes everything else.

use std::{io, net::SocketAddr, sync::Arc};

use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy},
    net::TcpStream,
};

use super::Server;

const WHOAMI: &[u8; 7] = b"whoami\n";

#[derive(Debug)]
pub struct Echo {
    name: String,
    server: Server,
}

impl Echo {
    pub fn start(name: &str) -> Self {
        Self { name: name.to_owned(), server: Server::start(name, sessions(name)) }
    }

    /// Starts a test echo server like [`Echo::start`], but on `address`, which must be free.
    pub fn start_at(name: &str, address: SocketAddr) -> io::Result<Self> {
        Ok(Self { name: name.to_owned(), server: Server::start_at(name, address, sessions(name))? })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn address(&self) -> SocketAddr {
        self.server.address
    }
}

fn sessions(name: &str) -> impl Fn(TcpStream) -> BoxFuture<'static, ()> + Send + use<> {
    let response: Arc<[u8]> = format!("{name}\n").into_bytes().into();
    move |stream| {
        let response = response.clone();
        // Errors are ignored: the client counts failed connections.
        Box::pin(async move { drop(session(stream, &response).await) })
    }
}

async fn session(mut stream: TcpStream, response: &[u8]) -> io::Result<()> {
    let mut head = [0; WHOAMI.len()];
    loop {
        let mut filled = 0;
        while filled < head.len() && WHOAMI.starts_with(&head[..filled]) {
            match stream.read(&mut head[filled..]).await? {
                0 => break,
                read => filled += read,
            }
        }
        if head[..filled] != *WHOAMI {
            stream.write_all(&head[..filled]).await?;
            break;
        }
        stream.write_all(response).await?;
    }
    let (mut read, mut write) = stream.split();
    copy(&mut read, &mut write).await?;
    write.shutdown().await
}
