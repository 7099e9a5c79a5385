//! Tests the policies on routes and pools, with curl as the client and nginx as the upstream target.

use std::{net::SocketAddr, path::PathBuf, process::Command};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_chaos_tests::{
    origin::Http,
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{PROGRAM, balancers::support::Process};

const JWT_SECRET: &[u8] = b"a key that tokens are signed with";

/// A test fixture with one Flotilla node, and an nginx backend whose responses show the requests that it received.
struct Site {
    fleet: TestFleet,
    curl: PathBuf,
    /// The address of the test's nginx backend, which also serves HTTP/2 on the next higher port.
    target: SocketAddr,
    _nginx: Process,
}

impl Site {
    async fn start() -> Option<Site> {
        Site::with_nodes(1).await
    }

    async fn with_nodes(nodes: usize) -> Option<Site> {
        let (nginx, curl) = (peers::program("nginx")?, peers::program("curl")?);
        let fleet = TestFleet::start(PROGRAM, nodes).await;
        let target = SocketAddr::from((fleet.spare_address(1), 3000));
        let (ip, directory) = (target.ip(), fleet.directory().display());
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {directory};"))
            .concat();
        let config = format!(
            r#"daemon off; master_process off; pid nginx.pid; events {{}}
            http {{ access_log off; {temporary} server {{
                listen {target}; listen {ip}:3001 http2; listen {ip}:3003; listen {ip}:3004;
                default_type text/plain;
                location / {{
                    add_header Access-Control-Allow-Origin *;
                    return 200 "host=$http_host uri=$request_uri user=$http_x_user, ip=$http_x_real_ip,";
                }}
                location /login-page {{ add_header Set-Cookie "s=1; Path=/"; return 302 http://$http_host/form; }}
                location /ready {{ return 200 "role=$http_x_role"; }}
                location /port {{ return 200 "port=$server_port"; }}
                location /length {{ return 200 "length=$http_content_length, encoding=$http_transfer_encoding,"; }}
                location /slow {{ proxy_pass http://{ip}:3002; }}
            }} }}"#
        );
        let config = fleet.file("nginx.conf", &config);
        let mut command = Command::new(nginx);
        let nginx = Process::start(
            command.args(["-e", "stderr", "-c", &config, "-p"]).arg(fleet.directory()),
            fleet.directory(),
        );
        eventually("nginx listens", SOON, async || TcpStream::connect(target).await).await;
        Some(Site { fleet, curl, target, _nginx: nginx })
    }

    fn spec(&self, settings: &str) -> String {
        let settings = settings.replace("TARGET", &self.target.ip().to_string());
        format!(
            "[[app]]\nname = 'web'\nlisten = ['http:8080']\ntargets = ['{}']\nrollout.min_healthy = '0s'\n{settings}",
            self.target
        )
    }

    /// Runs `flotilla app apply` for the test app with the given settings, and returns the warnings that it prints.
    async fn apply(&self, settings: &str) -> String {
        self.fleet.apply(&self.spec(settings)).await.assert_exit(0).stderr
    }

    /// Sends a request for `shop.test` to a node, and returns the response in lower case.
    async fn send(&self, address: SocketAddr, path: &str, options: &[&str]) -> String {
        let mut curl = tokio::process::Command::new(&self.curl);
        curl.args([
            "-si",
            "--noproxy",
            "*",
            "--path-as-is",
            "-H",
            "Host: shop.test",
            &format!("http://{address}{path}"),
        ]);
        String::from_utf8_lossy(&curl.args(options).output().await.unwrap().stdout).to_lowercase()
    }

    /// Sends a request, and checks that the lower-cased response contains each string in `expected`. A string with a
    /// leading `!` must not occur in it.
    async fn check(&self, path: &str, options: &[&str], status: u16, expected: &[&str]) {
        let response = self.send(self.fleet.node(0).port(8080), path, options).await;
        assert_eq!(response.split(' ').nth(1), Some(&*status.to_string()), "{path} {options:?}: {response}");
        for text in expected {
            let is_met =
                text.strip_prefix('!').map_or(response.contains(text), |text| !response.contains(text));
            assert!(is_met, "{path} {options:?}: expected `{text}` in {response}");
        }
    }

    /// Writes a JWKS file, and returns the TOML of an app's `access.jwt` setting that refers to the file and has the
    /// extra fields in `more`.
    fn jwt(&self, more: &str) -> String {
        let keys = json!({ "keys": [{ "kty": "oct", "k": URL_SAFE_NO_PAD.encode(JWT_SECRET) }] });
        format!(
            "{{ jwks = '{}', any_audience = true, algorithms = ['hs256'], {more} }}",
            self.fleet.file("keys.json", &keys.to_string())
        )
    }
}

fn token(group: &str) -> String {
    let claims = json!({ "sub": "ann", "realm": { "groups": [group] }, "exp": u32::MAX });
    encode(&Header::default(), &claims, &EncodingKey::from_secret(JWT_SECRET).unwrap()).unwrap()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn access_on_a_route_adds_to_that_of_the_app_unless_it_opts_out() {
    let Some(site) = Site::start().await else { return };
    site.fleet
        .cli(["secret", "put", "keys", "-f", &site.fleet.file("keys", "one\ntwo\n")])
        .await
        .assert_exit(0);
    site.apply(&format!(
        "request_headers.set.x-user = '{{claim.sub}}'
            access = {{ api_key.keys = 'secret:keys', deny = ['127.0.0.66'] }}
            route = [
                {{ match.path_prefix = ['/admin', '/metrics'], access.allow = ['127.0.0.77'] }},
                {{ match.path = '/staff', access.jwt = {} }},
                {{ match.path_prefix = '/public', access.inherit = false }},
            ]",
        site.jwt("cookie = 't', require = { 'realm.groups' = ['staff'] }")
    ))
    .await;
    let key = "-Hx-api-key: two";
    site.check("/", &[], 401, &[]).await;
    site.check("/", &["-Hx-api-key: three"], 401, &[]).await;
    site.check("/", &[key, "-Hx-user: root"], 200, &["user=,"]).await;
    site.check("/", &[key, "--interface", "127.0.0.66"], 403, &[]).await;
    site.check("/public", &["--interface", "127.0.0.66"], 200, &[]).await;
    site.check("/metrics", &[key, "--interface", "127.0.0.77"], 200, &[]).await;
    site.check("/metrics", &["--interface", "127.0.0.77"], 401, &[]).await;
    for path in ["/admin", "//admin", "/public/../admin", "/%61dmin/x"] {
        site.check(path, &[key], 403, &[]).await;
    }
    // Some targets would serve `/admin` for these.
    for path in ["/admin;x", "/admin%2fx", "/public/..%2fadmin", "/public/..;/admin"] {
        site.check(path, &[key], 400, &[]).await;
    }
    let (staff, guest) =
        (format!("-Hcookie: t={}", token("staff")), format!("-Hauthorization: Bearer {}", token("guest")));
    site.check("/staff", &[key], 401, &["bearer"]).await;
    site.check("/staff", &[key, &staff], 200, &["user=ann,"]).await;
    site.check("/staff", &[key, &guest], 403, &["insufficient_scope"]).await;
    site.check("/staff", &[key, &staff, "-Hcookie: t=forged"], 400, &[]).await;

    site.fleet
        .cli(["secret", "put", "keys", "-f", &site.fleet.file("keys", "a b")])
        .await
        .assert_contains("API key");
    site.check("/", &[key], 200, &[]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn each_target_gets_its_own_host_also_in_a_retry_and_all_rate_limits_of_the_app_apply() {
    let Some(site) = Site::start().await else { return };
    site.apply(
        "limits.rate = [{ per_second = 100 }, { per_second = 8, per = '1h' }]
        upstream.host = 'target'
        balance = 'round_robin'
        check = 'none'
        pool.h1.targets = ['TARGET:3009', 'TARGET:3003']
        pool.h2 = { targets = ['TARGET:3009', 'TARGET:3001'], upstream.protocol = 'http2' }
        route = [{ match.path = '/h2', pool = 'h2' }, { pool = 'h1' }]",
    )
    .await;
    // Nothing listens on port 3009.
    for (path, port) in [("/", 3003), ("/h2", 3001)] {
        for options in [&[][..], &[], &["-d1"], &["-d1"]] {
            site.check(path, options, 200, &[&format!("host={}:{port} ", site.target.ip())]).await;
        }
    }
    site.check("/", &[], 429, &[]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn limits_and_timeouts_apply_to_their_route_and_rate_limits_survive_a_rollout() {
    let Some(site) = Site::start().await else { return };
    // The target behind `/slow` accepts connections, and never responds.
    let _silent = std::net::TcpListener::bind((site.target.ip(), 3002)).unwrap();
    let settings = "limits.max_body_size = '4B'
        compression.min_size = '1B'
        route = [
            { name = 'login', match.path = '/login', limits.rate = [{ per_second = 3, per = '1h' }, { key = 'header:x-user', per_second = 1, per = '1h' }] },
            { match.path = '/upload', limits.max_body_size = '8B', compression = false },
            { match.path = '/slow', timeouts.response_header = '100ms' },
        ]";
    site.apply(settings).await;
    site.check("/", &["-d12345"], 413, &[]).await;
    site.check("/upload", &["-d12345", "-Haccept-encoding: gzip"], 200, &["!gzip"]).await;
    site.check("/upload", &["-d123456789"], 413, &[]).await;
    site.check("/", &["-Haccept-encoding: gzip"], 200, &["content-encoding: gzip"]).await;
    site.check("/slow", &[], 504, &[]).await;
    site.check("/login", &["-Hx-user: ann"], 200, &[]).await;
    site.check("/login", &["-Hx-user: ann"], 429, &["retry-after"]).await;
    site.check("/login", &["-Hx-user: bob"], 200, &[]).await;
    site.apply(&format!("timeouts.idle = '9s'\n{settings}")).await;
    site.check("/login", &["-Hx-user: eve"], 429, &[]).await;
    site.check("/", &[], 200, &[]).await;
}

#[tokio::test]
async fn preflights_need_no_credentials_and_errors_have_cors_headers() {
    let Some(site) = Site::start().await else { return };
    site.apply(&format!(
        "access.jwt = {}
        cors = {{ origins = ['https://*.shop.test'], credentials = true, expose = ['etag'] }}
        route = [
            {{ match = {{ path = '/open', methods = ['PUT'] }}, cors = {{ origins = ['*'], headers = ['x-a'] }} }},
            {{ match.path = '/own', cors = false }},
        ]",
        site.jwt("leeway = '1s'")
    ))
    .await;
    let (good, evil) = ("-Horigin: https://a.shop.test", "-Horigin: https://evilshop.test");
    let (allowed, bearer) =
        ("allow-origin: https://a.shop.test", format!("-Hauthorization: Bearer {}", token("staff")));
    let preflight = |origin| {
        ["-XOPTIONS", origin, "-Haccess-control-request-method: PUT", "-Haccess-control-request-headers: x-b"]
    };
    site.check(
        "/",
        &preflight(good),
        204,
        &[allowed, "allow-headers: x-b", "credentials: true", "vary: origin"],
    )
    .await;
    site.check("/", &preflight(evil), 403, &["origin not allowed", "!allow-origin"]).await;
    site.check("/open", &preflight(evil), 403, &["header not allowed"]).await;
    site.check("/open", &preflight(evil)[..3], 204, &["allow-origin: *", "!credentials"]).await;
    site.check("/own", &preflight(good), 401, &["!allow-origin"]).await;
    site.check("/", &[good], 401, &[allowed, "www-authenticate", "vary: origin"]).await;
    site.check("/", &[good, "--http2-prior-knowledge"], 401, &[allowed]).await;
    site.check("/", &[good, &bearer], 200, &[allowed, "expose-headers: etag", "!allow-origin: *"]).await;
    site.check("/", &[evil, &bearer], 200, &["!allow-origin", "vary: origin"]).await;
    site.check("/own", &[evil, &bearer], 200, &["allow-origin: *", "!vary"]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_pool_has_its_own_host_protocol_and_check_and_responses_are_mapped_back() {
    let Some(site) = Site::start().await else { return };
    site.apply(
        "request_headers.set.x-real-ip = '{client_ip}'
        upstream.host = 'web.internal'
        pool.assets = { targets = ['TARGET:3001'], upstream = { host = 'target', protocol = 'http2' } }
        pool.primary = { targets = ['TARGET:3000'], check = { path = '/ready', headers.x-role = 'primary', body = 'role=primary' } }
        pool.replica = { targets = ['TARGET:3000'], check = { path = '/ready', body = 'role=replica' } }
        route = [
            { match.path = '/a.css', pool = 'assets', request_headers.remove = ['x-real-ip'] },
            { match.path = '/primary', pool = 'primary' },
            { match.path = '/replica', pool = 'replica' },
            { match.path_regex = '^/old/(.*)', redirect = { path = '/new/$1', status = 301 } },
            { match.path_regex = '^/u/(?<name>[a-z]+)', request_headers.set.x-user = '${name}' },
            { match.path_prefix = '/wiki', rewrite = { strip_prefix = '/wiki', reverse = true } },
        ]",
    )
    .await;
    site.check("/", &[], 200, &["host=web.internal ", "ip=127."]).await;
    site.check("/a.css", &[], 200, &[&format!("host={}:3001 ", site.target.ip()), "ip=,"]).await;
    site.check("/primary", &[], 200, &[]).await;
    site.check("/replica", &[], 503, &[]).await;
    site.check("/old/a%20b?x=1", &[], 301, &["location: http://shop.test/new/a%20b?x=1"]).await;
    site.check("/u/ann/1", &[], 200, &["user=ann,"]).await;
    site.check("/wiki/login-page", &[], 302, &["location: http://shop.test/wiki/form", "s=1; path=/wiki\r"])
        .await;
}

/// Extracts a value from an HTTP response: the text after the marker `start`, up to the first character that is in
/// `end`.
fn field<'a>(response: &'a str, start: &str, end: &[char]) -> Option<&'a str> {
    response.split_once(start)?.1.split(end).next()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_sticky_cookie_works_on_every_node_through_a_rollout_and_a_restart_until_a_drain() {
    let Some(mut site) = Site::with_nodes(2).await else { return };
    let settings = |ports: &[u16]| {
        let targets: Vec<_> = ports.iter().map(|port| format!("TARGET:{port}")).collect();
        format!(
            "route = [{{ pool = 'all' }}]\npool.all = {{ targets = {targets:?}, balance = {{ policy = 'round_robin', sticky_cookie = 'srv' }} }}"
        )
    };
    // Returns the port of the target that responds, and the cookie that the node issues.
    let visit = async |site: &Site, node: usize, cookie: &str| {
        let response = site
            .send(site.fleet.node(node).port(8080), "/port", &[&format!("-Hcookie: a=b; srv={cookie}")])
            .await;
        let port: Option<u16> = field(&response, "port=", &[]).map(|port| port.parse().unwrap());
        (port, field(&response, "set-cookie: srv=", &[';']).map(str::to_owned))
    };
    site.apply(&settings(&[3000, 3003])).await;
    let (Some(port), Some(cookie)) = visit(&site, 0, "").await else { panic!("no cookie was issued") };
    let expect_session = async |site: &Site| {
        for node in [0, 1, 1, 1, 0, 0] {
            assert_eq!(visit(site, node, &cookie).await, (Some(port), None));
        }
    };
    expect_session(&site).await;
    let forged = format!("{}{}", &cookie[..31], if cookie.ends_with('0') { '1' } else { '0' });
    assert!(visit(&site, 1, &forged).await.1.is_some(), "a forged cookie is replaced");

    // A path prefix renames the cookie.
    site.apply(&format!("hosts = ['shop.test', 'other.test/shop']\n{}", settings(&[3000, 3003]))).await;
    expect_session(&site).await;
    site.apply(&settings(&[3004, 3003, 3000])).await;
    expect_session(&site).await;
    let target = format!("{}:{port}", site.target.ip());
    site.fleet.cli(["target", "weight", "web", &target, "0", "--yes"]).await.assert_exit(0);
    eventually("the target gets no new sessions", SOON, async || {
        for node in [0, 0, 0, 0, 1, 1, 1, 1] {
            anyhow::ensure!(visit(&site, node, "").await.0 != Some(port));
        }
        Ok(())
    })
    .await;
    expect_session(&site).await;

    // The restarted node has no quorum.
    site.fleet.node_mut(0).kill();
    site.fleet.node_mut(1).kill();
    site.fleet.node_mut(1).start().await;
    let first = eventually("the node serves", SOON, async || {
        let (port, cookie) = visit(&site, 1, &cookie).await;
        port.map(|port| (port, cookie)).ok_or("no response")
    });
    assert_eq!(first.await, (port, None));
    site.fleet.node_mut(0).start().await;
    site.fleet.wait_until_settled().await;

    site.fleet.cli(["target", "drain", "web", &target, "--yes", "--wait"]).await.assert_exit(0);
    for node in [0, 1] {
        let (other, replacement) = visit(&site, node, &cookie).await;
        assert!(other.is_some_and(|other| other != port) && replacement.is_some_and(|new| new != cookie));
    }

    site.apply(&settings(&[3004])).await;
    let (port, replacement) = visit(&site, 0, &cookie).await;
    assert!(port == Some(3004) && replacement.is_some_and(|new| new != cookie));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_sticky_session_stays_in_its_pool_of_a_split_whatever_other_sessions_the_client_has() {
    let Some(site) = Site::start().await else { return };
    let settings = |default: u32, next: u32| {
        format!(
            "balance.sticky_cookie = 'srv'
            pool.next.targets = ['TARGET:3003']
            route = [
                {{ match.path = '/port/default', pool = 'default' }},
                {{ split = {{ default = {default}, next = {next} }} }},
            ]"
        )
    };
    let [first, second] = ["first", "second"].map(|jar| site.fleet.file(jar, ""));
    let visit = async |jar: &str, path: &str, expected: &[&str]| {
        site.check(path, &["-b", jar, "-c", jar], 200, expected).await;
    };
    site.apply(&settings(0, 1)).await;
    visit(&first, "/port", &["port=3003", "set-cookie: srv-next=", "set-cookie: srv-split-"]).await;
    for jar in [&first, &second] {
        visit(jar, "/port/default", &["port=3000", "set-cookie: srv=", "!srv-split-"]).await;
    }
    let warnings = site.apply(&settings(1, 1)).await;
    assert!(warnings.contains("the split of route `route-2` skips clients"), "{warnings}");
    // A session that began outside of the split stays where it is, too.
    visit(&second, "/port", &["port=3000", "set-cookie: srv-split-"]).await;
    for _ in 0..12 {
        visit(&first, "/port", &["port=3003", "!set-cookie"]).await;
        visit(&second, "/port", &["port=3000", "!set-cookie"]).await;
    }
    // A new pool renames the split's cookie.
    let third =
        settings(1, 1).replace("next = 1", "next = 1, blue = 0") + "\npool.blue.targets = ['TARGET:3004']";
    site.apply(&third).await;
    visit(&first, "/port", &["port=3003", "set-cookie: srv-blue-split-"]).await;
    visit(&second, "/port", &["port=3000"]).await;
    site.apply(&settings(1, 0)).await;
    visit(&first, "/port", &["port=3000", "set-cookie: srv-split-"]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_paths_of_an_app_that_is_missing_on_a_node_do_not_go_to_the_app_with_the_whole_host() {
    let Some(mut site) = Site::with_nodes(2).await else { return };
    let base =
        site.spec("hosts = ['shop.test/staff']\naccess.allow = ['10.0.0.0/8']").replace("'web'", "'staff'");
    let staff = |settings: &str| format!("{base}\nplacement.require.staff = 'yes'\n{settings}");
    site.fleet.node_mut(0).stop().await;
    site.fleet.node_mut(0).settings_mut().extra_config = "[labels]\nstaff = 'yes'".to_owned();
    site.fleet.node_mut(0).start().await;
    eventually("the fleet knows the label", SOON, async || {
        let nodes = site.fleet.cli(["node", "list", "-o", "wide"]).await;
        if nodes.stdout.contains("staff=yes") { Ok(()) } else { Err(nodes) }
    })
    .await;
    // Without `hosts`, this app takes every request on a node where it is alone.
    site.apply("").await;
    site.fleet.apply(&staff("placement.replicas = 1")).await.assert_exit(2).assert_contains("every node");
    site.fleet.apply(&staff("")).await.assert_exit(0);
    site.fleet.cli(["app", "scale", "staff", "1"]).await.assert_exit(2).assert_contains("every node");
    site.check("/staff", &[], 403, &[]).await;
    let on_n2 = async |site: &Site, path: &str| {
        let response = site.send(site.fleet.node(1).port(8080), path, &[]).await;
        field(&response, " ", &[' ']).map(str::to_owned)
    };
    let wait_for = async |site: &Site, path: &str, status: &str| {
        eventually(status, SOON, async || match on_n2(site, path).await {
            Some(found) if found == status => Ok(()),
            found => Err(format!("{path}: {found:?}")),
        })
        .await;
    };
    wait_for(&site, "/staff/a", "503").await;
    // A rollout that removes the prefix, but fails, does not release it.
    let failing = "rollout.healthy_deadline = '2s'\nrollout.auto_rollback = false";
    let moved = staff(failing).replace("shop.test/staff", "staff.test").replace(":3000", ":3997");
    site.fleet.apply(&moved).await.assert_contains("fails its check");
    site.check("/staff", &[], 403, &[]).await;
    assert_eq!(on_n2(&site, "/staff").await.as_deref(), Some("503"));
    let explained =
        site.fleet.cli(["app", "explain", "staff", "http://shop.test/staff", "--client", "127.0.0.1"]).await;
    explained.assert_exit(0).assert_contains("403 from the proxy").assert_contains("this explains version 1");
    // The restarted node has only its last known good state.
    assert!(site.fleet.node_mut(1).stop().await.success());
    site.fleet.node_mut(0).kill();
    site.fleet.node_mut(1).start().await;
    wait_for(&site, "/", "200").await;
    for (path, status) in [("/staff", "503"), ("//staff", "503"), ("/staff%2fa", "400"), ("/staffed", "200")]
    {
        assert_eq!(on_n2(&site, path).await.as_deref(), Some(status), "{path}");
    }
    site.fleet.node_mut(0).start().await;
    site.fleet.wait_until_settled().await;

    // The prefix moves to an app whose rollout takes longer.
    site.fleet.apply(&staff("")).await.assert_exit(0);
    let successor =
        staff("limits.max_header_size = '8KiB'").replace("'staff'", "'crew'").replace("'0s'", "'2s'");
    let both = format!("{}\n{successor}", staff("").replace("shop.test/staff", "staff.test"));
    let stays_reserved = async { while on_n2(&site, "/staff").await.as_deref() == Some("503") {} };
    tokio::select! {
        output = site.fleet.apply(&both) => {
            output.assert_exit(0).assert_contains("can also reject the clients of its other path prefixes");
        }
        () = stays_reserved => panic!("the prefix was released during the move"),
    }
    site.fleet.cli(["app", "delete", "crew", "--yes"]).await.assert_exit(0);
    wait_for(&site, "/staff", "200").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_timeout_of_a_route_gives_408_only_while_the_proxy_waits_for_the_client() {
    let Some(site) = Site::start().await else { return };
    let _silent = std::net::TcpListener::bind((site.target.ip(), 3002)).unwrap();
    site.apply("pool.silent.targets = ['TARGET:3002']\nroute = [{ pool = 'silent', timeout = '200ms' }]")
        .await;
    for (rest, status) in [("\r\nab", 504), ("\r\na", 408), ("Expect: 100-continue\r\n\r\n", 504)] {
        let mut client = TcpStream::connect(site.fleet.node(0).port(8080)).await.unwrap();
        let request =
            format!("POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: 2\r\n{rest}");
        client.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{rest:?}: {response}");
    }
}

#[tokio::test]
async fn apps_share_a_host_by_path_prefix_and_change_independently() {
    let Some(site) = Site::start().await else { return };
    let api = |name: &str, settings: &str| site.spec(settings).replace("'web'", &format!("'{name}'"));
    site.fleet.apply(&api("api", "hosts = ['shop.test/api/']\nupstream.host = 'api'")).await.assert_exit(0);
    site.check("/", &[], 404, &[]).await;
    site.fleet
        .apply(&api("staff", "hosts = ['shop.test/a']\naccess.allow = ['10.0.0.0/8']"))
        .await
        .assert_exit(0);
    site.check("/a", &[], 403, &[]).await;
    site.apply("hosts = ['shop.test/']").await;
    site.check("/api", &[], 200, &["host=api uri=/api "]).await;
    site.check("/%61pi/a", &["--http2-prior-knowledge"], 200, &["host=api "]).await;
    site.check("/apix", &[], 200, &["host=shop.test "]).await;
    site.check("/api/../admin", &[], 400, &["ambiguous"]).await;
    site.check("/api%2Fa", &["--http2-prior-knowledge"], 400, &["ambiguous"]).await;
    site.fleet.apply(&api("other", "hosts = ['SHOP.test/api']")).await.assert_contains("shop.test/api");

    site.fleet.apply(&api("api", "hosts = ['shop.test/v2']\nupstream.host = 'api'")).await.assert_exit(0);
    site.check("/v2/a", &[], 200, &["host=api "]).await;
    site.check("/api", &[], 200, &["host=shop.test "]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_buffered_request_occupies_no_target_until_its_body_has_arrived() {
    let Some(site) = Site::start().await else { return };
    site.apply(
        "limits = { buffer_requests = true, max_body_size = '100KiB', pending_timeout = '0s' }
        pool.one = { targets = ['TARGET:3000'], limits.target_hard = 1 }
        pool.h2 = { targets = ['TARGET:3001'], upstream.protocol = 'http2' }
        route = [
            { match.path = '/length/stream', limits.buffer_requests = false },
            { match.path = '/length/h2', pool = 'h2' },
            { match.path = '/length/impatient', timeouts.request_body = '100ms' },
            { pool = 'one' },
        ]",
    )
    .await;
    let start = async |path: &str| {
        let mut client = TcpStream::connect(site.fleet.node(0).port(8080)).await.unwrap();
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n"
        );
        client.write_all(head.as_bytes()).await.unwrap();
        let mut interim = [0; 25];
        client.read_exact(&mut interim).await.unwrap();
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        client.write_all(b"2\r\nab\r\n").await.unwrap();
        client
    };
    let mut slow = start("/length").await;
    site.check("/", &[], 200, &[]).await;
    // The next request is pipelined.
    slow.write_all(b"1\r\nc\r\n0\r\n\r\nGET /port HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut responses = String::new();
    slow.read_to_string(&mut responses).await.unwrap();
    assert!(responses.contains("length=3, encoding=,") && responses.ends_with("port=3000"), "{responses}");
    responses.clear();
    start("/length/impatient").await.read_to_string(&mut responses).await.unwrap();
    assert!(responses.starts_with("HTTP/1.1 408"), "{responses}");

    let body = |kib: usize| format!("-d@{}", site.fleet.file("body", &"x".repeat(kib << 10)));
    let (chunked, h2) = ("-Htransfer-encoding: chunked", "--http2-prior-knowledge");
    site.check("/length", &[&body(100), chunked], 200, &["length=102400,"]).await;
    site.check("/length", &[&body(100), chunked, h2], 200, &["length=102400,"]).await;
    site.check("/length/h2", &[&body(1), chunked], 200, &["length=1024,"]).await;
    site.check("/length/h2", &["-d", "", chunked], 200, &["length=0,"]).await;
    site.check("/length", &[&body(101), chunked], 413, &[]).await;
    site.check("/length/stream", &["-d1", chunked], 200, &["length=, encoding=chunked"]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn same_port_targets_get_the_port_that_the_client_connected_to() {
    let Some(site) = Site::start().await else { return };
    let ip = site.target.ip();
    let spec = format!(
        "[[app]]\nname = 'mail'\ntargets = ['{ip}:*']\nrollout.min_healthy = '0s'
        listen = [3003, 3004, {{ port = 8080, pool = 'other' }}]\npool.other.targets = ['{ip}:3000']"
    );
    site.fleet.apply(&spec).await.assert_exit(0);
    for (port, target) in [(3003, 3003), (3004, 3004), (8080, 3000)] {
        let response = site.send(site.fleet.node(0).port(port), "/port", &[]).await;
        assert!(response.ends_with(&format!("port={target}")), "{port}: {response}");
    }
    site.fleet
        .cli(["app", "list", "-o", "wide"])
        .await
        .assert_contains(&format!("{ip}:3003, {ip}:3004, {ip}:3000"));
    let all_ports = format!("{ip}:*");
    let drained = async || {
        let targets = site.fleet.cli(["target", "list", "mail"]).await.assert_exit(0).stdout;
        [3003, 3004, 3000].map(|port| {
            targets.lines().any(|line| line.contains(&format!(":{port}")) && line.contains("drained"))
        })
    };
    site.fleet
        .cli(["target", "drain", "mail", &all_ports])
        .await
        .assert_contains("pool `port-3003` and pool `port-3004`");
    site.fleet.cli(["target", "drain", "mail", "other:*"]).await.assert_contains("has no target");
    assert_eq!(drained().await, [false; 3]);
    site.fleet.cli(["target", "drain", "mail", &all_ports, "--yes"]).await.assert_exit(0);
    assert_eq!(drained().await, [true, true, false]);
    site.fleet.cli(["target", "drain", "mail", &all_ports, "--yes"]).await.assert_contains("(unchanged)");
    // A port that is added later is drained too.
    let with_port = spec.replace("[3003, ", "[3001, 3003, ");
    let plan =
        site.fleet.cli(["app", "plan", "-f", &site.fleet.file("mail.toml", &with_port)]).await.assert_exit(0);
    assert_eq!(plan.stdout.matches("listen[").count(), 1, "{}", plan.stdout);
    site.fleet.apply(&with_port).await.assert_exit(0);
    let is_new_port_drained = async || {
        let targets = site.fleet.cli(["target", "list", "mail"]).await.assert_exit(0).stdout;
        targets.lines().any(|line| line.contains(":3001") && line.contains("drained"))
    };
    assert!(is_new_port_drained().await);
    site.fleet.cli(["target", "undrain", "mail", &all_ports]).await.assert_exit(0);
    assert!(!is_new_port_drained().await);
    assert_eq!(drained().await, [false; 3]);
    site.fleet
        .apply(&spec.replace("3004", "'http:3004'"))
        .await
        .assert_exit(2)
        .assert_contains("cannot have the port `*`");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_client_cannot_send_the_headers_of_forward_auth_on_a_route_without_it() {
    let Some(site) = Site::start().await else { return };
    site.apply(
        "access.forward = { targets = ['TARGET:3000'], path = '/login-page', copy = ['x-user'] }
        route = [{ match.path = '/public', access.inherit = false, request_headers.set.x-real-ip = '{request_id}' }]",
    )
    .await;
    site.check("/", &[], 302, &[]).await;
    site.check("/public", &["-Hx-user: root", "-Hx-request-id: abc"], 200, &["user=, ip=abc,"]).await;
    site.check("/public", &[], 200, &["!ip=,"]).await;
}

#[tokio::test]
async fn explain_predicts_what_the_proxy_does() {
    let Some(site) = Site::start().await else { return };
    let settings = "limits = { max_body_size = '1KiB', max_header_size = '8KiB' }
        cors.origins = ['https://a.test']
        pool.wiki = { targets = ['TARGET:3003'], upstream.host = 'wiki.internal' }
        route = [
            { match = { path = '/gone', methods = ['PUT'] }, respond.status = 410 },
            { name = 'admin', match.path_prefix = '/admin', access.allow = ['10.0.0.0/8'], limits.max_body_size = '2KiB' },
            { match.path_regex = '^/old/(.*)', redirect.path = '/new/$1' },
            { match.path_prefix = '/wiki', pool = 'wiki', rewrite.strip_prefix = '/wiki', request_headers.set.x-user = '{path}' },
        ]";
    let live = site.spec(&format!("error_page = [{{ status = ['403'], body = 'keep out' }}]\n{settings}"));
    let behind_proxy = "listen = [{ port = 8080, protocol = 'http', trusted_proxies = ['127.0.0.1'] }]";
    site.fleet.apply(&live.replace("listen = ['http:8080']", behind_proxy)).await.assert_exit(0);
    let preflight = ["-Horigin: https://a.test", "-Haccess-control-request-method: PUT"];
    let (large, looped) =
        (format!("-Hx-large: {}", "x".repeat(9000)), format!("-Hcdn-loop: {}", "flotilla,".repeat(10)));
    for (method, path, headers) in [
        ("GET", "/admin", &["-Hx-forwarded-for: 10.0.0.7"][..]),
        ("GET", "/admin", &preflight[..1]),
        ("OPTIONS", "/admin", &preflight),
        ("GET", "/", &[large.as_str()]),
        ("GET", "/", &["-Hx-forwarded-for: 10.0.0.7", &looped]),
        ("TRACE", "/", &["-Hmax-forwards: 0"]),
        ("POST", "/", &["-Hcontent-length: 2000"]),
        ("GET", "/", &["-Hconnection: x-user", "-Hx-user: root"]),
        ("GET", "/a//b?x=1", &[]),
        ("GET", "/gone", &[]),
        ("PUT", "/gone", &preflight[..1]),
        ("OPTIONS", "/", &["-Hmax-forwards: 0"]),
        ("OPTIONS", "/gone", &preflight),
        ("GET", "//admin", &[]),
        ("GET", "/admin%2Fx", &[]),
        ("GET", "/old/a?b", &[]),
        ("GET", "/%77iki/a%2fb?c", &["-Hx-user: root"]),
        ("GET", "/wiki/..%2Fwiki/a", &[]),
    ] {
        let request = format!("{method} http://shop.test{path}");
        let arguments = ["app", "explain", "web", &request, "--client", "127.0.0.1", "-o", "json"];
        let json =
            site.fleet.cli(arguments.into_iter().chain(headers.iter().copied())).await.assert_exit(0).json();
        let lines = |value: &serde_json::Value| -> Vec<String> {
            value.as_array().into_iter().flatten().map(|line| line.as_str().unwrap().to_lowercase()).collect()
        };
        let mut expected = lines(&json["response"]["headers"]);
        // The echo of a TRACE has curl's own headers.
        expected
            .extend(json["response"]["body"].as_str().filter(|_| method != "TRACE").map(str::to_lowercase));
        let head = lines(&json["pools"][0]["request"]).join("\n") + "\n";
        if let Some(target) = field(&head, " ", &[' ']) {
            let header = |name| field(&head, &format!("\n{name}: "), &['\n']).unwrap_or_default().to_owned();
            expected.push(format!("host={} uri={target} user={},", header("host"), header("x-user")));
        }
        let status = json["response"]["status"].as_u64().map_or(200, |status| status.try_into().unwrap());
        let expected: Vec<&str> = expected.iter().map(String::as_str).collect();
        site.check(path, &[&["-X", method], headers].concat(), status, &expected).await;
    }

    let file = site.fleet.file("web.toml", &site.spec(settings));
    let output = site
        .fleet
        .cli(["app", "explain", "-f", &file, "GET http://shop.test/%61dmin?x=1"])
        .await
        .assert_exit(0);
    assert_eq!(
        output.stdout.trim_end(),
        format!(
            r#"App       web, port 8080
Path      /admin
Route     route-1 does not match: methods = ["PUT"], path = "/gone"
          admin matches
Policies  access.allow = ["10.0.0.0/8"]  (route)
          limits.max_body_size = "2KiB"  (route)
          cors.origins = ["https://a.test"]  (app)
Pool      default
          targets = ["{}"]  (app)
Request   GET /%61dmin?x=1 HTTP/1.1
          Host: shop.test
          X-Forwarded-Host: shop.test
          X-Forwarded-For: 192.0.2.1
          X-Forwarded-Proto: http
          X-Forwarded-Port: 8080"#,
            site.target
        )
    );
    site.fleet
        .cli(["app", "explain", "web", "https://shop.test/"])
        .await
        .assert_exit(2)
        .assert_contains("no HTTPS port");
}

#[tokio::test]
async fn explain_shows_the_pool_and_the_check_of_a_session() {
    let fleet = TestFleet::empty(PROGRAM);
    let spec = "[[app]]\nname = 'db'\nlisten = [5432, { port = 5433, pool = 'replicas' }]\ntargets = ['a:1', 'b:1']
        balance = 'failover'\ncheck.type = 'postgres'\naccess.allow = ['10.0.0.0/8']\npool.replicas.targets = ['c:1']";
    let (file, cli) = (fleet.file("db.toml", spec), fleet.cli_with_program(PROGRAM.as_ref(), &[]));
    let explain = async |url, client| cli.run(["app", "explain", "-f", &file, url, "--client", client]).await;
    let output = explain("tcp://db:5432", "10.0.0.1").await.assert_exit(0);
    let output =
        output.assert_contains(r#"["a:1","b:1"]"#).assert_contains("failover").assert_contains("postgres");
    assert!(!output.stdout.contains("Route"), "{output}");
    explain("tcp://db:5433", "10.0.0.1").await.assert_exit(0).assert_contains(r#"["c:1"]"#);
    explain("tcp://db:5432", "192.0.2.1").await.assert_exit(0).assert_contains("address is denied");
    explain("udp://db:5432", "10.0.0.1").await.assert_exit(2).assert_contains("no UDP port 5432");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn explain_lists_client_authentication_and_removes_a_forged_certificate() {
    let fleet = TestFleet::empty(PROGRAM);
    let spec = "[[app]]\nname = 'web'\nlisten = ['https:443']\ntargets = ['a:1']\ntls.client_ca = 'staff'";
    let (file, cli) = (fleet.file("web.toml", spec), fleet.cli_with_program(PROGRAM.as_ref(), &[]));
    let output =
        cli.run(["app", "explain", "-f", &file, "https://shop.test/", "-Hclient-cert: :forged:"]).await;
    let output = output.assert_exit(0).assert_contains("tls.client_ca = \"staff\"");
    assert!(
        output.stdout.contains("GET / HTTP/1.1") && !output.stdout.contains("forged"),
        "{}",
        output.stdout
    );
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_update_fails_if_it_sends_traffic_to_a_pool_that_has_no_healthy_target() {
    let Some(site) = Site::start().await else { return };
    let settings = |api: u16, standby_weight: u32| {
        format!(
            "pool.api.targets = ['TARGET:{api}']
            pool.standby.targets = ['TARGET:3998']
            pool.down.targets = ['TARGET:3999']
            route = [
                {{ match.path = '/port', split = {{ api = 1, standby = {standby_weight} }} }},
                {{ match.path = '/down', pool = 'down' }},
            ]"
        )
    };
    site.apply(&settings(3003, 0)).await;
    // Neither a pool without traffic nor one that was already down blocks an update.
    site.apply(&settings(3004, 0)).await;
    for (settings, pool) in [(settings(3997, 0), "api"), (settings(3004, 1), "standby")] {
        let spec = site.spec(&format!("rollout.healthy_deadline = '2s'\n{settings}"));
        site.fleet.apply(&spec).await.assert_contains(&format!("pool `{pool}`: 0 of 1 targets are healthy"));
        site.check("/port", &[], 200, &["port=3004"]).await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn explain_shows_a_buffered_request_and_the_pool_that_a_sticky_key_selects() {
    let fleet = TestFleet::empty(PROGRAM);
    let spec = "[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:1']
        limits = { buffer_requests = true, max_body_size = '1KiB' }
        pool = { next.targets = ['b:1'], off.targets = ['c:1'] }
        route = [{ split = { default = 1, next = 1, off = 0 }, sticky = 'header:x-user' }]";
    let (file, cli) = (fleet.file("web.toml", spec), fleet.cli_with_program(PROGRAM.as_ref(), &[]));
    for (header, pools) in [("-Hx-other: 1", 2), ("-Hx-user: 1", 1)] {
        let (chunked, expect) = ("-Htransfer-encoding: chunked", "-Hexpect: 100-continue");
        let output =
            cli.run(["app", "explain", "-f", &file, "POST http://a/", header, chunked, expect]).await;
        let text = output.assert_exit(0).stdout;
        assert_eq!(text.matches("Content-Length: {length}").count(), pools, "{text}");
        assert!(!text.contains("chunked") && !text.contains("100-continue"), "{text}");
    }
}

#[tokio::test]
async fn an_error_page_keeps_only_the_headers_that_the_rules_leave() {
    let (fleet, origin) = (TestFleet::start(PROGRAM, 1).await, Http::start("web"));
    let settings = "response_headers = { remove = ['x-target'], security = true, add = { x-added = '1' } }
                    error_page = [{ body = 'sorry', targets = true }]";
    fleet.apply(&spec::app("web", "'http:8080'", &[origin.address()], settings)).await.assert_exit(0);
    origin.fail_with(http::StatusCode::BAD_GATEWAY);
    let url = format!("http://{}/", fleet.node(0).port(8080));
    let output =
        tokio::process::Command::new("curl").args(["-si", "--noproxy", "*", &url]).output().await.unwrap();
    let response = String::from_utf8(output.stdout).unwrap().to_lowercase();
    let counts =
        ["sorry", "x-target", "x-added", "x-content-type-options"].map(|text| response.matches(text).count());
    assert_eq!(counts, [1, 0, 1, 1], "{response}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_and_a_route_each_accept_only_the_jwt_algorithms_that_they_list() {
    let Some(site) = Site::start().await else { return };
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let [x, y] = [1..49, 49..97].map(|range| URL_SAFE_NO_PAD.encode(&pair.public_key_raw()[range]));
    let keys =
        site.fleet.file("keys.json", &json!({ "kty": "EC", "crv": "P-384", "x": x, "y": y }).to_string());
    let key = EncodingKey::from_ec_der(&pair.serialize_der());
    let token = encode(&Header::new(Algorithm::ES384), &json!({ "exp": u32::MAX }), &key).unwrap();
    for (of_app, of_route) in [("ES384", "PS256"), ("PS256", "ES384")] {
        site.apply(&format!(
            "access.jwt = {{ any_audience = true, jwks = '{keys}', algorithms = ['{of_app}'] }}
            [[app.route]]
            match.path = '/api'
            access = {{ inherit = false, jwt = {{ any_audience = true, jwks = '{keys}', algorithms = ['RS256', '{of_route}'] }} }}"
        ))
        .await;
        for (path, listed) in [("/", of_app), ("/api", of_route)] {
            let status = if listed == "ES384" { 200 } else { 401 };
            site.check(path, &[&format!("-Hauthorization: Bearer {token}")], status, &[]).await;
        }
    }
}
