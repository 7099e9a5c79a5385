//! Tests the health checks that speak a protocol, against the real servers, and a check's own connection settings.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    process::Stdio,
    time::Duration,
};

use flotilla_proxy::{NodeSettings, Proxy, config_files::MemoryDirectory};
use flotilla_test_tls::Cert;
use tempfile::TempDir;
use tokio::{
    net::{TcpListener, TcpStream},
    process::{Child, Command},
    time::{Instant, sleep},
};

use crate::{peers, support::*};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const TLS: &str = "tls = { ca = 'DIR/ca.pem', server_name = 'db.test' }";

/// A server's directory, with a certificate and the log.
struct Site {
    directory: TempDir,
    address: SocketAddr,
}

impl Site {
    fn new() -> Self {
        let (directory, ca) = (tempfile::tempdir().unwrap(), Cert::ca("ca"));
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o777)).unwrap();
        fs::write(directory.path().join("ca.pem"), ca.pem()).unwrap();
        ca.issue(&["db.test"]).write_files(directory.path(), "db");
        Self { directory, address: free_addr() }
    }

    fn expand(&self, text: &str) -> String {
        text.replace("DIR", self.directory.path().to_str().unwrap())
            .replace("HOST", &self.address.ip().to_string())
            .replace("PORT", &self.address.port().to_string())
    }

    fn spawn(&self, script: &str) -> Child {
        let log =
            fs::File::options().create(true).append(true).open(self.directory.path().join("log")).unwrap();
        Command::new("sh")
            .args(["-ec", &self.expand(script)])
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    }

    async fn run(&self, script: &str) {
        assert!(self.spawn(script).wait().await.unwrap().success(), "{script}\n{}", self.log());
    }

    /// Starts a server, and waits until its log says `ready`.
    async fn start(&self, script: &str, ready: &str) -> Child {
        let mut server = self.spawn(script);
        self.wait_until(|| self.log().contains(ready) || server.try_wait().unwrap().is_some()).await;
        assert!(server.try_wait().unwrap().is_none(), "{}", self.log());
        server
    }

    async fn wait_until(&self, mut is_true: impl FnMut() -> bool) {
        let deadline = Instant::now() + START_TIMEOUT;
        while !is_true() {
            assert!(Instant::now() < deadline, "timed out: {}", self.log());
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }

    async fn serve(&self, check: &str, node: &NodeSettings) -> Proxy {
        let (proxy, check) = (proxy(), self.expand(&format!("check = {{ {check} }}")));
        serve_resolved(&proxy, &tcp_spec(free_addr(), &[self.address], &check), 1, node).await;
        proxy
    }

    /// Returns the result of a check with these fields.
    async fn check(&self, check: &str) -> Result<(), String> {
        self.check_with(check, &NodeSettings::default()).await
    }

    async fn check_with(&self, check: &str, node: &NodeSettings) -> Result<(), String> {
        let timeout = if check.contains("timeout") { "" } else { ", timeout = '8s'" };
        let proxy = self.serve(&format!("{check}{timeout}"), node).await;
        // Otherwise the pool's own first check would run beside this one, and be cut off with the proxy.
        eventually("the first check has ended", || {
            proxy
                .status()
                .iter()
                .flat_map(|it| &it.targets)
                .all(|it| !it.endpoints.is_empty() && !it.has_unchecked_endpoint())
        })
        .await;
        proxy.check_targets("web", &[self.address.to_string()].into()).await
    }
}

/// Returns the start of a command line that does not run as root, which PostgreSQL refuses.
fn unprivileged() -> &'static str {
    let is_root = fs::metadata("/proc/self").unwrap().uid() == 0;
    if is_root { "setpriv --reuid=nobody --regid=65534 --clear-groups --pdeathsig=KILL" } else { "" }
}

#[track_caller]
fn assert_fails(result: Result<(), String>, expected: &str) {
    assert!(result.as_ref().is_err_and(|reason| reason.contains(expected)), "{result:?} lacks `{expected}`");
}

