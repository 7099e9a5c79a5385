//! Runs a converted configuration beside the real nginx, and compares what clients and targets see.

use std::{collections::BTreeMap, fs, net::SocketAddr, path::Path, process::Command};

use flotilla_chaos_tests::{peers, poll::eventually, process::SOON};
use flotilla_panics::free_addr;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{PROGRAM, balancers::support::Process};

const SITE: &str = include_str!("../../testdata/convert/site.conf");
const FILES: &str = "www/index.html www/page.html www/a.css www/dir/index.html www/spa/index.html www/others/a.txt \
    www/.git/config www/.well-known/id assets/a.css assets/a.js";

/// The status that both must respond with, the request, and optionally a header or a body.
const REQUESTS: &[(u16, &str, &str)] = &[
    (200, "GET /", ""),
    (200, "GET /page.html", ""),
    (200, "GET /dir/", ""),
    (200, "GET /missing?a=b", ""),
    (200, "POST /missing", "body"),
    (200, "GET /exact", ""),
    (200, "GET /exact/", ""),
    (403, "GET /exact", "user-agent: a BadBot"),
    (301, "GET /sale?a=b", ""),
    (301, "GET /blog/12", ""),
    (200, "GET /blog/x", ""),
    (301, "GET /api?a=b", ""),
    (200, "GET /api/a/b?c=d", ""),
    (200, "GET /apiary", ""),
    (200, "GET /api/", "origin: https://app.shop.example"),
    (200, "GET /api/", "origin: https://evil.example"),
    (204, "OPTIONS /api/a", "origin: https://www.shop.example"),
    (200, "POST /api/a", "sixteen bytes..."),
    (413, "POST /api/a", "seventeen bytes.."),
    (200, "GET /rawest/a%2Fb", ""),
    (200, "GET /old/a/b", ""),
    (200, "GET /again/a.js", ""),
    (301, "GET /out/a/b?c=d", ""),
    (200, "GET /user/7?tab=orders", ""),
    (200, "GET /assets/a.css", ""),
    (404, "GET /assets/missing.js", ""),
    (200, "GET /assets/live/a", ""),
    (404, "GET /assets/live/a.css", ""),
    (200, "GET /a.css", ""),
    (200, "GET /docs/a.txt", ""),
    (200, "GET /docs/a", ""),
    (200, "GET /docs/plain/a.txt", ""),
    (200, "GET /spa/orders/7", ""),
    (403, "GET /.git/config", ""),
    (200, "GET /.well-known/id", ""),
    (200, "GET /staff", ""),
    (403, "GET /others/a.txt", ""),
    (403, "GET /others/missing", ""),
    (200, "GET /read", ""),
    (403, "DELETE /read", ""),
    (401, "GET /private", ""),
    (200, "GET /private", "cookie: session=valid"),
    (404, "GET /auth", ""),
    (301, "GET /a?b=c", "host: old.example"),
    (301, "GET /a", "host: www.old.example"),
    (200, "GET /exact", "host: unknown.example"),
];

#[derive(Debug, PartialEq)]
struct Response {
    status: u16,
    headers: BTreeMap<String, String>,
    body: String,
}

#[tokio::test]
async fn a_converted_configuration_responds_like_nginx() {
    let Some(nginx) = peers::program("nginx") else { return };
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for file in FILES.split_whitespace() {
        fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
        fs::write(root.join(file), file).unwrap();
    }
    let [old, new, a, b] = [(); 4].map(|()| free_addr());
    let site = |listen: SocketAddr| {
        SITE.replace("LISTEN", &listen.to_string())
            .replace("TARGET_A", &a.to_string())
            .replace("TARGET_B", &b.to_string())
            .replace("ROOT", root.to_str().unwrap())
    };
    fs::write(root.join("nginx.conf"), with_targets(&site(old), [a, b], root)).unwrap();
    fs::write(root.join("site.conf"), site(new)).unwrap();

    let mut convert = Command::new(PROGRAM);
    let converted =
        convert.args(["app", "convert", "--from", "nginx", "site.conf"]).current_dir(root).output().unwrap();
    assert!(converted.status.success(), "{}", String::from_utf8_lossy(&converted.stderr));
    fs::write(root.join("apps.toml"), &converted.stdout).unwrap();
    let _nginx = Process::start(Command::new(nginx).arg("-c").arg(root.join("nginx.conf")), root);
    let _flotilla = Process::start(
        Command::new(PROGRAM).args(["proxy", "--workers", "1", "-f", "apps.toml"]).current_dir(root),
        root,
    );
    for address in [old, new] {
        eventually("the proxy listens", SOON, async || TcpStream::connect(address).await.map(drop)).await;
    }

    for (status, request, extra) in REQUESTS {
        let expected = send(old, request, extra).await;
        assert_eq!(expected.status, *status, "nginx: {request} {extra}");
        assert_eq!(send(new, request, extra).await, expected, "{request} {extra}");
    }
}

/// Returns a whole configuration with the site, and with targets that describe the request in their response.
fn with_targets(site: &str, targets: [SocketAddr; 2], root: &Path) -> String {
    let targets = targets.map(|address| {
        format!(
            "server {{ listen {address};
                location / {{ return 200 '{address} $request_method $request_uri $http_host $http_x_tag $content_length'; }}
                location = /check {{ if ($cookie_session != valid) {{ return 401; }} return 204; }}
            }}"
        )
    });
    let root = root.display();
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path {root}/{name};"));
    format!(
        "daemon off; master_process off; pid {root}/nginx.pid; error_log stderr; events {{}}
        http {{ access_log off; {} {} {site} }}",
        paths.concat(),
        targets.concat()
    )
}

/// Returns the parts of the response for which the converter lists no difference.
async fn send(address: SocketAddr, request: &str, extra: &str) -> Response {
    let host = if extra.starts_with("host: ") { "" } else { "host: shop.example\r\n" };
    let rest = match extra {
        "" => "\r\n".to_owned(),
        header if header.contains(": ") => format!("{header}\r\n\r\n"),
        body => format!("content-length: {}\r\n\r\n{body}", body.len()),
    };
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(format!("{request} HTTP/1.1\r\n{host}connection: close\r\n{rest}").as_bytes())
        .await
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head[9..12].parse().unwrap();
    let own_site = [format!("http://shop.example:{}", address.port()), "http://shop.example".to_owned()];
    let headers = head.lines().skip(1).filter_map(|line| {
        let (name, value) = line.split_once(": ")?;
        let value = own_site.iter().find_map(|site| value.strip_prefix(site)).unwrap_or(value);
        Some((name.to_ascii_lowercase(), value.to_owned()))
    });
    let is_compared = |name: &str| match name {
        "location" => true,
        "x-site" | "x-always" | "x-style" | "cache-control" | "expires" | "access-control-allow-origin" => {
            status < 300
        }
        _ => false,
    };
    let body = if status < 300 { body } else { "" }.to_owned();
    Response { status, headers: headers.filter(|(name, _)| is_compared(name)).collect(), body }
}
