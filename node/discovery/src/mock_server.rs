//! A scripted HTTP server for the responses that a real discovery source cannot be made to send in a test.

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

pub(crate) struct MockServer(TcpListener);

impl MockServer {
    pub(crate) async fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.0.local_addr().unwrap())
    }

    /// Accepts one HTTP request, asserts that its request target ends with `suffix`, and replies with `HTTP/1.1 `
    /// followed by `response`. The response body ends when the returned connection is dropped.
    pub(crate) async fn respond(&self, suffix: &str, response: &str) -> TcpStream {
        let mut stream = BufReader::new(self.0.accept().await.unwrap().0);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).await.unwrap(), 0, "{head}");
        }
        if head.contains("/services?") && !suffix.contains("metadata.name") {
            // A Kubernetes role need not allow it.
            stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n").await.unwrap();
            return Box::pin(self.respond(suffix, response)).await;
        }
        assert!(head.contains(&format!("{suffix} HTTP/1.1\r\n")), "expected {suffix} in {head}");
        stream.write_all(format!("HTTP/1.1 {response}").as_bytes()).await.unwrap();
        stream.into_inner()
    }
}