#[tokio::test]
async fn postgres_logs_nothing_of_a_passed_check() {
    let Some(initdb) = peers::initdb() else { return };
    let (site, user, bin) = (Site::new(), unprivileged(), initdb.parent().unwrap().display());
    site.run(&format!(
        "{user} {bin}/initdb --no-sync --no-locale --username=postgres --auth=trust data
         {user} install -m 600 db.key data/server.key
         printf '%s all %s\\n' 'hostssl all secure' scram-sha-256 'host all postgres' trust \\
           'host all scram' scram-sha-256 'host all md5' md5 > data/pg_hba.conf"
    ))
    .await;
    let options = "-D data -h HOST -p PORT -k '' -c max_connections=20 -c ssl=on -c ssl_cert_file=DIR/db.pem -c dynamic_shared_memory_type=mmap";
    let mut server = site.start(&format!("exec {user} {bin}/postgres {options}"), "ready to accept").await;
    let before = site.log().len();
    for login in
        ["", ", user = 'scram'", ", user = 'md5'", &format!(", user = 'secure', {TLS}"), &format!(", {TLS}")]
    {
        assert_eq!(site.check(&format!("type = 'postgres'{login}")).await, Ok(()), "{login}");
    }
    assert_eq!(&site.log()[before..], "");
    assert_fails(site.check("type = 'postgres', user = 'secure'").await, "no pg_hba.conf entry");
    assert_fails(site.check("type = 'postgres', database = 'gone'").await, "\"gone\" does not exist");

    let mut sessions = Vec::new();
    while !site.log().contains("too many clients") {
        let mut session = connect(site.address).await;
        send(&mut session, b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0").await;
        receive(&mut session, 1).await;
        sessions.push(session);
    }
    assert_eq!(site.check("type = 'postgres'").await, Ok(()), "a full server works");
    drop(sessions);
    let has_room = format!("{bin}/psql -h HOST -p PORT -U postgres -c '' 2>/dev/null");
    site.run(&format!("until {has_room}; do sleep 0.1; done")).await;

    // With a session open, a smart shutdown leaves the port open.
    let mut session = connect(site.address).await;
    send(&mut session, b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0").await;
    assert_eq!(receive(&mut session, 1).await, b"R");
    site.run(&format!("kill -TERM {}", server.id().unwrap())).await;
    site.wait_until(|| site.log().contains("smart shutdown")).await;
    assert_eq!(site.check("type = 'tcp'").await, Ok(()));
    assert_fails(site.check("type = 'postgres'").await, "shutting down");
    drop(session);
    server.wait().await.unwrap();
}

#[tokio::test]
async fn a_full_pgbouncer_passes() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            send(
                &mut stream,
                b"E\0\0\0\x42SFATAL\0C08P01\0Mno more connections allowed (max_client_conn)\0\0",
            )
            .await;
            let _closed = read_to_end(&mut stream).await;
        })
    })
    .await;
    assert_eq!(Site { address: origin.address, ..Site::new() }.check("type = 'postgres'").await, Ok(()));
}

#[tokio::test]
async fn mariadb_counts_no_error_and_logs_nothing_of_a_passed_check() {
    let (Some(mariadbd), Some(_)) = (peers::program("mariadbd"), peers::program("mariadb")) else { return };
    let (site, user) = (Site::new(), unprivileged());
    let options = "--no-defaults --datadir=DIR/data --tmpdir=DIR --innodb-log-file-size=4M --innodb-flush-method=nosync";
    let accounts = "FLUSH PRIVILEGES;\nDELETE FROM mysql.global_priv WHERE User = '';\nCREATE USER flotilla;
        CREATE USER secure REQUIRE SSL;\nCREATE USER shop IDENTIFIED BY 'a';\nFLUSH PRIVILEGES;\n";
    fs::write(site.expand("DIR/accounts.sql"), accounts).unwrap();
    site.run(&format!(
        "{user} mariadb-install-db {options} --skip-test-db --auth-root-authentication-method=normal"
    ))
    .await;
    let server = format!(
        "exec {user} {} {options} --bind-address=HOST --port=PORT --socket=DIR/socket --skip-name-resolve \\
         --ssl-cert=DIR/db.pem --ssl-key=DIR/db.key --init-file=DIR/accounts.sql",
        mariadbd.display()
    );
    let _server = site.start(&server, "port: ").await;
    // The server says that it is ready before it has run the init file, but accepts clients only afterwards.
    site.run("mariadb --no-defaults -S DIR/socket -u root -e 'DO 1'").await;
    let before = site.log().len();
    assert_eq!(site.check("type = 'mysql', user = 'flotilla'").await, Ok(()));
    assert_eq!(site.check(&format!("type = 'mysql', user = 'secure', {TLS}")).await, Ok(()));
    // Aborted connects are what blocks a host.
    site.run("mariadb --no-defaults -S DIR/socket -u root -Ne \"SHOW GLOBAL STATUS LIKE 'Aborted_c%s'\"")
        .await;
    assert_eq!(&site.log()[before..], "Aborted_clients\t0\nAborted_connects\t0\n");
    assert_fails(site.check("type = 'mysql', user = 'shop'").await, "Access denied for user 'shop'");
    assert_fails(site.check("type = 'postgres', timeout = '5s'").await, "not in the protocol of the check");

    site.run("mariadb --no-defaults -S DIR/socket -u root -e 'SET GLOBAL max_connections = 10'").await;
    let mut sessions = Vec::new();
    loop {
        let mut session = connect(site.address).await;
        if receive(&mut session, 5).await[4] == 0xff {
            break;
        }
        sessions.push(session);
    }
    assert_eq!(site.check("type = 'mysql', user = 'flotilla'").await, Ok(()), "a full server works");
}

