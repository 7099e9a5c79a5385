//! Certificates and keys in the formats that `openssl` writes, and passwords: which ones are accepted, how the others
//! are reported, and that no secret leaks into a log, a response, a metric or the cluster's store.

use std::{
    collections::HashSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use flotilla_chaos_tests::{
    client::get,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, TestFleet},
    spec,
};
use jsonwebtoken::{EncodingKey, Header, encode};
use tokio::net::TcpStream;

use crate::PROGRAM;

const SOON: Duration = Duration::from_secs(20);
/// The minimum number of consecutive bytes of a secret that must appear in output to count as a leak rather than a
/// coincidence.
const LEAK_WINDOW: usize = 20;

/// A shell script that creates a test CA named `ca`, an RSA certificate for `shop.test` issued by that CA, and an EC
/// key with self-signed certificates.
const SETUP_SCRIPT: &str = r#"
set -e
new() { openssl req -newkey "$@" 2>/dev/null; }
new ec -pkeyopt ec_paramgen_curve:prime256v1 -x509 -nodes -keyout ca.key -out ca.pem -subj /CN=authority -days 2
new rsa:2048 -nodes -keyout shop.key -out shop.csr -subj /CN=shop.test
echo subjectAltName=DNS:shop.test > names
openssl x509 -req -in shop.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile names -out shop.pem 2>/dev/null
openssl ecparam -name prime256v1 -genkey -out curve.key
openssl req -new -x509 -key curve.key -subj /CN=shop.test -addext subjectAltName=DNS:shop.test -days 2 -out curve.pem
openssl req -new -x509 -key curve.key -subj /CN=other.test -days 2 -out other.pem
cat shop.pem ca.pem > chain.pem
"#;

/// A test fixture with a directory of certificates and keys, and an address for the proxy to listen on.
struct Fixture {
    // Provides the block of addresses and the temporary directory.
    fleet: TestFleet,
}

impl Fixture {
    fn new() -> Fixture {
        let fixture = Fixture { fleet: TestFleet::empty(PROGRAM) };
        fixture.run(SETUP_SCRIPT);
        fixture
    }

    fn path(&self, file: &str) -> PathBuf {
        self.fleet.directory().join(file)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap()
    }

    /// Runs a shell script in the test's certificate directory and returns its stdout.
    fn run(&self, script: &str) -> String {
        let command =
            Command::new("sh").args(["-c", script]).current_dir(self.fleet.directory()).output().unwrap();
        assert!(command.status.success(), "{script}: {}", String::from_utf8_lossy(&command.stderr));
        String::from_utf8_lossy(&command.stdout).into_owned()
    }

    fn address(&self) -> SocketAddr {
        (self.fleet.spare_address(0), 8443).into()
    }

    /// Starts a verbose `flotilla proxy` and waits until it listens. If it exits instead, returns its output as the error.
    async fn start_proxy(&self, arguments: &[&str]) -> Result<Proxy, String> {
        let log = self.path("log");
        let process = Command::new(PROGRAM)
            .args(["-vv", "proxy", "--workers", "1"])
            .args(arguments)
            .current_dir(self.fleet.directory())
            .env("FLOTILLA_UNDER_TEST", "1")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        let mut proxy = Proxy { process, log };
        let is_up = eventually("the proxy listens or exits", SOON, async || {
            match proxy.process.try_wait().unwrap() {
                Some(_) => Ok(false),
                None => TcpStream::connect(self.address()).await.map(|_| true),
            }
        });
        if is_up.await { Ok(proxy) } else { Err(proxy.output()) }
    }

    /// Starts an HTTPS proxy with one certificate and an unreachable target.
    async fn start_https_proxy(&self, certificate: &str, key: &str) -> Result<Proxy, String> {
        let listen = format!("https:{}", self.address());
        self.start_proxy(&["--listen", &listen, "--cert", certificate, "--key", key, "--to", "127.0.0.1:1"])
            .await
    }

