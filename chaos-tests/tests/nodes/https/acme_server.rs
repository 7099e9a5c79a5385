//! A Pebble ACME server with its own DNS server, on a spare address of a test fleet.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use flotilla_chaos_tests::{
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
};
use flotilla_test_tls::Cert;
use tokio::net::TcpStream;

/// The ports on which the ACME server validates challenges. They replace 80 and 443, so that tests need no root.
pub(crate) const HTTP_PORT: u16 = 5002;
pub(crate) const TLS_PORT: u16 = 5001;

pub(crate) struct AcmeServer {
    address: Ipv4Addr,
    directory: PathBuf,
    pebble: PathBuf,
    /// The share of orders that get a valid authorization of an earlier one.
    reuse_percent: u8,
    processes: Vec<Child>,
}

impl AcmeServer {
    /// Starts a test ACME server, and a DNS server that resolves every host name to the test node at index `node`.
    /// Returns `None` if these programs are not installed.
    pub(crate) async fn start(fleet: &TestFleet, node: usize) -> Option<Self> {
        Self::resolving_to(fleet, fleet.node(node).port(0).ip()).await
    }

    /// Starts the test ACME and DNS servers like [`Self::start`], but resolves every host name to the given IP address.
    pub(crate) async fn resolving_to(fleet: &TestFleet, to: IpAddr) -> Option<Self> {
        Self::start_at(fleet.spare_address(9), fleet.directory().join("authority"), to).await
    }

    pub(crate) async fn start_at(address: Ipv4Addr, directory: PathBuf, to: IpAddr) -> Option<Self> {
        peers::program("curl")?;
        let (pebble, dns) = (peers::program("pebble")?, peers::program("pebble-challtestsrv")?);
        fs::create_dir_all(&directory).unwrap();
        write_server_certificate(address, &directory);
        let config = serde_json::json!({ "pebble": {
            "listenAddress": format!("{address}:14000"),
            "managementListenAddress": format!("{address}:15000"),
            "certificate": directory.join("cert.pem"),
            "privateKey": directory.join("key.pem"),
            "httpPort": HTTP_PORT,
            "tlsPort": TLS_PORT,
            "ocspResponderURL": "",
            "externalAccountBindingRequired": false,
        }});
        fs::write(directory.join("config.json"), config.to_string()).unwrap();
        let mut server = Self { address, directory, pebble, reuse_percent: 50, processes: Vec::new() };
        let to = to.to_string();
        let dns_address = format!("{address}:8053");
        let management = format!("{address}:8055");
        let off = ["-http01", "", "-https01", "", "-tlsalpn01", "", "-defaultIPv6", ""];
        let mut command = Command::new(dns);
        command.args(["-defaultIPv4", &to, "-dns01", &dns_address, "-management", &management]).args(off);
        server.spawn(command);
        server.wait_for_port(8055).await;
        server.start_pebble().await;
        Some(server)
    }

