//! Origin servers for use as targets. They report their name and what they received.
//!
//! Each runs on its own thread until it is dropped, on a loopback port chosen by the kernel.

use std::{io, net::SocketAddr};

use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use crate::background::BackgroundThread;

mod echo;
mod files;
mod http;
pub mod pattern;

pub use echo::Echo;
pub use files::Files;
pub use http::Http;

/// A test origin server: its listener, and the thread that serves its connections.
#[derive(Debug)]
struct Server {
    address: SocketAddr,
    #[expect(dead_code, reason = "ends the thread when dropped")]
    thread: BackgroundThread<()>,
}

impl Server {
    fn start<F>(name: &str, serve: impl Fn(TcpStream) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // A restarted origin may need its previous port, so `start_at` takes the address as an argument.
        Self::start_at(name, SocketAddr::from(([127, 0, 0, 1], 0)), serve).expect("a free port")
    }

    fn start_at<F>(
        name: &str,
        address: SocketAddr,
        serve: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> io::Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let listener =
            socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
        listener.set_reuse_address(true)?;
        listener.set_nonblocking(true)?;
        listener.bind(&address.into())?;
        // A large backlog, because thousands of connections can arrive while the machine is busy.
        listener.listen(4096)?;
        let listener = std::net::TcpListener::from(listener);
        let address = listener.local_addr()?;
        let thread = BackgroundThread::start(name, move |stop| async move {
            let listener = TcpListener::from_std(listener).expect("in a runtime");
            accept(&listener, serve, &stop).await;
        });
        Ok(Self { address, thread })
    }
}

async fn accept<F>(listener: &TcpListener, serve: impl Fn(TcpStream) -> F, stop: &CancellationToken)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut sessions = JoinSet::new();
    loop {
        // All three are documented as cancel-safe.
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    drop(stream.set_nodelay(true));
                    sessions.spawn(serve(stream));
                }
                Err(err) => eprintln!("origin: failed to accept a connection: {err}"),
            },
            Some(result) = sessions.join_next() => result.expect("an origin's session does not panic"),
            () = stop.cancelled() => return,
        }
    }
}

#[cfg(test)]
mod tests;