/// Returns the first line of the reply.
async fn redis(session: &mut tokio::net::TcpStream, command: &str) -> String {
    send(session, format!("{command}\r\n")).await;
    let mut reply = Vec::new();
    while !reply.ends_with(b"\r\n") {
        reply.extend(receive(session, 1).await);
    }
    String::from_utf8(reply).unwrap().trim_end().to_owned()
}

#[tokio::test]
async fn a_redis_primary_keeps_its_clients_although_it_is_full_or_has_a_rival() {
    let Some(_) = peers::program("redis-server") else { return };
    let (former, current, proxy, listen) = (Site::new(), Site::new(), proxy(), free_addr());
    let start = async |site: &Site| {
        site.start("exec redis-server --bind HOST --port PORT --save ''", "Ready to").await
    };
    let _current = start(&current).await;
    let settings = "balance = 'failover'
        check = { type = 'redis', role = 'primary', interval = '50ms', timeout = '8s', fall = 1, close_sessions = true }";
    let spec = tcp_spec(listen, &[former.address, current.address], settings);
    serve_resolved(&proxy, &spec, 1, &NodeSettings::default()).await;
    let has_health = |expected: [bool; 2]| {
        let targets = proxy.status().remove(0).targets;
        targets.iter().map(|target| target.endpoints.first()?.available).eq(expected.map(Some))
    };
    eventually("the second is the primary", || has_health([false, true])).await;
    let mut session = connect(listen).await;
    assert_eq!(redis(&mut session, "INCR a").await, ":1");

    let _former = start(&former).await;
    eventually("both claim the role", || has_health([true, true])).await;
    assert_eq!(redis(&mut connect(listen).await, "INCR a").await, ":2");

    assert_eq!(redis(&mut session, "CONFIG SET maxclients 1").await, "+OK");
    assert_eq!(current.check("type = 'redis'").await, Ok(()));
    assert_fails(current.check("type = 'redis', role = 'primary'").await, "no connection left");
    assert_fails(
        proxy.check_targets("web", &[current.address.to_string()].into()).await,
        "no connection left",
    );
    assert_eq!(redis(&mut session, "INCR a").await, ":3");
}

