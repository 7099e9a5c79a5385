//! Answers an ACME challenge on a connection that the app's address lists deny. A CA's addresses are unknown, so no allow
//! list has them. Nothing of such a connection reaches the app.

use std::io;

use flotilla_http::head::Head;
use flotilla_net::{batch::BatchedSocket, runtime::clock::Timer};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::StartHandshake;

use super::hello;
use crate::{
    acme_challenge::ChallengeStore,
    worker::{
        Worker,
        admit::{RejectReason, reject},
        connection_info::DownstreamInfo,
        generation::WorkerConfig,
    },
};

/// A longer request is no challenge.
const HEAD_BYTES_MAX: usize = 8 * 1024;

pub(super) async fn answer_or_reject(
    worker: &Worker,
    timer: &Timer,
    worker_config: &WorkerConfig,
    mut stream: TcpStream,
    client: &DownstreamInfo,
) {
    let (challenges, config) = (&worker.shared.acme_challenges, &worker_config.shared);
    let deadline = worker.clock.after(worker.shared.handshake_limits.hello_timeout);
    if config.tls().is_some() {
        if let Ok(Ok(hello)) = worker.clock.timeout_at(timer, deadline, hello::read(&stream, false)).await
            && let Some(settings) = challenges.tls_config(&hello.client_hello())
        {
            let handshake =
                StartHandshake::from_parts(hello, BatchedSocket::from(stream)).into_stream(settings);
            // The CA reports a failure.
            return drop(worker.clock.timeout_at(timer, deadline, handshake).await);
        }
    } else if let Ok(Ok(true)) =
        worker.clock.timeout_at(timer, deadline, answer_http(challenges, &mut stream)).await
    {
        return;
    }
    reject(worker, worker_config, &stream, client.peer, RejectReason::AccessDenied);
}

/// Returns whether the first request was a challenge.
async fn answer_http(challenges: &ChallengeStore, stream: &mut TcpStream) -> io::Result<bool> {
    let (mut bytes, mut head) = (Vec::with_capacity(HEAD_BYTES_MAX), Head::default());
    while bytes.len() < HEAD_BYTES_MAX && stream.read_buf(&mut bytes).await? > 0 {
        match head.parse_request(&bytes, HEAD_BYTES_MAX) {
            Ok(None) => {}
            Ok(Some(_)) => {
                let Some(response) = challenges.http_response(&head) else { break };
                return stream.write_all(&response).await.map(|()| true);
            }
            Err(_) => break,
        }
    }
    Ok(false)
}
