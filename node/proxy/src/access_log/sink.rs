//! Access log sinks: stdout, files, the systemd journal, and syslog over UDP, TCP or a Unix socket.

use std::{
    collections::VecDeque,
    fs::{File, OpenOptions},
    io::{self, Write as _},
    net::SocketAddr,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_net::{config_files::disk, metrics};
use flotilla_rules::model::{LogSettings, LogTo};
use jiff::{Timestamp, tz::TimeZone};
use tokio::{
    net::{UdpSocket, UnixDatagram, lookup_host},
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tracing::{info, warn};

use super::{Record, format};
use crate::limit::lock;

mod tcp;

/// Socket of systemd's journal (systemd.io/JOURNAL_NATIVE_PROTOCOL).
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
/// The syslog priority of access log lines: facility `local0` and severity `info` (RFC 5424 §6.2.1).
const PRIORITY: &str = "134";
/// Maximum length of the MSGID field of a syslog message (RFC 5424 §6), which holds the app's name.
const MSGID_CHARS_MAX: usize = 32;
/// Timeout for connecting to an access log destination, such as a syslog server, and writing a batch of lines to it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// A longer line is truncated (RFC 5424 §6.1).
const DATAGRAM_BYTES_MAX: usize = 65_507;
/// The delay before a sink that has failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the name of a UDP syslog server is resolved. Its old address need not report an error.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
/// Queued lines are joined into one write until it has this size.
const WRITE_BYTES: usize = 64 << 10;
/// How many writes may be queued for one sink. Further lines are dropped.
const QUEUE_MAX: usize = 64;

/// The lines that wait for a sink. The sink writes the rest and ends when this is dropped.
pub(super) struct Queue {
    writes: Arc<Mutex<VecDeque<Lines>>>,
    wake: mpsc::Sender<()>,
}

impl Queue {
    /// Returns a queue, and the task that writes its lines.
    pub(super) fn new(to: LogTo) -> (Queue, impl Future<Output = ()>) {
        let (writes, (wake, woken)) = (Arc::default(), mpsc::channel(1));
        (Queue { writes: Arc::clone(&writes), wake }, run(to, writes, woken))
    }

    pub(super) fn push(&self, lines: Lines) {
        let mut writes = lock(&self.writes);
        if let Some(last) = writes.back_mut().filter(|last| last.text.len() < WRITE_BYTES) {
            last.ends.extend(lines.ends.iter().map(|end| last.text.len() + end));
            last.text.extend(lines.text);
        } else if writes.len() < QUEUE_MAX {
            writes.push_back(lines);
        } else {
            metrics::log_lines("receiver", lines.len());
        }
        let _already_woken = self.wake.try_send(());
    }
}

/// Reports the lines that are still queued when the task of a sink is aborted.
struct LossGuard<'a>(&'a LogTo, &'a Mutex<VecDeque<Lines>>);

impl Drop for LossGuard<'_> {
    fn drop(&mut self) {
        report_loss(self.0, lock(self.1).iter().map(Lines::len).sum());
    }
}

fn report_loss(to: &LogTo, lines: u64) {
    if lines > 0 {
        metrics::log_lines("receiver", lines);
        warn!(to = destination(to), lines, "dropped access log lines that could not be written");
    }
}

/// A batch of newline-terminated access log lines for one sink.
#[derive(Default)]
pub(super) struct Lines {
    text: Vec<u8>,
    /// The offset at which each log line ends in the text buffer.
    ends: Vec<usize>,
}

impl Lines {
    pub(super) fn with_capacity(lines: usize, bytes: usize) -> Lines {
        Lines { text: Vec::with_capacity(bytes), ends: Vec::with_capacity(lines) }
    }

    pub(super) fn add(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.text);
        self.text.push(b'\n');
        self.ends.push(self.text.len());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub(super) fn len(&self) -> u64 {
        self.ends.len() as u64
    }

    /// Iterates over the buffered log lines, omitting the last `trim` bytes of each.
    fn iter(&self, trim: usize) -> impl Iterator<Item = &[u8]> {
        let begins = std::iter::once(0).chain(self.ends.iter().copied());
        begins.zip(&self.ends).map(move |(begin, end)| &self.text[begin..end - trim])
    }
}

/// Writes the systemd journal or syslog header that precedes an access log line, if the log sink needs one.
pub(super) fn write_prefix(record: Record<'_>, config: &LogSettings, out: &mut Vec<u8>) {
    match config.to {
        LogTo::Nowhere | LogTo::Stdout | LogTo::File(_) => {}
        LogTo::Journal => {
            out.extend_from_slice(b"PRIORITY=6\nSYSLOG_IDENTIFIER=flotilla\nFLOTILLA_APP=");
            out.extend_from_slice(record.app().as_bytes());
            out.extend_from_slice(b"\nMESSAGE=");
        }
        // On a local socket, rsyslog and the journal parse the format of syslog(3), not RFC 5424.
        LogTo::SyslogUnix(_) => {
            out.extend_from_slice(local_syslog_header(record.time_micros(), TimeZone::system()).as_bytes());
        }
        // RFC 5424 §6: PRI, VERSION, TIMESTAMP, HOSTNAME, APP-NAME, PROCID, MSGID, STRUCTURED-DATA.
        LogTo::SyslogUdp(_) | LogTo::SyslogTcp(_) => {
            out.extend_from_slice(format!("<{PRIORITY}>1 ").as_bytes());
            format::write_rfc3339(record.time_micros(), out);
            let host = Some(&*config.node)
                .filter(|node| !node.is_empty() && is_syslog_hostname(node))
                .unwrap_or("-");
            out.extend_from_slice(
                format!(" {host} flotilla - {:.MSGID_CHARS_MAX$} - ", record.app()).as_bytes(),
            );
        }
    }
}

/// Formats the header that syslog(3) sends. Its timestamp is in local time (RFC 3164 §4.1.2).
fn local_syslog_header(unix_micros: u64, zone: TimeZone) -> String {
    let time = i64::try_from(unix_micros).ok().and_then(|micros| Timestamp::from_microsecond(micros).ok());
    let time = time.unwrap_or_default().to_zoned_datetime(zone);
    format!("<{PRIORITY}>{} flotilla: ", time.strftime("%b %e %H:%M:%S"))
}

fn is_syslog_hostname(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Writes queued access log lines to their sink until the queue is closed and empty. They stay queued while the sink cannot be
/// opened. A failed write is not repeated, because a part of it may have arrived.
async fn run(to: LogTo, writes: Arc<Mutex<VecDeque<Lines>>>, mut woken: mpsc::Receiver<()>) {
    let (mut sink, mut peer) = (None, None);
    let (concern, _guard) = (flotilla_net::concern::Concern::default(), LossGuard(&to, &writes));
    if matches!(to, LogTo::SyslogTcp(_)) {
        return tcp::run(&to, &writes, woken).await;
    }
    while !lock(&writes).is_empty() || woken.recv().await.is_some() {
        if lock(&writes).is_empty() {
            continue;
        }
        // A UDP socket learns only from its next datagram that the first one was refused.
        let (is_proof, mut count) = (sink.is_some() || !matches!(to, LogTo::SyslogUdp(_)), 0);
        let attempt = async {
            let open = reopen(&to, sink.take(), &mut peer).await?;
            let lines = lock(&writes).pop_front().unwrap_or_default();
            count = lines.len();
            write(&to, open, &mut peer, lines).await
        };
        let result = timeout(WRITE_TIMEOUT, attempt).await.unwrap_or(Err(io::ErrorKind::TimedOut.into()));
        metrics::log_lines(if result.is_ok() { "" } else { "receiver" }, count);
        match result {
            Ok(open) => {
                sink = Some(open);
                if is_proof && concern.clear() {
                    info!(?to, "access log writes have resumed");
                }
            }
            Err(error) => {
                concern.raise(&format!("failed to write the access log to {}: {error}", destination(&to)));
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn destination(to: &LogTo) -> String {
    match to {
        LogTo::Nowhere | LogTo::Stdout => "standard output".to_owned(),
        LogTo::Journal => "the journal".to_owned(),
        LogTo::File(path) | LogTo::SyslogUnix(path) => path.display().to_string(),
        LogTo::SyslogUdp(address) | LogTo::SyslogTcp(address) => address.clone(),
    }
}

/// The open file or socket to which access log lines are written.
enum OpenSink {
    Stdout,
    File(LogFile),
    /// With the time at which its address was resolved.
    Udp(UdpSocket, Instant),
    Unix(UnixDatagram),
}

/// Returns `sink` if it is still usable, and otherwise opens another.
async fn reopen(to: &LogTo, sink: Option<OpenSink>, peer: &mut Option<SocketAddr>) -> io::Result<OpenSink> {
    Ok(match sink {
        Some(OpenSink::Udp(socket, since)) if since.elapsed() >= RESOLVE_INTERVAL => {
            let found = timeout(RETRY_DELAY, lookup_host(destination(to))).await.ok().and_then(Result::ok);
            let has_moved = found.is_some_and(|mut found| found.all(|address| Some(address) != *peer));
            if has_moved { open(to, peer).await? } else { OpenSink::Udp(socket, Instant::now()) }
        }
        Some(sink) => sink,
        None => open(to, peer).await?,
    })
}

async fn write(
    to: &LogTo,
    mut sink: OpenSink,
    peer: &mut Option<SocketAddr>,
    lines: Lines,
) -> io::Result<OpenSink> {
    match sink {
        // Disks, pipes and terminals may block.
        OpenSink::Stdout => {
            run_file_operation("/dev/stdout".into(), move |_| super::stdout::write(&lines.text)).await?;
        }
        OpenSink::File(file) => {
            return run_file_operation(file.path.clone(), move |_| file.write(&lines.text))
                .await
                .map(OpenSink::File);
        }
        OpenSink::Udp(ref socket, _) => {
            for line in lines.iter(1) {
                socket.send(&line[..line.len().min(DATAGRAM_BYTES_MAX)]).await?;
            }
        }
        OpenSink::Unix(ref mut socket) => {
            // In the journal protocol every field ends with a newline, including the last one.
            for line in lines.iter(if *to == LogTo::Journal { 0 } else { 1 }) {
                if let Err(error) = socket.send(line).await {
                    // A daemon that has restarted listens on a new socket, so this reconnects once, as syslog(3) does.
                    let OpenSink::Unix(reconnected) = open(to, peer).await? else { return Err(error) };
                    *socket = reconnected;
                    socket.send(line).await?;
                }
            }
        }
    }
    Ok(sink)
}

/// `peer` is the address of a UDP server that was tried last.
async fn open(to: &LogTo, peer: &mut Option<SocketAddr>) -> io::Result<OpenSink> {
    Ok(match to {
        LogTo::Nowhere | LogTo::Stdout => OpenSink::Stdout,
        LogTo::File(path) => {
            OpenSink::File(run_file_operation(path.clone(), |path| LogFile::new(path.to_owned())).await?)
        }
        LogTo::Journal => OpenSink::Unix(connect_unix_datagram(Path::new(JOURNAL_SOCKET))?),
        LogTo::SyslogUnix(path) => OpenSink::Unix(connect_unix_datagram(path)?),
        LogTo::SyslogTcp(_) => unreachable!("`tcp::run` opens its own connections"),
        LogTo::SyslogUdp(address) => {
            *peer = next_address(&Vec::from_iter(lookup_host(address).await?), *peer);
            let address = peer.ok_or(io::ErrorKind::NotFound)?;
            let any = if address.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
            let socket = UdpSocket::bind(any).await?;
            socket.connect(address).await?;
            OpenSink::Udp(socket, Instant::now())
        }
    })
}

/// A server may listen on only one of its addresses, so each failure moves on to the next.
fn next_address(all: &[SocketAddr], failed: Option<SocketAddr>) -> Option<SocketAddr> {
    let is_other = |address: &&SocketAddr| Some(**address) != failed;
    all.iter().skip_while(is_other).find(is_other).or(all.first()).copied()
}

fn connect_unix_datagram(path: &Path) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    Ok(socket)
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Runs an I/O operation on an access log file on a blocking thread. It fails immediately while an earlier operation on
/// the same file is hanging, so retries do not tie up more threads.
async fn run_file_operation<T: Send + 'static>(
    path: PathBuf,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    run_blocking(move || disk::tracked(&path, work)).await
}

/// A log file opened for appending.
struct LogFile {
    path: PathBuf,
    file: File,
    /// The file's device and inode number, which identify it even after a rename.
    id: (u64, u64),
}

impl LogFile {
    fn new(path: PathBuf) -> io::Result<LogFile> {
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        let file = disk::open_regular(&path, OpenOptions::new().append(true).create(true).mode(0o640))?;
        let metadata = file.metadata()?;
        Ok(LogFile { path, file, id: (metadata.dev(), metadata.ino()) })
    }

    /// Appends text to the log file. If the file was renamed or removed, a new one is opened first, so log rotation
    /// needs no signal.
    fn write(mut self, text: &[u8]) -> io::Result<LogFile> {
        let is_same =
            std::fs::metadata(&self.path).is_ok_and(|metadata| (metadata.dev(), metadata.ino()) == self.id);
        if !is_same {
            self = LogFile::new(self.path)?;
        }
        self.file.write_all(text)?;
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_syslog_header_has_the_local_time_with_a_space_padded_day() {
        // 2024-02-29T12:34:56Z
        let header = local_syslog_header(1_709_210_096_789_012, TimeZone::fixed(jiff::tz::offset(12)));
        assert_eq!(header, "<134>Mar  1 00:34:56 flotilla: ");
    }

    #[tokio::test]
    async fn one_datagram_does_not_prove_that_a_syslog_server_is_back() {
        let address = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let (queue, task) = Queue::new(LogTo::SyslogUdp(address.clone()));
        let send = async |byte: u8| {
            let mut lines = Lines::default();
            lines.add(|text| text.push(byte));
            queue.push(lines);
            tokio::task::yield_now().await;
        };
        let is_raised =
            || flotilla_net::concern::Concern::all().iter().any(|concern| concern.contains(&address));
        let test = async {
            while !is_raised() {
                send(b'x').await;
            }
            let server = UdpSocket::bind(&address).await.unwrap();
            for (byte, is_failing) in [(b'y', true), (b'z', false)] {
                send(byte).await;
                let mut received = [0];
                while received != [byte] {
                    server.recv(&mut received).await.unwrap();
                }
                assert_eq!(is_raised(), is_failing);
            }
        };
        tokio::select! {
            () = task => unreachable!("the queue is open"),
            () = test => {}
        }
    }

    #[tokio::test]
    async fn a_udp_sink_follows_its_server_to_another_address() {
        let servers = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
        let addresses = servers.each_ref().map(|server| server.local_addr().unwrap());
        let ([old, new], mut peer) = (addresses.map(|address| LogTo::SyslogUdp(address.to_string())), None);
        let Ok(OpenSink::Udp(socket, since)) = open(&old, &mut peer).await else { panic!("a UDP sink") };
        let due = OpenSink::Udp(socket, since - RESOLVE_INTERVAL);
        let sink = reopen(&new, Some(due), &mut peer).await;
        let Ok(OpenSink::Udp(socket, _)) = sink else { panic!("a UDP sink") };
        assert_eq!(socket.peer_addr().unwrap(), addresses[1]);
    }

    #[test]
    fn the_capacity_of_a_queue_does_not_depend_on_how_its_lines_are_grouped() {
        for group in [1, 7, 256] {
            let (queue, _stalled) = Queue::new(LogTo::Stdout);
            for _ in 0..40_000 / group {
                let mut lines = Lines::default();
                (0..group).for_each(|_| lines.add(|text| text.extend([b'x'; 255])));
                queue.push(lines);
            }
            let writes = lock(&queue.writes);
            let intact = writes.iter().flat_map(|lines| lines.iter(1)).filter(|line| **line == [b'x'; 255]);
            assert!((16_384..17_000).contains(&intact.count()), "{group}");
        }
    }

    #[test]
    fn the_addresses_of_a_udp_server_are_tried_in_turn() {
        let [first, second, gone] = [1, 2, 3].map(|last| SocketAddr::from(([192, 0, 2, last], 514)));
        for (failed, expected) in
            [(None, first), (Some(first), second), (Some(second), first), (Some(gone), first)]
        {
            assert_eq!(next_address(&[first, first, second], failed), Some(expected));
        }
    }

    #[tokio::test]
    async fn lines_wait_for_a_server_that_is_away() {
        let address = flotilla_panics::free_addr().to_string();
        let ((queue, task), mut lines) = (Queue::new(LogTo::SyslogTcp(address.clone())), Lines::default());
        lines.add(|text| text.push(b'x'));
        queue.push(lines);
        let receive = async {
            while !flotilla_net::concern::Concern::all().iter().any(|concern| concern.contains(&address)) {
                tokio::task::yield_now().await;
            }
            let (server, mut text) = (tokio::net::TcpListener::bind(&address).await.unwrap(), String::new());
            let (mut stream, _) = timeout(WRITE_TIMEOUT * 2, server.accept()).await.unwrap().unwrap();
            drop(queue);
            tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut text).await.unwrap();
            text
        };
        assert_eq!(tokio::join!(task, receive).1, "1 x");
    }

    #[tokio::test]
    async fn a_line_that_exceeds_a_datagram_does_not_fail_the_next() {
        let (server, mut lines) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), Lines::default());
        let to = LogTo::SyslogUdp(server.local_addr().unwrap().to_string());
        lines.add(|text| text.resize(70_000, b'x'));
        lines.add(|text| text.push(b'y'));
        write(&to, open(&to, &mut None).await.unwrap(), &mut None, lines).await.unwrap();
        for expected in [DATAGRAM_BYTES_MAX, 1] {
            assert_eq!(server.recv(&mut vec![0; 70_000]).await.unwrap(), expected);
        }
    }
}