#[tokio::test]
async fn redis_traffic_follows_a_promotion_and_never_a_restart() {
    let Some(_) = peers::program("redis-server") else { return };
    let (sites, listen) = ([Site::new(), Site::new()], free_addr());
    let start = async |site: &Site| {
        fs::write(site.expand("DIR/log"), "").unwrap();
        let options = "--save '' --repl-diskless-sync-delay 0 --replica-serve-stale-data no";
        site.start(&format!("exec redis-server --bind HOST --port PORT {options}"), "Ready to").await
    };
    let order = async |index: usize, command: &str| {
        assert_eq!(redis(&mut connect(sites[index].address).await, command).await, "+OK");
    };
    let follow = async |index: usize| {
        order(index, &sites[1 - index].expand("REPLICAOF HOST PORT")).await;
        sites[index]
            .run("until redis-cli -h HOST -p PORT INFO | grep -q link_status:up; do sleep 0.02; done")
            .await;
    };
    // After the first checks, only the requested ones run, so a restart is never seen as an outage.
    let settings = "balance = 'failover'
        check = { type = 'redis', role = 'primary', interval = '1h', timeout = '8s', rise = 1 }";
    let serve = async |proxy: &Proxy, listen| {
        let spec = tcp_spec(listen, &[sites[0].address, sites[1].address], settings);
        serve_resolved(proxy, &spec, 1, &NodeSettings::default()).await;
    };
    let expect = async |proxy: &Proxy, listen, index: usize| {
        // The second round begins after the results of the first are published.
        for site in sites.iter().chain(&sites) {
            let _result = proxy.check_targets("web", &[site.address.to_string()].into()).await;
        }
        let mut session = connect(listen).await;
        assert_eq!(redis(&mut session, "CLIENT SETNAME proxied").await, "+OK");
        sites[index].run("redis-cli -h HOST -p PORT CLIENT LIST | grep -q name=proxied").await;
        assert_eq!(redis(&mut session, "CLIENT SETNAME done").await, "+OK");
    };
    let (mut first, _second, node) = (start(&sites[0]).await, start(&sites[1]).await, proxy());
    follow(1).await;
    serve(&node, listen).await;
    expect(&node, listen, 0).await;

    // The replica has lost its primary, and responds to PING with MASTERDOWN.
    order(1, &Site::new().expand("REPLICAOF HOST PORT")).await;
    expect(&node, listen, 0).await;
    order(1, "REPLICAOF NO ONE").await;
    // The former primary still passes, but must not get the clients of a paused app.
    let since = tokio::time::Instant::now();
    eventually("a pause could end", || node.recheck_pools("web", 1, since).is_empty()).await;
    assert_eq!(redis(&mut connect(listen).await, "SET held 1").await, "+OK");
    sites[1].run("redis-cli -h HOST -p PORT GET held | grep -q 1").await;
    expect(&node, listen, 1).await;

    for has_file in [false, true] {
        follow(0).await;
        if has_file {
            order(0, "SAVE").await;
        } else {
            sites[0].run("rm -f dump.rdb").await;
        }
        let (other, other_listen) = (proxy(), free_addr());
        serve(&other, other_listen).await;
        expect(&other, other_listen, 1).await;
        first.kill().await.unwrap();
        first = start(&sites[0]).await;
        expect(&other, other_listen, 1).await;

        let (new, new_listen) = (proxy(), free_addr());
        serve(&new, new_listen).await;
        expect(&new, new_listen, 1).await;
    }
}

#[tokio::test]
async fn redis_passes_only_the_check_of_its_role() {
    let Some(_) = peers::program("redis-server") else { return };
    let (primary, replica) = (Site::new(), Site::new());
    let command = "exec redis-server --bind HOST --port PORT --save '' --requirepass MARK --masterauth MARK --repl-diskless-sync-delay 0";
    let mut server = primary.start(command, "Ready to accept").await;
    let follows = primary.expand("--replicaof HOST PORT");
    let _replica = replica.start(&format!("{command} {follows}"), "sync: Finished with success").await;
    let secrets = MemoryDirectory::create("secret:redis").unwrap();
    let node = NodeSettings::with_secrets(secrets.write("redis", b"MARK\n".into()).parent().unwrap());
    let check = async |site: &Site, fields: &str| {
        site.check_with(&format!("type = 'redis', password = 'secret:redis'{fields}"), &node).await
    };
    assert_eq!(check(&primary, ", role = 'primary', user = 'default'").await, Ok(()));
    assert_eq!(check(&replica, ", role = 'replica'").await, Ok(()));
    assert_eq!(check(&replica, "").await, Ok(()));
    assert_fails(check(&primary, ", role = 'replica'").await, "it is a primary");
    assert_fails(check(&replica, ", role = 'primary'").await, "it is a replica");
    assert_fails(primary.check("type = 'redis'").await, "NOAUTH");
    assert_eq!(
        primary.check("type = 'redis', password = 'b'").await,
        Err("AUTH failed: WRONGPASS".to_owned())
    );

    let steps = r#"steps = [{ send = "AUTH " }, { send = "secret:redis" }, { send_hex = "0d 0A", expect = "+OK" },
        { send = "INFO replication\r\n", expect_regex = 'role:ma\w+' }, { send = "QUIT\r\n", expect_hex = "2b4f4b" }]"#;
    assert_eq!(primary.check_with(steps, &node).await, Ok(()));
    assert_fails(replica.check_with(&format!("{steps}, timeout = '2s'"), &node).await, "timed out after 2s");

    server.kill().await.unwrap();
    replica.wait_until(|| replica.log().contains("Connection with master lost")).await;
    assert_fails(check(&replica, ", role = 'replica'").await, "not connected to its primary");
}

