//! Syslog over TCP, with octet counting (RFC 6587 §3.4.1).
//!
//! A write only reaches the socket's buffer, which is discarded when the connection fails. So lines are kept until the
//! server's TCP has acknowledged them, and the rest is sent again on the next connection.

use std::{collections::VecDeque, io, sync::Mutex, time::Duration};

use flotilla_net::{concern::Concern, metrics, raw_io::undelivered};
use flotilla_rules::model::LogTo;
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpStream, lookup_host},
    sync::mpsc,
    time::{sleep, timeout},
};
use tracing::info;

use super::{Lines, RETRY_DELAY, WRITE_TIMEOUT, destination, report_loss};
use crate::limit::lock;

/// How long a server may accept nothing before the connection is replaced. It may have vanished.
const USER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the socket is polled for acknowledgements, for which there is no event.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

struct Sender<'a> {
    to: &'a LogTo,
    concern: Concern,
    /// The frames that are not acknowledged in full: at most the socket's buffer and one write.
    text: VecDeque<u8>,
    frame_lengths: VecDeque<usize>,
    /// How much of `text` has been written to the current connection.
    written_bytes: usize,
}

/// Sends queued lines until the queue is closed and all are acknowledged.
pub(super) async fn run(to: &LogTo, writes: &Mutex<VecDeque<Lines>>, mut woken: mpsc::Receiver<()>) {
    let mut sender = Sender {
        to,
        concern: Concern::default(),
        text: VecDeque::new(),
        frame_lengths: VecDeque::new(),
        written_bytes: 0,
    };
    let mut stream = None;
    while !sender.text.is_empty() || !lock(writes).is_empty() || woken.recv().await.is_some() {
        if sender.text.is_empty() {
            if lock(writes).is_empty() {
                continue;
            }
            // A server may close an idle connection.
            stream.take_if(|stream| check_open(stream).is_err());
        }
        match sender.advance(stream.take(), writes).await {
            Ok(open) => stream = Some(open),
            Err(error) => {
                sender.written_bytes = 0;
                sender
                    .concern
                    .raise(&format!("failed to write the access log to {}: {error}", destination(to)));
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

impl Sender<'_> {
    /// Writes once, or waits for acknowledgements if there is nothing to write.
    async fn advance(
        &mut self,
        stream: Option<TcpStream>,
        writes: &Mutex<VecDeque<Lines>>,
    ) -> io::Result<TcpStream> {
        let mut stream = match stream {
            Some(stream) => stream,
            None => timeout(WRITE_TIMEOUT, connect(&destination(self.to)))
                .await
                .map_err(|_| io::ErrorKind::TimedOut)??,
        };
        if self.written_bytes == self.text.len() {
            let lines = lock(writes).pop_front().unwrap_or_default();
            for line in lines.iter(1) {
                let prefix = format!("{} ", line.len());
                self.text.extend(prefix.as_bytes());
                self.text.extend(line);
                self.frame_lengths.push_back(prefix.len() + line.len());
            }
        }
        let (front, back) = self.text.as_slices();
        let rest = if self.written_bytes < front.len() {
            &front[self.written_bytes..]
        } else {
            &back[self.written_bytes - front.len()..]
        };
        let result = if rest.is_empty() {
            sleep(POLL_INTERVAL).await;
            check_open(&stream)
        } else {
            stream.write(rest).await.map(|count| self.written_bytes += count)
        };
        self.release_acknowledged(&stream);
        if result.is_err() {
            // Otherwise the kernel might still deliver what is sent again.
            let _closed = stream.set_zero_linger();
        }
        result.map(|()| stream)
    }

    fn release_acknowledged(&mut self, stream: &TcpStream) {
        let (unacknowledged, mut lines) = (undelivered(stream) as usize, 0);
        while let Some(&length) = self.frame_lengths.front()
            && length + unacknowledged <= self.written_bytes
        {
            self.frame_lengths.pop_front();
            self.text.drain(..length);
            self.written_bytes -= length;
            lines += 1;
        }
        metrics::log_lines("", lines);
        if lines > 0 && self.concern.clear() {
            info!(to = ?self.to, "access log writes have resumed");
        }
    }
}

impl Drop for Sender<'_> {
    fn drop(&mut self) {
        report_loss(self.to, self.frame_lengths.len() as u64);
    }
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let addresses = lookup_host(address).await?.collect();
    let stream = flotilla_net::happy_eyeballs::race(None, addresses).await?;
    flotilla_net::stream::set_user_timeout(&stream, Some(USER_TIMEOUT));
    Ok(stream)
}

/// The server never sends data, so any read that does not block means that the connection has ended.
fn check_open(stream: &TcpStream) -> io::Result<()> {
    match stream.try_read(&mut [0]) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(io::Error::other("the server has closed the connection")),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncReadExt as _, net::TcpSocket};

    use super::{super::Queue, *};

    #[tokio::test]
    async fn a_server_that_acknowledges_nothing_is_given_up() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = connect(&server.local_addr().unwrap().to_string()).await.unwrap();
        assert_eq!(socket2::SockRef::from(&stream).tcp_user_timeout().unwrap(), Some(USER_TIMEOUT));
    }

    #[tokio::test]
    async fn unacknowledged_lines_are_sent_on_the_next_connection() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let (server, mut lines) = (socket.listen(1).unwrap(), Lines::default());
        let (queue, task) = Queue::new(LogTo::SyslogTcp(server.local_addr().unwrap().to_string()));
        (0..500).for_each(|number| lines.add(|text| text.extend(format!("{number:097}").bytes())));
        queue.push(lines);
        drop(queue);
        let receive = async {
            let (stalled, _) = server.accept().await.unwrap();
            stalled.peek(&mut [0]).await.unwrap();
            drop(stalled);
            let (mut stream, _) = timeout(WRITE_TIMEOUT, server.accept()).await.unwrap().unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).await.unwrap();
            text
        };
        let text = tokio::join!(task, receive).1;
        let acknowledged = 500 - text.len() / 100;
        assert!(acknowledged < 100, "{acknowledged} lines exceed the server's buffer");
        assert_eq!(text, String::from_iter((acknowledged..500).map(|number| format!("97 {number:097}"))));
    }
}
