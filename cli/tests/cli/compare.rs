//! Tests `flotilla app compare` against servers that respond as each test says.

use std::{
    io::{BufRead as _, BufReader, Read, Write},
    net::{SocketAddr, TcpListener},
    process::{Command, Stdio},
    sync::{Arc, mpsc},
    thread,
};

use flotilla_test_tls::{Cert, server_config};
use rustls::{ServerConnection, StreamOwned, server::WebPkiClientVerifier};
use serde_json::{Value, json};

/// Returns the status line and the headers for a path and the number of the request; an empty text closes the connection.
type Respond = fn(&str, usize) -> String;

struct Server {
    address: SocketAddr,
    /// The method, the target, the `Host` and the TLS server name of each request, after its PROXY header if it has one.
    requests: mpsc::Receiver<String>,
}

impl Server {
    fn start(certificate: Option<&Cert>, respond: Respond) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let tls =
            certificate.map(|cert| Arc::new(server_config(cert, WebPkiClientVerifier::no_client_auth())));
        let (sender, requests) = mpsc::sync_channel(100);
        thread::spawn(move || {
            for (number, stream) in listener.incoming().enumerate() {
                let mut stream = stream.unwrap();
                let Some(tls) = &tls else {
                    exchange(stream, "-", &sender, |path| respond(path, number));
                    continue;
                };
                let mut connection = ServerConnection::new(tls.clone()).unwrap();
                connection.complete_io(&mut stream).unwrap();
                let name = connection.server_name().unwrap().to_owned();
                exchange(StreamOwned::new(connection, stream), &name, &sender, |path| respond(path, number));
            }
        });
        Self { address, requests }
    }

    fn received(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

fn exchange(
    mut stream: impl Read + Write,
    server_name: &str,
    requests: &mpsc::SyncSender<String>,
    respond: impl Fn(&str) -> String,
) {
    let lines = BufReader::new(&mut stream).lines().map(Result::unwrap);
    let mut head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    if head[0].starts_with("PROXY ") {
        requests.send(head.remove(0)).unwrap();
    }
    let host = head.iter().find_map(|line| line.strip_prefix("host: ")).unwrap();
    let request = head[0].strip_suffix(" HTTP/1.1").unwrap();
    requests.send(format!("{request} {host} {server_name}")).unwrap();
    let response = respond(request.split_once(' ').unwrap().1);
    if !response.is_empty() {
        stream.write_all(format!("HTTP/1.1 {response}\r\ncontent-length: 2\r\n\r\nok").as_bytes()).unwrap();
        stream.flush().unwrap();
    }
}

/// Returns the exit code, stdout and stderr.
fn compare(old: SocketAddr, new: SocketAddr, args: &[&str], input: &str) -> (i32, String, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_flotilla"))
        .args(["app", "compare", "--old", &old.to_string(), "--new", &new.to_string(), "--rate", "1000", "-"])
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    flotilla_panics::check_output(&stderr);
    (output.status.code().unwrap(), stdout, stderr)
}

#[test]
fn only_the_safe_requests_of_a_log_are_sent_and_varying_headers_are_ignored() {
    let old = Server::start(None, |_, number| format!("200 OK\r\nserver: nginx\r\nx-id: {number}"));
    let new = Server::start(None, |_, _| "200 OK\r\nx-id: new".to_owned());
    let log = r#"10.0.0.1 - - [04/Jan/2027:10:00:00 +0000] "GET /a?b=1 HTTP/1.1" 200 2 "-" "curl"
10.0.0.1 - - [04/Jan/2027:10:00:01 +0000] "POST /pay HTTP/1.1" 200 2 "-" "curl"
10.0.0.2 - - [04/Jan/2027:10:00:02 +0000] "GET /a?b=1 HTTP/1.1" 200 2 "-" "curl""#;
    let (code, stdout, _) = compare(old.address, new.address, &["--host", "shop.example"], log);
    let summary =
        "Compared 1 request on 1 route: 0 different.\nSkipped lines: 1 with an unsafe method, 1 repeated.\n";
    assert_eq!((code, stdout.as_str()), (0, summary));
    assert_eq!(old.received(), ["GET /a?b=1 shop.example -"; 2]);
    assert_eq!(new.received(), ["GET /a?b=1 shop.example -"]);
}

#[test]
fn differences_are_grouped_by_route() {
    let old = Server::start(None, |path, _| match path {
        "/closed" => String::new(),
        "/admin/" => "403 Forbidden".to_owned(),
        _ => "200 OK\r\ncache-control: no-store".to_owned(),
    });
    let new = Server::start(None, |path, _| if path == "/closed" { "" } else { "200 OK" }.to_owned());
    let (code, stdout, _) =
        compare(old.address, new.address, &["--host", "a"], "/api/1\n/api/2\n/admin/\n/closed");
    let table = "\
ROUTE     REQUESTS  DIFFERENCE            OLD       NEW  EXAMPLE
a/admin/       1/1  status                403       200  GET http://a/admin/
a/api/         2/2  header cache-control  no-store  -    GET http://a/api/1

Compared 4 requests on 3 routes: 3 different.
";
    assert_eq!((code, stdout.as_str()), (1, table));
}

#[test]
fn https_requests_name_their_host_in_sni_and_the_certificates_are_compared() {
    let [one, other] = [(); 2].map(|()| Cert::self_signed(&["shop.example"]));
    let [old, same, new] =
        [&one, &one, &other].map(|cert| Server::start(Some(cert), |_, _| "200 OK".to_owned()));
    let url = "https://shop.example:8443/a";
    assert_eq!(compare(old.address, same.address, &[], url).0, 0);
    assert_eq!(same.received(), ["GET /a shop.example:8443 shop.example"]);

    let (code, stdout, _) = compare(old.address, new.address, &["-o", "json"], url);
    let report: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!((code, &report["kind"], &report["different"]), (1, &json!("Comparison"), &json!(1)));
    assert_eq!(report["routes"][0]["differences"][0]["in"], "certificate");
    assert_eq!(compare(old.address, new.address, &["--ignore", "certificate"], url).0, 0);
}

#[test]
fn both_proxies_get_a_proxy_header_with_the_given_client() {
    let [old, new] = [(); 2].map(|()| Server::start(None, |_, _| "200 OK".to_owned()));
    for (client, start) in
        [("192.0.2.1", "PROXY TCP4 192.0.2.1 127.0.0.1 "), ("2001:db8::1", "PROXY TCP6 2001:db8::1 ::1 ")]
    {
        assert_eq!(compare(old.address, new.address, &["--host", "a", "--proxy-protocol", client], "/").0, 0);
        for server in [&old, &new] {
            let (lines, end) = (server.received(), format!(" {}", server.address.port()));
            assert!(lines[0].starts_with(start) && lines[0].ends_with(&end), "{lines:?}");
            assert_eq!(lines[1], "GET / a -");
        }
    }
}

#[test]
fn a_run_that_compares_nothing_fails() {
    let (old, closed) = (Server::start(None, |_, _| "200 OK".to_owned()), flotilla_panics::free_addr());
    let (code, stdout, stderr) = compare(old.address, closed, &[], "/");
    assert_eq!((code, stdout.as_str()), (3, ""));
    assert!(stderr.contains(&format!("failed to connect to {closed}")), "{stderr}");

    let silent = Server::start(None, |_, _| String::new());
    let (code, _, stderr) = compare(silent.address, silent.address, &[], "/");
    assert_eq!(code, 3);
    assert!(stderr.contains("neither proxy has responded"), "{stderr}");

    let (code, _, stderr) = compare(old.address, old.address, &[], "DELETE /a");
    assert_eq!(code, 2);
    assert!(stderr.contains("stdin has no GET, HEAD or OPTIONS request"), "{stderr}");
}