    pub(crate) fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// The directory with the ACME server's files, including its TLS certificate and key.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Gives a name its own address; with `None`, it has that of all names again.
    pub(crate) fn set_address(&self, host: &str, address: Option<&str>) {
        let body = serde_json::json!({ "host": format!("{host}."), "addresses": [address] }).to_string();
        let url =
            format!("http://{}:8055/{}-a", self.address, if address.is_some() { "add" } else { "clear" });
        assert!(Command::new("curl").args(["-sSf", "-d", &body, &url]).status().unwrap().success());
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    fn spawn(&mut self, mut command: Command) {
        let log = fs::File::options().create(true).append(true).open(self.directory.join("log")).unwrap();
        let child =
            command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        self.processes.push(child);
    }

    async fn wait_for_port(&self, port: u16) {
        eventually(&format!("port {port} of the ACME server is open"), SOON, async || {
            TcpStream::connect((self.address, port)).await.map(drop)
        })
        .await;
    }

    /// Kills the ACME server, which loses all its state. The DNS server keeps running.
    pub(crate) fn stop_pebble(&mut self) {
        let mut pebble = self.processes.pop().unwrap();
        pebble.kill().unwrap();
        pebble.wait().unwrap();
    }

    /// Restarts the ACME server so that it validates renewals too, except for one in a hundred.
    pub(crate) async fn validate_renewals(&mut self) {
        self.reuse_percent = 0;
        self.stop_pebble();
        self.start_pebble().await;
    }

    /// Restarts the ACME server so that it requires external account binding with this key (RFC 8555 §7.3.4).
    pub(crate) async fn require_external_account(&mut self, key_id: &str, key: &str) {
        let file = self.directory.join("config.json");
        let mut config: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        config["pebble"]["externalAccountBindingRequired"] = true.into();
        config["pebble"]["externalAccountMACKeys"][key_id] = key.into();
        fs::write(file, config.to_string()).unwrap();
        self.stop_pebble();
        self.start_pebble().await;
    }

    /// Starts the ACME server, and waits until it listens.
    pub(crate) async fn start_pebble(&mut self) {
        let mut command = Command::new(&self.pebble);
        command.arg("-config").arg(self.directory.join("config.json"));
        command.args(["-dnsserver", &format!("{}:8053", self.address)]);
        // By default Pebble sleeps up to 15 s per challenge, which is too slow for a test with dozens of them.
        command.env("PEBBLE_VA_SLEEPTIME", "3");
        command.env("PEBBLE_AUTHZREUSE", self.reuse_percent.to_string());
        // Pebble has stopped responding when the handlers of concurrent orders interleaved on a busy machine.
        command.env("GOMAXPROCS", "1").env("GODEBUG", "asyncpreemptoff=1");
        self.spawn(command);
        self.wait_for_port(14000).await;
    }

    /// Returns the `[acme]` section of a spec that uses this test ACME server, with the lines in `extra` appended.
    pub(crate) fn settings(&self, extra: &str) -> String {
        format!(
            "[acme]\ndirectory = \"https://{}:14000/dir\"\nterms_agreed = true\nca = \"secret:pebble\"\n\
             http_port = {HTTP_PORT}\ntls_port = {TLS_PORT}\n{extra}\n",
            self.address
        )
    }

    /// Makes the fleet trust the ACME server's TLS certificate, by storing its CA as the secret `pebble`.
    pub(crate) async fn install_ca(&self, fleet: &TestFleet) {
        let file = self.directory.join("ca.pem");
        fleet.cli(["secret", "put", "pebble", "-f", file.to_str().unwrap()]).await.assert_exit(0);
    }

    /// Downloads the root CA certificate of Pebble, the test ACME server, and returns its path. Pebble generates a new
    /// root at each start.
    pub(crate) fn root(&self) -> PathBuf {
        let file = self.directory.join("root.pem");
        let run = Command::new("curl")
            .args(["-sSf", "--cacert", self.directory.join("ca.pem").to_str().unwrap(), "-o"])
            .arg(&file)
            .arg(format!("https://{}:15000/roots/0", self.address))
            .output()
            .unwrap();
        assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
        file
    }

    /// Writes a `dns_command` hook that sets and clears TXT records on the DNS server, and returns its path.
    pub(crate) fn dns_command(&self) -> PathBuf {
        use std::os::unix::fs::PermissionsExt as _;
        let file = self.directory.join("dns");
        let at = format!("http://{}:8055", self.address);
        let script = format!(
            "#!/bin/sh\nset -e\ncase $1 in\nset) curl -sSf -d \"{{\\\"host\\\":\\\"$2.\\\",\\\"value\\\":\\\"$3\\\"}}\" {at}/set-txt;;\n\
             unset) curl -sSf -d \"{{\\\"host\\\":\\\"$2.\\\"}}\" {at}/clear-txt;;\nesac\n"
        );
        fs::write(&file, script).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        file
    }
}

impl Drop for AcmeServer {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _killed = process.kill();
            let _reaped = process.wait();
        }
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            eprintln!(
                "---- end of the ACME server's log\n{}",
                lines[lines.len().saturating_sub(40)..].join("\n")
            );
        }
    }
}

/// Writes a TLS certificate and key for the ACME server, and `ca.pem` to verify it with.
fn write_server_certificate(address: Ipv4Addr, directory: &Path) {
    let issuer = Cert::ca("authority of a test");
    let leaf = issuer.issue(&[&address.to_string()]);
    for (file, content) in [("ca.pem", issuer.pem()), ("cert.pem", leaf.pem()), ("key.pem", leaf.key_pem())] {
        fs::write(directory.join(file), content).unwrap();
    }
}
