//! Policies on routes and pools, with curl as the client and nginx as the target.

use std::{net::SocketAddr, path::PathBuf, process::Command};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_chaos_tests::{
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
};
use jsonwebtoken::{EncodingKey, Header, encode};
use serde_json::json;
use tokio::net::TcpStream;

use crate::{PROGRAM, balancers::support::Process};

const JWT_SECRET: &[u8] = b"a key that tokens are signed with";

/// A node, and an nginx whose responses show what it received.
struct Site {
    fleet: TestFleet,
    curl: PathBuf,
    /// The target's address. It serves HTTP/2 on the next port.
    target: SocketAddr,
    _nginx: Process,
}

impl Site {
    async fn start() -> Option<Site> {
        let (nginx, curl) = (peers::program("nginx")?, peers::program("curl")?);
        let fleet = TestFleet::start(PROGRAM, 1).await;
        let target = SocketAddr::from((fleet.spare_address(1), 3000));
        let (ip, directory) = (target.ip(), fleet.directory().display());
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {directory};"))
            .concat();
        let config = format!(
            r#"daemon off; master_process off; pid nginx.pid; events {{}}
            http {{ access_log off; {temporary} server {{
                listen {target}; listen {ip}:3001 http2;
                default_type text/plain;
                location / {{
                    add_header Access-Control-Allow-Origin *;
                    return 200 "host=$http_host uri=$request_uri user=$http_x_user, ip=$http_x_real_ip,";
                }}
                location /login-page {{ add_header Set-Cookie "s=1; Path=/"; return 302 http://$http_host/form; }}
                location /ready {{ return 200 "role=$http_x_role"; }}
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

    /// Applies the app, and returns the command's warnings.
    async fn apply(&self, settings: &str) -> String {
        self.fleet.apply(&self.spec(settings)).await.assert_exit(0).stderr
    }

    /// Sends a request, and checks the response in lower case. It must contain each text of `expected`, except those
    /// with a leading `!`, which it must not contain.
    async fn check(&self, path: &str, options: &[&str], status: u16, expected: &[&str]) {
        let url = format!("http://{}{path}", self.fleet.node(0).port(8080));
        let mut curl = tokio::process::Command::new(&self.curl);
        let output = curl
            .args(["-si", "--noproxy", "*", "--path-as-is", "-H", "Host: shop.test", &url])
            .args(options)
            .output()
            .await
            .unwrap();
        let response = String::from_utf8_lossy(&output.stdout).to_lowercase();
        assert_eq!(response.split(' ').nth(1), Some(&*status.to_string()), "{path} {options:?}: {response}");
        for text in expected {
            let is_met =
                text.strip_prefix('!').map_or(response.contains(text), |text| !response.contains(text));
            assert!(is_met, "{path} {options:?}: expected `{text}` in {response}");
        }
    }

    /// Writes a JWKS file, and returns an `access.jwt` table with it and with `more` fields.
    fn jwt(&self, more: &str) -> String {
        let keys = json!({ "keys": [{ "kty": "oct", "k": URL_SAFE_NO_PAD.encode(JWT_SECRET) }] });
        format!(
            "{{ jwks = '{}', algorithms = ['hs256'], {more} }}",
            self.fleet.file("keys.json", &keys.to_string())
        )
    }
}

fn token(group: &str) -> String {
    let claims = json!({ "sub": "ann", "realm": { "groups": [group] }, "exp": u32::MAX });
    encode(&Header::default(), &claims, &EncodingKey::from_secret(JWT_SECRET)).unwrap()
}

#[tokio::test]
async fn access_on_a_route_adds_to_that_of_the_app_unless_it_opts_out() {
    let Some(site) = Site::start().await else { return };
    site.fleet
        .cli(["secret", "put", "keys", "-f", &site.fleet.file("keys", "one\ntwo\n")])
        .await
        .assert_exit(0);
    let warnings = site
        .apply(&format!(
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
    assert!(warnings.contains("route `route-3` has `inherit = false`"), "{warnings}");
    let key = "-Hx-api-key: two";
    site.check("/", &[], 401, &[]).await;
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
