//! Reads the ClientHello on a port where the proxy terminates TLS.

use std::io;

use rustls::server::{Accepted, Acceptor};
use socket2::SockRef;
use tokio::net::TcpStream;

/// The 400 response that is sent when a plain HTTP request arrives on an HTTPS port, as other web servers do.
const PLAIN_HTTP_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 62\r\n\
    Connection: close\r\n\r\nplain HTTP was sent to a port for HTTPS; use https:// instead\n";
/// Maximum number of bytes to read and discard after rejecting a plain HTTP request on a TLS port. Closing with unread
/// data would send a reset, which could discard the response.
const DISCARD_BYTES_MAX: usize = 1024 * 1024;

/// Reads the TLS ClientHello, and fails with `InvalidData` if the client sends anything else. The client is then sent a
/// TLS alert, except that a plaintext HTTP request to an HTTPS port (`is_http`) gets a 400 response.
pub(super) async fn read(stream: &TcpStream, is_http: bool) -> io::Result<Accepted> {
    let mut acceptor = Acceptor::default();
    let mut recording = RecordingStream { stream, prefix: [0; 6], length: 0 };
    loop {
        match acceptor.read_tls(&mut recording) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                stream.readable().await?;
                continue;
            }
            Err(error) => return Err(error),
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok(accepted),
            Ok(None) => {}
            Err((error, mut alert)) => {
                if is_http && recording.is_http_request() {
                    reject_plain_http(stream).await;
                } else {
                    let mut alert_bytes = Vec::new();
                    alert.write_all(&mut alert_bytes)?;
                    // Best effort: the alert fits in the empty send buffer, and a disconnected client does not need it.
                    let _best_effort = stream.try_write(&alert_bytes);
                }
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }
}

/// A client's TCP stream that records the first bytes read from it, to detect a plain HTTP request on a TLS port.
struct RecordingStream<'a> {
    stream: &'a TcpStream,
    prefix: [u8; 6],
    length: usize,
}

impl io::Read for RecordingStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.stream.try_read(buffer)?;
        for byte in buffer[..n].iter().take(self.prefix.len() - self.length) {
            self.prefix[self.length] = *byte;
            self.length += 1;
        }
        Ok(n)
    }
}

impl RecordingStream<'_> {
    /// Whether the client sent a plaintext HTTP request instead of a TLS handshake, judging by its first bytes. An HTTP
    /// method begins with an upper-case letter, and a TLS record does not. A PROXY protocol v1 header, which also
    /// begins with an upper-case letter, is excluded.
    fn is_http_request(&self) -> bool {
        self.prefix[0].is_ascii_uppercase() && &self.prefix != b"PROXY "
    }
}

async fn reject_plain_http(stream: &TcpStream) {
    let written = stream.try_write(PLAIN_HTTP_RESPONSE);
    if written.is_err() || SockRef::from(stream).shutdown(std::net::Shutdown::Write).is_err() {
        return;
    }
    let (mut left, mut rest) = (DISCARD_BYTES_MAX, [0; 4096]);
    // Read until the client closes too or has sent too much. The handshake timeout bounds this loop.
    while stream.readable().await.is_ok() {
        match stream.try_read(&mut rest) {
            Ok(n) if n > 0 && n < left => left -= n,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok(_) | Err(_) => return,
        }
    }
}
