//! Asks a container engine, by the API of Docker over its socket file.

use std::{future::Future, path::PathBuf, pin::Pin, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::{
    Request, Response,
    body::Incoming,
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{net::UnixStream, time::timeout};

use super::endpoints::ContainerDetails;

/// How long the engine may take for an answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest answer that is read, in bytes. A container is described in some KiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(super) struct Engine {
    socket: PathBuf,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerSummary {
    id: String,
}

/// A response whose body may still come, and the connection that must be polled for that.
struct StreamingResponse {
    response: Response<Incoming>,
    connection: Pin<Box<dyn Future<Output = ()> + Send>>,
    _sender: SendRequest<Empty<Bytes>>,
}

impl Engine {
    pub(super) fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    /// Returns the ids of the running containers that the filter takes.
    pub(super) async fn list(&self, filter: &Value) -> Result<Vec<String>, String> {
        let path = format!("/containers/json?filters={}", percent_encode(filter));
        let listed: Option<Vec<ContainerSummary>> = self.get(&path).await?;
        Ok(listed.into_iter().flatten().map(|container| container.id).collect())
    }

    /// Describes a container; `None`: there is no such container any more.
    pub(super) async fn inspect(&self, id: &str) -> Result<Option<ContainerDetails>, String> {
        self.get(&format!("/containers/{id}/json")).await
    }

    /// Opens a stream of what happens to the containers that the filter takes.
    pub(super) async fn events(&self, filter: &Value) -> Result<EventStream, String> {
        let mut filter = filter.clone();
        filter["type"] = json!(["container"]);
        let path = format!("/events?filters={}", percent_encode(&filter));
        let streaming =
            timeout(RESPONSE_TIMEOUT, self.send_get(&path)).await.map_err(|_| self.timeout_error())??;
        if streaming.response.status() != 200 {
            return Err(format!("{} answers {}", self.socket.display(), streaming.response.status()));
        }
        Ok(EventStream(streaming))
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, String> {
        let read = async {
            let StreamingResponse { response, connection, _sender } = self.send_get(path).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
            let mut body = std::pin::pin!(body);
            // The connection moves only while it is polled, and may end before its last bytes are read.
            let body = tokio::select! {
                body = &mut body => body,
                () = connection => body.await,
            };
            let body = body.map_err(|error| self.request_error(&error))?.to_bytes();
            match status.as_u16() {
                200 => serde_json::from_slice(&body).map(Some).map_err(|error| self.request_error(&error)),
                404 => Ok(None),
                _ => Err(format!(
                    "{} answers {status}: {}",
                    self.socket.display(),
                    String::from_utf8_lossy(&body)
                )),
            }
        };
        timeout(RESPONSE_TIMEOUT, read).await.map_err(|_| self.timeout_error())?
    }

    async fn send_get(&self, path: &str) -> Result<StreamingResponse, String> {
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| self.request_error(&error))?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| self.request_error(&error))?;
        let mut connection: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(async {
            // Whoever reads learns how it ended.
            let _ended = connection.await;
        });
        let request = Request::get(path).header("Host", "docker").body(Empty::new());
        let response = sender.send_request(request.map_err(|error| self.request_error(&error))?);
        let response = tokio::select! {
            response = response => response.map_err(|error| self.request_error(&error))?,
            () = &mut connection => return Err(format!("{} closes the connection", self.socket.display())),
        };
        Ok(StreamingResponse { response, connection, _sender: sender })
    }

    fn request_error(&self, error: &dyn std::fmt::Display) -> String {
        format!("ask the container engine at {}: {error}", self.socket.display())
    }

    fn timeout_error(&self) -> String {
        format!("the container engine at {} does not answer", self.socket.display())
    }
}

/// What happens to containers.
pub(super) struct EventStream(StreamingResponse);

impl EventStream {
    /// Waits until something has happened. Returns false if nothing more will be told.
    pub(super) async fn wait_for_event(&mut self) -> bool {
        let StreamingResponse { response, connection, .. } = &mut self.0;
        loop {
            let next_frame = tokio::select! {
                next_frame = response.body_mut().frame() => next_frame,
                () = &mut *connection => return false,
            };
            let Some(Ok(frame)) = next_frame else { return false };
            // Checks of health run commands in the container again and again, which is nothing new by itself.
            let is_relevant = |text: &Bytes| {
                String::from_utf8_lossy(text)
                    .lines()
                    .any(|line| !line.is_empty() && !line.contains("\"exec_"))
            };
            if frame.data_ref().is_some_and(is_relevant) {
                return true;
            }
        }
    }
}

/// A value as JSON in a query (RFC 3986 §2.1).
fn percent_encode(value: &Value) -> String {
    let byte = |byte: u8| match byte.is_ascii_alphanumeric() {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    value.to_string().bytes().map(byte).collect()
}