    /// Performs a handshake with `openssl s_client` and returns its output.
    fn handshake(&self, extra_args: &str) -> String {
        let address = self.address();
        self.run(&format!(
            "openssl s_client -connect {address} -CAfile ca.pem {extra_args} </dev/null 2>&1 || true"
        ))
    }
}

struct Proxy {
    process: Child,
    log: PathBuf,
}

impl Proxy {
    fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _killed = self.process.kill();
        let _status = self.process.wait();
    }
}

/// Substrings of the test's secrets. The test checks that none of them appears in any output.
#[derive(Default)]
struct Secrets(HashSet<[u8; LEAK_WINDOW]>);

impl Secrets {
    /// Adds every fixed-length substring of `secret` to the set searched for in output, so that a partial leak is
    /// detected too.
    fn add(&mut self, secret: &[u8]) {
        self.0
            .extend(secret.windows(LEAK_WINDOW).map(|window| <[u8; LEAK_WINDOW]>::try_from(window).unwrap()));
    }

    /// Adds a PEM private key, both as base64 text and as DER bytes, to the secrets that a test checks never appear in
    /// output.
    fn add_key(&mut self, pem: &str) {
        let lines = pem.lines().skip_while(|line| !line.contains("PRIVATE KEY")).skip(1);
        let text: String = lines.take_while(|line| !line.starts_with('-')).collect();
        let der = STANDARD.decode(&text).unwrap();
        // Skip the first quarter, which includes the prefix that all keys of a type share.
        let begin = text.len() / 4;
        self.add(&text.as_bytes()[begin..]);
        self.add(&der[der.len() / 4..]);
    }

    /// Asserts that `bytes` contains none of the test's private keys or other secrets, not even as a list of decimal
    /// numbers as `{:?}` prints it.
    fn assert_not_in(&self, what: &str, bytes: &[u8]) {
        let found = |bytes: &[u8]| {
            bytes
                .windows(LEAK_WINDOW)
                .position(|window| self.0.contains(<&[u8; LEAK_WINDOW]>::try_from(window).unwrap()))
        };
        let numbers: Vec<u8> = bytes
            .split(|byte| !byte.is_ascii_digit())
            .filter_map(|number| std::str::from_utf8(number).ok()?.parse().ok())
            .collect();
        let at = found(bytes);
        let around = at.map(|at| String::from_utf8_lossy(&bytes[at.saturating_sub(200)..at]).into_owned());
        assert_eq!(around, None, "{what}: a secret follows this text");
        assert_eq!(found(&numbers), None, "{what}: contains a secret as decimal numbers");
    }
}