#[tokio::test]
async fn postfix_sees_an_orderly_session() {
    let Some(postfix) = peers::program("postfix").filter(|_| peers::is_root()) else { return };
    let site = Site::new();
    let main = "compatibility_level = 3.6\nqueue_directory = DIR/queue\ndata_directory = DIR/data\nmyhostname = mail.test
maillog_file = /dev/stdout\ninet_protocols = ipv4\nalias_maps =\nlocal_recipient_maps =\nsmtpd_peername_lookup = no
smtpd_upstream_proxy_protocol = haproxy\nsmtpd_client_connection_count_limit = 0\n";
    let master = "HOST:PORT inet n - n - - smtpd\npostlog unix-dgram n - n - 1 postlogd\nproxymap unix - - n - - proxymap\n";
    site.run("chmod 755 . && mkdir etc queue").await;
    fs::write(site.expand("DIR/etc/main.cf"), site.expand(main)).unwrap();
    fs::write(site.expand("DIR/etc/master.cf"), site.expand(master)).unwrap();
    // Postfix waits while its configuration is new.
    site.run(&format!(
        "touch -d '1 minute ago' etc/*; {} -c DIR/etc check; chmod 666 log",
        postfix.display()
    ))
    .await;
    let tools = postfix.parent().map(Path::display).unwrap();
    let _server = site
        .start(
            &format!("exec $({tools}/postconf -h daemon_directory)/master -c DIR/etc -d -s"),
            "daemon started",
        )
        .await;
    let before = site.log().len();
    for version in ["v1", "v2"] {
        assert_eq!(site.check(&format!("type = 'smtp', send_proxy = '{version}'")).await, Ok(()));
    }
    site.wait_until(|| site.log().matches("quit=1 commands=1").count() >= 4).await;
    let log = site.log();
    assert!(log[before..].lines().all(|line| line.contains("connect from")), "{log}");
}

#[tokio::test]
async fn a_failed_step_is_named_and_a_match_is_used_only_once() {
    let origin = Origin::greeter("one two").await;
    let site = Site { address: origin.address, ..Site::new() };
    assert_eq!(site.check("steps = [{ expect = 'one' }, { expect = 'two' }]").await, Ok(()));
    let closed = "step 2: connection closed without the expected response";
    assert_eq!(site.check("steps = [{ expect = 'two' }, { expect = 'one' }]").await, Err(closed.to_owned()));

    let endless = Origin::new(|mut stream| {
        Box::pin(async move {
            loop {
                send(&mut stream, [0; 4096]).await
            }
        })
    })
    .await;
    let site = Site { address: endless.address, ..site };
    assert_fails(site.check("steps = [{ expect = 'a' }]").await, "not in the first 64 KiB");
}

/// Returns the first bytes of the check of an app with these settings.
async fn first_bytes(settings: &str, count: usize) -> Vec<u8> {
    let (listener, proxy) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), proxy());
    let spec = tcp_spec(free_addr(), &[listener.local_addr().unwrap()], settings);
    let node = NodeSettings::default();
    let (sent, ()) = tokio::join!(
        async {
            let (mut stream, _): (TcpStream, _) = listener.accept().await.unwrap();
            receive(&mut stream, count).await
        },
        serve_resolved(&proxy, &spec, 1, &node)
    );
    sent
}

#[tokio::test]
async fn a_check_has_its_own_method_tls_and_proxy_header() {
    const CLIENT_HELLO: &[u8] = b"\x16\x03";
    let any = "{ insecure_accept_any_certificate = true }";
    for (settings, expected) in [
        ("check.method = 'options'", &b"OPTIONS /up HTTP/1.1"[..]),
        ("upstream.send_proxy = 'v1'", b"PROXY TCP4"),
        ("upstream.send_proxy = 'v1'\ncheck.send_proxy = 'off'", b"GET /up"),
        ("check.send_proxy = 'v2'", b"\r\n\r\n\0\r\nQUIT\n"),
        (&format!("upstream.tls = {any}"), CLIENT_HELLO),
        (&format!("upstream.tls = {any}\ncheck.tls = false"), b"GET /up"),
        (&format!("check.tls = {any}"), CLIENT_HELLO),
    ] {
        let sent = first_bytes(&format!("check.path = '/up'\n{settings}"), expected.len()).await;
        assert_eq!(sent, expected, "{settings}");
    }
}

#[tokio::test]
async fn a_check_with_an_invalid_ca_is_rejected_rather_than_sent_in_plaintext() {
    let site = Site::new();
    let text = site.expand(&tcp_spec(free_addr(), &[site.address], "check.tls.ca = 'DIR/db.key'"));
    let spec = flotilla_spec::parse(&text, flotilla_spec::Format::Toml).unwrap().remove(0);
    let proxy = proxy();
    let prepared = match proxy.compile_app(flotilla_proxy::App::from_spec(&spec, 1, &NodeSettings::default()))
    {
        Ok(compiled) => proxy.prepare_compiled(compiled).await.map(drop).map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    assert_fails(prepared, "the health check of pool `default`");
}
