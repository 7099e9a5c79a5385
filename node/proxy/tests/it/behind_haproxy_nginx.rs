//! Tests the proxy behind real HAProxy and nginx processes with typical configurations.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    process::{Child, Command, Stdio},
};

use flotilla_proxy::{App, model::Protocol};
use tempfile::TempDir;
use tokio::net::{TcpSocket, TcpStream};

use crate::peers::program;
use crate::support::*;

/// An HAProxy or nginx process, which is killed on drop.
pub(crate) struct Balancer {
    process: Child,
    pub(crate) address: SocketAddr,
    _directory: TempDir,
}

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ended = self.process.kill();
        let _status = self.process.wait();
    }
}

/// Starts the load balancer program `name` (HAProxy or nginx), after replacing the placeholders `LISTEN` and `DIR` in
/// its configuration text. Returns `None` if it is not installed.
pub(crate) async fn start(name: &str, arguments: &[&str], config: &str) -> Option<Balancer> {
    let program = program(name)?;
    let (address, directory) = (free_addr(), TempDir::new().unwrap());
    let home = directory.path().to_str().unwrap();
    let file = directory.path().join("config");
    std::fs::write(&file, config.replace("LISTEN", &address.to_string()).replace("DIR", home)).unwrap();
    let process = Command::new(program)
        .args(arguments)
        .arg(&file)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let balancer = Balancer { process, address, _directory: directory };
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while TcpStream::connect(address).await.is_err() {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting for {name} to listen");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    Some(balancer)
}

/// Sends an HTTP request on a new connection from the source address 127.0.2.N, where N is `client`.
async fn get_from(client: u8, address: SocketAddr) -> (u16, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::from(([127, 0, 2, client], 0))).unwrap();
    get(&mut socket.connect(address).await.unwrap(), "/").await
}

fn trust_localhost(mut app: App) -> App {
    app.ports[0].listen.trusted_proxies = vec!["127.0.0.1/32".parse().unwrap()];
    app
}

#[tokio::test]
async fn haproxy_passes_its_default_health_check_and_forwards_client_addresses() {
    // The origin requires a Host header, as nginx does.
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(request) = read_head(&mut stream).await {
                let status = if header_value(&request, "host").is_some_and(|host| !host.is_empty()) {
                    200
                } else {
                    400
                };
                let body = if request.starts_with("OPTIONS") { "" } else { &*request };
                send(
                    &mut stream,
                    format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len()),
                )
                .await;
            }
        })
    })
    .await;
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &trust_localhost(app)).await;
    let config = format!(
        "defaults\n mode http\n timeout connect 2s\n timeout client 5s\n timeout server 5s\n\
         listen web\n bind LISTEN\n option forwardfor\n option httpchk\n server a {listen} check inter 50ms fall 1\n"
    );
    let Some(haproxy) = start("haproxy", &["-db", "-f"], &config).await else { return };
    eventually("HAProxy has run a few health checks", || proxy.status()[0].tally.requests > 3).await;
    let (status, forwarded) = get_from(7, haproxy.address).await;
    assert_eq!(
        (status, header_value(&forwarded, "x-forwarded-for")),
        (200, Some("127.0.2.7, 127.0.0.1")),
        "{forwarded}"
    );
    assert_eq!(proxy.status()[0].tally.errors, 0);
}

#[tokio::test]
async fn a_canary_step_behind_nginx_splits_by_request_or_by_client() {
    let origins = [Origin::http("old").await, Origin::http("new").await];
    for is_trusted in [false, true] {
        let proxy = proxy();
        let (app, listen) = app(Protocol::Http, &[origins[0].address]);
        let app = if is_trusted { trust_localhost(app) } else { app };
        serve(&proxy, &app).await;
        let mut next = App { generation: 2, ..app };
        next.pools.insert("default".to_owned(), pool(&[origins[1].address]));
        proxy.prepare(next).await.unwrap();
        proxy.share("web", 2, 50, 1).unwrap();
        // All clients share a few keep-alive connections.
        let config = format!(
            "daemon off; master_process off; pid DIR/pid; error_log DIR/log; events {{}}\nhttp {{ access_log off; client_body_temp_path DIR/a; \
             proxy_temp_path DIR/b; fastcgi_temp_path DIR/c; uwsgi_temp_path DIR/d; scgi_temp_path DIR/e;\n\
             upstream nodes {{ server {listen}; keepalive 4; }}\nserver {{ listen LISTEN; location / {{\n\
             proxy_pass http://nodes; proxy_http_version 1.1; proxy_set_header Connection \"\";\n\
             proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; }} }} }}\n"
        );
        let Some(nginx) = start("nginx", &["-c"], &config).await else { return };
        let mut sides: BTreeMap<u8, Vec<bool>> = BTreeMap::new();
        for n in 0..240 {
            let client = u8::try_from(n % 60).unwrap();
            let (_, body) = get_from(client, nginx.address).await;
            sides.entry(client).or_default().push(body == "new");
        }
        let new = sides.values().flatten().filter(|is_new| **is_new).count();
        assert!((60..180).contains(&new), "{new} of 240 at 50 %, trusted proxy: {is_trusted}");
        let stayed = sides.values().filter(|sides| sides.iter().all(|side| *side == sides[0])).count();
        assert!(!is_trusted || stayed == 60, "{stayed} of 60 clients stayed on one generation");
    }
}
