//! Converts an HAProxy configuration, and sends the same requests to a real HAProxy and to the converted apps.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use flotilla_panics::free_addr;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpSocket,
};

const CONFIG: &str = include_str!("../../testdata/haproxy.cfg");
/// Headers that belong to the connection or to a proxy's own page, or that the conversion lists as a difference.
const IGNORED: [&str; 5] = ["connection:", "content-", "date:", "x-forwarded-", "cache-control: no-cache"];

/// A running proxy, and the addresses of its frontends.
struct Proxy {
    process: Child,
    frontends: [SocketAddr; 2],
}

impl Proxy {
    fn start(command: &mut Command, frontends: [SocketAddr; 2]) -> Self {
        let mut proxy = Self { process: command.stdout(Stdio::null()).spawn().unwrap(), frontends };
        let deadline = Instant::now() + Duration::from_secs(30);
        while frontends.iter().any(|address| TcpStream::connect(address).is_err()) {
            assert!(
                proxy.process.try_wait().unwrap().is_none() && Instant::now() < deadline,
                "{command:?} does not serve"
            );
            thread::sleep(Duration::from_millis(10));
        }
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _already_ended = self.process.kill();
        self.process.wait().unwrap();
    }
}

/// Starts a target that repeats its name and each line of the request in response headers.
fn echo(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines =
                BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let echoed: String =
                lines.filter_map(|line| compared(&line)).map(|line| format!("x-echo: {line}\r\n")).collect();
            let head = format!(
                "x-target: {name}\r\nx-target-version: 1\r\n{echoed}content-length: 0\r\nconnection: close"
            );
            let _client_left = write!(stream, "HTTP/1.1 200 OK\r\n{head}\r\n\r\n");
        }
    });
    address
}

fn compared(line: &str) -> Option<String> {
    let line = line
        .split_once(": ")
        .map_or(line.to_owned(), |(name, value)| format!("{}: {value}", name.to_lowercase()));
    (!IGNORED.iter().any(|name| line.starts_with(name))).then_some(line)
}

fn write_config(path: &Path, [web, api]: [SocketAddr; 2]) -> [SocketAddr; 2] {
    let [site, tunnel] = [free_addr(), free_addr()];
    let variables = format!("setenv SITE {site}\nsetenv TUNNEL {tunnel}\nsetenv WEB {web}\nsetenv API {api}");
    fs::write(path, format!("global\nmaxconn 100\n{variables}\n{CONFIG}")).unwrap();
    [site, tunnel]
}

/// Returns the status and the sorted headers, or nothing if the connection is closed without a response.
async fn exchange(client: &str, proxy: SocketAddr, request: &str) -> Vec<String> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(client.parse().unwrap(), 0)).unwrap();
    let mut response = String::new();
    let _reset = async {
        let mut stream = socket.connect(proxy).await?;
        stream.write_all(format!("{request}\r\nconnection: close\r\n\r\n").as_bytes()).await?;
        stream.read_to_string(&mut response).await
    }
    .await;
    let mut lines = response.lines().take_while(|line| !line.is_empty());
    let status = lines.next().and_then(|line| line.split(' ').nth(1)).map(str::to_owned);
    let mut head: Vec<_> = status.into_iter().chain(lines.filter_map(compared)).collect();
    head.sort();
    head
}

#[tokio::test]
async fn converted_apps_respond_as_haproxy_does() {
    let Some(program) =
        ["haproxy", "/usr/sbin/haproxy"].into_iter().find(|it| Command::new(it).arg("-v").output().is_ok())
    else {
        return flotilla_panics::skip("haproxy is not installed");
    };
    let (directory, targets) = (tempfile::tempdir().unwrap(), [echo("web"), echo("api")]);
    let [original, copy, specs] = ["old.cfg", "new.cfg", "apps.toml"].map(|name| directory.path().join(name));
    let flotilla = || Command::new(env!("CARGO_BIN_EXE_flotilla"));

    let frontends = write_config(&original, targets);
    let old = Proxy::start(Command::new(program).args(["-db", "-q", "-f"]).arg(&original), frontends);
    let frontends = write_config(&copy, targets);
    let converted = flotilla().args(["app", "convert", "--from", "haproxy"]).arg(&copy).output().unwrap();
    assert!(converted.status.success(), "{}", String::from_utf8_lossy(&converted.stderr));
    fs::write(&specs, converted.stdout).unwrap();
    let new =
        Proxy::start(flotilla().args(["proxy", "--quiet", "--workers", "1", "-f"]).arg(&specs), frontends);

    let requests = [
        "GET /",
        "GET /alive",
        "GET /administration?debug=",
        "DELETE /api/a",
        "GET /api/a?debug=1",
        "GET /api/secret",
        "GET /apis",
        "GET /a.CSS",
        "POST /a.css",
        "GET /manual/a?b",
        "GET /v1/gone",
    ];
    let headers = [
        "host: shop.example\r\nx-internal: 1\r\nx-site: forged",
        "host: API.example",
        "host: old.example",
        "host: shop.example\r\nx-role: dev, OPS",
        "host: shop.example\r\ncookie: a=b; beta=1",
    ];
    let mut statuses = std::collections::BTreeSet::new();
    let cases = requests
        .iter()
        .flat_map(|request| headers.map(|headers| (0, format!("{request} HTTP/1.1\r\n{headers}"))));
    for (frontend, request) in cases.chain([(1, "GET / HTTP/1.1\r\nhost: a".to_owned())]) {
        for client in ["127.0.0.1", "127.0.0.2"] {
            let expected = exchange(client, old.frontends[frontend], &request).await;
            assert_eq!(
                exchange(client, new.frontends[frontend], &request).await,
                expected,
                "from {client}: {request}"
            );
            statuses.insert(expected.first().cloned().unwrap_or_default());
        }
    }
    assert_eq!(Vec::from_iter(statuses), ["", "200", "301", "302", "403", "405", "410"]);
}