#[tokio::test]
async fn certificates_and_keys_are_accepted_in_common_formats() {
    if peers::program("openssl").is_none() {
        return;
    }
    let fixture = Fixture::new();
    for (what, script) in [
        ("unmodified", "cp chain.pem c; cp shop.key k"),
        ("the issuer first", "cat ca.pem shop.pem > c; cp shop.key k"),
        ("in one file, the key in the middle", "cat ca.pem shop.key shop.pem > c; cp c k"),
        (
            "a byte-order mark",
            r"{ printf '\357\273\277'; cat chain.pem; } > c; { printf '\357\273\277'; cat shop.key; } > k",
        ),
        (
            "no newline between two files",
            r#"{ printf %s "$(cat shop.pem)"; cat ca.pem; } > c; cp shop.key k"#,
        ),
        ("one line", r"tr '\n' ' ' < chain.pem > c; tr '\n' ' ' < shop.key > k"),
        ("CRLF line endings", r"sed 's/$/\r/' chain.pem > c; sed 's/$/\r/' shop.key > k"),
        (
            "with a text dump",
            "{ openssl x509 -text -in shop.pem; openssl x509 -text -in ca.pem; } > c; cp shop.key k",
        ),
        (
            "with trust settings",
            "{ openssl x509 -trustout -addtrust serverAuth -in shop.pem; cat ca.pem; } > c; cp shop.key k",
        ),
        ("PKCS #1", "cp chain.pem c; openssl rsa -traditional -in shop.key -out k 2>/dev/null"),
        ("DER", "cp chain.pem c; openssl pkey -in shop.key -outform der -out k"),
    ] {
        fixture.run(script);
        let _proxy =
            fixture.start_https_proxy("c", "k").await.unwrap_or_else(|output| panic!("{what}: {output}"));
        let output = fixture.handshake("-servername shop.test -showcerts");
        let printed = output.matches("BEGIN CERTIFICATE").count();
        // `s_client` may print the server certificate a second time.
        assert!(printed == 3 || printed == 2, "{what}: {output}");
        assert!(output.contains("Verify return code: 0 (ok)"), "{what}: {output}");
        assert!(output.contains(" 1 s:"), "{what}: the whole chain is sent: {output}");
    }
    // A SEC 1 key that follows its EC parameters.
    let _proxy =
        fixture.start_https_proxy("curve.pem", "curve.key").await.unwrap_or_else(|output| panic!("{output}"));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn unusable_files_are_reported_without_leaking_a_key() {
    if peers::program("openssl").is_none() {
        return;
    }
    let fixture = Fixture::new();
    let mut secrets = Secrets::default();
    fixture.run("openssl rsa -traditional -in shop.key -out old.key 2>/dev/null");
    ["shop.key", "curve.key", "old.key"].iter().for_each(|file| secrets.add_key(&fixture.read(file)));
    for (script, expected) in [
        (
            "cp shop.key c; cp shop.pem k",
            "c: found a private key but no certificate: are the two files swapped?",
        ),
        ("cp shop.pem c; cp shop.pem k", "k: found a certificate but no private key"),
        ("cp shop.pem c; cp curve.key k", "k does not match c"),
        ("cp shop.csr c; cp shop.key k", "c: found a certificate signing request"),
        (
            "cp shop.pem c; openssl pkcs8 -topk8 -in shop.key -passout pass:x -out k",
            "k: the private key is encrypted",
        ),
        (
            "cp shop.pem c; openssl rsa -aes128 -traditional -in shop.key -passout pass:x -out k 2>/dev/null",
            "`openssl pkey -in k -out FILE`",
        ),
        (
            "cp shop.pem c; openssl pkcs12 -export -in shop.pem -inkey shop.key -passout pass: -out k",
            "pkcs12 -nodes -in k",
        ),
        ("openssl crl2pkcs7 -nocrl -certfile chain.pem -out c; cp shop.key k", "pkcs7 -print_certs -in c"),
        ("cp shop.pem c; head -c 900 shop.key > k", "k: line 1: PEM block has no END line"),
        ("cp shop.pem c; sed 5d shop.key > k", "k: line 1: PEM block is incomplete"),
        ("cp shop.pem c; sed 1d shop.key > k", "k: line 27: END line without a BEGIN line"),
        (
            "cp shop.pem c; sed 's/-----BEGIN/----BEGIN/' shop.key > k",
            "k: line 1: malformed BEGIN or END line",
        ),
        ("cp shop.pem c; sed '3s/^./?/' shop.key > k", "k: line 3: invalid base64 character in PEM block"),
        ("cp shop.pem c; sed 's/PRIVATE KEY/SECRET/' shop.key > k", "k: no private key found"),
        ("cp shop.pem c; sed '/-----/d' shop.key > k", "k: line 1: not a PEM file"),
        ("cp shop.pem c; sed 's/-----.*-----//; 3s/^./-----BEGIN /' shop.key > k", "k: line 3: "),
        ("cat shop.pem shop.key > c; head -c 500 ca.pem >> c; cp c k", "c: line "),
    ] {
        fixture.run(script);
        let output = fixture.start_https_proxy("c", "k").await.map(|_| ()).expect_err(script);
        assert!(output.contains(expected), "{script}: {output}");
        secrets.assert_not_in(script, output.as_bytes());
    }
    // The key's content is passed instead of a path.
    for key in ["shop.key", "curve.key", "old.key"] {
        let (key, bare) = (
            fixture.read(key),
            fixture.read(key).lines().filter(|line| !line.contains('-')).collect::<String>(),
        );
        for key in [key.as_str(), &bare] {
            for (certificate, key) in [("shop.pem", key), (key, "shop.key"), (key, key)] {
                let output = fixture.start_https_proxy(certificate, key).await.map(|_| ()).unwrap_err();
                assert!(output.contains("private key"), "{output}");
                secrets.assert_not_in("the command line", output.as_bytes());
            }
        }
    }
    // An expired certificate is served, with a warning.
    fixture.run(
        "openssl x509 -req -in shop.csr -CA ca.pem -CAkey ca.key -days -1 -out late.pem 2>/dev/null || true",
    );
    if fs::metadata(fixture.path("late.pem")).is_ok_and(|metadata| metadata.len() > 0) {
        let proxy = fixture
            .start_https_proxy("late.pem", "shop.key")
            .await
            .unwrap_or_else(|output| panic!("{output}"));
        assert!(
            proxy.output().contains("certificate has expired; clients will reject it"),
            "{}",
            proxy.output()
        );
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_client_gets_the_most_specific_certificate_that_it_supports() {
    if peers::program("openssl").is_none() {
        return;
    }
    let fixture = Fixture::new();
    fixture.run(
        "mkdir certificates; cp curve.pem certificates/exact.pem; cp curve.key certificates/exact.key
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=wide -addext 'subjectAltName=DNS:*.test' -days 2 \
        -keyout certificates/wide.key -out certificates/wide.crt 2>/dev/null",
    );
    let address = fixture.address();
    let listen = format!(
        r#"{{ port = {}, address = "{}", protocol = "http", tls = {{ certificate = ["exact.pem", "wide"] }} }}"#,
        address.port(),
        address.ip()
    );
    fs::write(fixture.path("web.toml"), spec::app("web", &listen, &["127.0.0.1:1"], "")).unwrap();
    let _proxy = fixture.start_proxy(&["-f", "web.toml"]).await.unwrap_or_else(|output| panic!("{output}"));
    const RSA_ONLY: &str = "-tls1_2 -cipher ECDHE-RSA-AES128-GCM-SHA256";
    for (client_args, subject) in [
        ("-servername shop.test".to_owned(), "CN = shop.test"),
        ("-servername SHOP.test".to_owned(), "CN = shop.test"),
        (format!("-servername shop.test {RSA_ONLY}"), "CN = wide"),
        ("-servername shop.test -sigalgs RSA-PSS+SHA256".to_owned(), "CN = wide"),
        ("-servername blog.test".to_owned(), "CN = wide"),
        ("-noservername".to_owned(), "CN = shop.test"),
        (format!("-noservername {RSA_ONLY}"), "CN = wide"),
    ] {
        let output = fixture.handshake(&client_args);
        assert!(output.contains(&format!("subject={subject}")), "{client_args}: {output}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_fleet_neither_stores_nor_outputs_secrets() {
    let Some(_) = peers::program("curl") else { return };
    if peers::program("openssl").is_none() {
        return;
    }
    let fixture = Fixture::new();
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { log_level: "trace".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.wait_until_settled().await;
    let origin = origin::Http::start("web");
    let target = [origin.address()];

    let mut secrets = Secrets::default();
    let hash = bcrypt::hash("a password that nobody else has", 4).unwrap();
    let symmetric = b"a key that only the issuer of tokens and we have";
    let claims = serde_json::json!({ "exp": jsonwebtoken::get_current_timestamp() + 600 });
    let token = encode(&Header::default(), &claims, &EncodingKey::from_secret(symmetric).unwrap()).unwrap();
    let basic = STANDARD.encode("ann:a password that nobody else has");
    let encoded = URL_SAFE_NO_PAD.encode(symmetric);
    for secret in [&hash[7..], "a password that nobody else has", &encoded, &token, &basic] {
        secrets.add(secret.as_bytes());
    }
    secrets.add(symmetric);
    ["shop.key", "curve.key"].iter().for_each(|file| secrets.add_key(&fixture.read(file)));

    let path = |file: &str| fixture.path(file).to_str().unwrap().to_owned();
    let write = |file: &str, content: &str| fs::write(fixture.path(file), content).unwrap();
    write("users", &format!("ann:{hash}\n"));
    write("broken-users", &format!("{hash}\n"));
    write("plain-users", "ann:a password that nobody else has\n");
    let private = format!(r#"{{"kty":"oct","k":"{encoded}"}}"#);
    write("keys", &format!(r#"{{"keys":[{private},{{"kty":"RSA","d":"{encoded}","n":"{encoded}"}}]}}"#));
    write("broken-keys", &format!(r#"{{"keys":"{encoded}"}}"#));
    write("cut-keys", &format!(r#"{{"keys":[{{"kty":"oct","k":"{encoded}"#));
    let one_line = fixture.read("shop.key").replace('\n', " ");
    write("cut.key", &one_line[..900]);

    let mut all_output = String::new();
    let mut apply = async |listen: &str, more: &str, code: i32| {
        let output = fleet.apply(&spec::app("web", listen, &target, more)).await;
        all_output += &output.to_string();
        output.assert_exit(code);
    };
    let auth_config = |users: &str, keys: &str| {
        let (users, keys) = (path(users), path(keys));
        format!(
            "[app.access]\nbasic = {{ file = {users:?} }}\njwt = {{ any_audience = true, jwks = {keys:?}, header = \"x-token\", algorithms = [\"hs256\"] }}"
        )
    };
    apply("\"http:9000\"", &auth_config("users", "keys"), 0).await;
    for (users, keys) in [
        ("broken-users", "keys"),
        ("plain-users", "keys"),
        ("users", "broken-keys"),
        ("users", "cut-keys"),
        ("users", "shop.key"),
        ("shop.key", "keys"),
        ("users", "none"),
    ] {
        apply("\"http:9000\"", &auth_config(users, keys), 1).await;
    }
    let https = |certificate: &str, key: &str| {
        format!(
            "{{ port = 9001, protocol = \"http\", tls = {{ certificate = {{ cert = {certificate:?}, key = {key:?} }} }} }}"
        )
    };
    for (certificate, key) in [("shop.pem", "cut.key"), ("shop.key", "shop.pem"), ("shop.pem", "curve.key")] {
        apply(&https(&path(certificate), &path(key)), "", 1).await;
    }
    // The key's content is given instead of its path.
    for key in [fixture.read("shop.key"), one_line] {
        apply(&https(&path("shop.pem"), &key), "", 2).await;
        apply("9001", &format!("description = {key:?}"), 2).await;
        apply("9001", &format!("upstream = {{ tls = {{ ca = {key:?} }} }}"), 2).await;
    }

    let address = fleet.node(0).port(9000);
    let status_with = |headers: &str| {
        fixture.run(&format!("curl -s -o /dev/null -w '%{{http_code}}' {headers} http://{address}/"))
    };
    let basic_header = format!("-H 'Authorization: Basic {basic}'");
    assert_eq!(status_with(&format!("{basic_header} -H 'X-Token: {token}'")), "200");
    assert_eq!(status_with(&format!("{basic_header} -H 'X-Token: {token}x'")), "401");
    assert_eq!(status_with(&format!("-H 'X-Token: {token}'")), "401");
    for args in
        [&["events"][..], &["app", "describe", "web"], &["app", "history", "web"], &["rollout", "list"]]
    {
        all_output += &fleet.cli(args.iter().copied()).await.to_string();
    }
    all_output += &get(fleet.node(0).admin_address(), "/metrics").await.unwrap().1;
    secrets.assert_not_in("command output and metrics", all_output.as_bytes());
    fleet.node_mut(0).stop().await;
    // sled's `trace` events can abort the process when a thread ends.
    let log = fleet.node(0).log();
    assert!(log.contains("DEBUG sled") && log.contains("TRACE ") && !log.contains("TRACE sled"));
    let mut scanned = 0;
    let found = files(&fleet.node(0).data_dir()).into_iter().chain(files(&fleet.directory().join("n1")));
    // Skip sockets, which have no content.
    for file in found.filter(|file| file.is_file()) {
        secrets.assert_not_in(&file.display().to_string(), &fs::read(&file).unwrap());
        scanned += 1;
    }
    assert!(scanned > 5, "the log and the store must have been scanned");
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}
