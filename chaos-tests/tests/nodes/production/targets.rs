//! The upstream servers and external services of the test deployment, at the addresses that its apps use: web servers,
//! PostgreSQL, dnsmasq, an identity provider, an OpenID provider, an OTLP collector, and pebble as the ACME server.

mod grpc;
mod server;
mod web;

use std::{
    fs,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use flotilla_chaos_tests::{origin, poll::eventually, process::SOON};
use serde_json::json;
use tokio::{
    net::{TcpStream, UdpSocket},
    process::Child,
};

use self::server::{Servers, Tls};
pub(super) use self::{
    grpc::frame,
    web::{STAFF_COOKIE, page},
};
use super::{
    pki::Pki,
    shell::{self, sh},
    site::{Site, WORK},
};
use crate::{
    discovery::{
        api_server::{ApiServer, pod},
        consul_agent::ConsulAgent,
    },
    oidc::provider::{Client, Provider},
};

/// The last octets of the backend IP addresses of the test app `help`. Between test steps, only the first backend is
/// registered in Consul.
pub(super) const HELP_HOSTS: [u8; 2] = [85, 86];
/// The last octets of the IP addresses of the two Kubernetes pods of the test app `help`. Between test steps, service
/// discovery lists only the first pod.
pub(super) const HELP_PODS: [u8; 2] = [87, 88];
/// The kubeconfig that is installed on every test machine.
pub(super) const KUBECONFIG: &str = "/run/site/kubeconfig";
/// The backend ports of the two healthy versions of the test apps `shop` and `api`.
pub(super) const VERSIONS: [u16; 2] = [3000, 3001];
/// The backend port of a version of the app `shop` that responds correctly, but exceeds the latency limit of the app's
/// rollouts.
pub(super) const SLOW_VERSION: u16 = 3002;
/// The address of `sso.internal`, the OpenID provider of the app `wiki` and of the dashboard.
pub(super) const SSO_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 95);
/// The lifetime of the OpenID provider's access tokens, in seconds. It is short so that every test step sees a refresh.
const TOKEN_LIFETIME: u32 = 4;

const DNS_RECORDS: &str = "--host-record=www.example.com,203.0.113.10 --host-record=acme.example.com,acme-2.example.com,10.0.1.90 \
    --host-record=www.internal,10.0.1.11 --host-record=id.internal,10.0.1.91 --host-record=otel.internal,10.0.1.92 \
    --host-record=consul.internal,10.0.1.93 --host-record=sso.internal,10.0.1.95 \
    --cname=www.customer.example,www.example.com \
    --host-record=orders-1.internal,10.0.1.65 --srv-host=_grpc._tcp.orders.internal,orders-1.internal,50051";

pub(super) struct Targets {
    /// The number of mirrored requests that the mirror backend of the app `api` has received.
    pub(super) mirrored: Arc<AtomicU64>,
    /// The number of span batches that the test's trace collector has received.
    pub(super) traces: Arc<AtomicU64>,
    /// The number of HTTP health checks that the backend of the apps `www` and `docs` has received.
    pub(super) www_checks: Arc<AtomicU64>,
    pub(super) consul: ConsulAgent,
    pub(super) kubernetes: ApiServer,
    /// The OpenID provider of the app `wiki` and of the dashboard.
    pub(super) sso: Provider,
    pub(super) syslog: [UdpSocket; 2],
    _servers: Servers,
    _origins: [origin::Http; 2],
    _processes: [Child; 3],
}

impl Targets {
    pub(super) async fn start(site: &Site, pki: &Pki) -> Self {
        let dnsmasq = format!(
            "exec dnsmasq --keep-in-foreground --log-facility=- --pid-file --conf-file=/dev/null --no-resolv --no-hosts \
             --bind-interfaces --listen-address=10.0.1.53 --local=/internal/example.com/example/ --local-ttl=10 {DNS_RECORDS}"
        );
        let processes =
            [shell::spawn(&dnsmasq, &site.log("dnsmasq")), pebble(site, pki), postgres(site).await];

        let mut servers = Servers::default();
        let www_checks = Arc::<AtomicU64>::default();
        let checks = Arc::clone(&www_checks);
        servers.add(11, 3000, Tls::Off, move |request| {
            checks.fetch_add((request.uri().path() == "/healthz").into(), Ordering::Relaxed);
            web::app("www", 3000, request)
        });
        let help = HELP_HOSTS.into_iter().chain(HELP_PODS).map(|host| ("help", host));
        for (app, host) in [("admin", 61), ("reports", 81), ("wiki", 83)].into_iter().chain(help) {
            servers.add(host, 3000, Tls::Off, move |request| web::app(app, 3000, request));
        }
        for port in VERSIONS.into_iter().chain([SLOW_VERSION]) {
            for (app, host) in [("shop", 21), ("shop", 22), ("api", 31), ("api", 32)] {
                servers.add(host, port, Tls::Off, move |request| web::app(app, port, request));
            }
        }
        let (mirrored, traces) = (Arc::default(), Arc::default());
        for (host, port, path, count) in
            [(33, VERSIONS[0], "/", &mirrored), (92, 4318, "/v1/traces", &traces)]
        {
            let count = Arc::clone(count);
            servers.add(host, port, Tls::Off, move |request| web::count(path, Arc::clone(&count), request));
        }
        let (jwks, tls) = (pki.jwks(), Tls::Server(pki.backend.issue(&["id.internal"])));
        servers.add(91, 443, tls, move |request| web::identity_provider(jwks.clone(), request));
        let identity = pki.backend.issue(&["orders-1.internal"]);
        servers.add(65, 50051, Tls::Mutual(identity, format!("{WORK}/internal-ca.pem")), grpc::orders);

        let origins = [("files", "10.0.1.41:3000"), ("chat", "10.0.1.51:3000")]
            .map(|(name, address)| origin::Http::start_at(name, address.parse().unwrap()).unwrap());
        for address in ["10.0.1.53:53", "10.0.1.90:443", "10.0.1.71:5432"] {
            eventually(&format!("{address} listens"), SOON, async || TcpStream::connect(address).await).await;
        }
        let (consul, kubernetes) =
            tokio::join!(ConsulAgent::start([10, 0, 1, 93].into()), ApiServer::start([10, 0, 1, 94].into()));
        kubernetes.put_slice("help", "help", &[pod(HELP_PODS[0], "fra-1")]).await;
        let user = format!("token: {}", kubernetes.create_token("flotilla").await);
        fs::write(KUBECONFIG, kubernetes.kubeconfig(&user)).unwrap();
        consul.register(help_instance(HELP_HOSTS[0])).await;
        Self {
            sso: openid_provider(pki).await,
            syslog: [
                UdpSocket::bind("10.0.1.54:514").await.unwrap(),
                UdpSocket::bind("10.0.1.55:514").await.unwrap(),
            ],
            mirrored,
            traces,
            www_checks,
            consul,
            kubernetes,
            _servers: servers,
            _origins: origins,
            _processes: processes,
        }
    }

    /// Returns the root CA certificate of the ACME server, in PEM.
    pub(super) async fn acme_root(&self) -> String {
        sh(&format!("curl -sSf --noproxy '*' --cacert {WORK}/secrets/acme-ca.pem https://acme.example.com:15000/roots/0"))
            .await
    }
}

/// Returns the JSON that registers 10.0.1.`host` in Consul as a backend of the test app `help`.
pub(super) fn help_instance(host: u8) -> serde_json::Value {
    let address = format!("10.0.1.{host}");
    json!({ "Name": "help", "ID": host.to_string(), "Address": address, "Port": 3000, "Tags": ["production"] })
}

async fn openid_provider(pki: &Pki) -> Provider {
    // Without refresh tokens for the dashboard, the provider counts only the refreshes of `wiki`.
    let callback = format!("{}/oauth2/callback", super::dashboard::URL);
    let dashboard = Client { lacks_refresh_tokens: true, ..Client::new("flotilla", &callback) };
    let clients = [Client::new("wiki", "https://wiki.example.com/oauth2/callback"), dashboard];
    let (address, pem) = ((SSO_ADDRESS, 443).into(), pki.backend.issue(&["sso.internal"]).pem_with_key());
    let provider = Provider::start_with_tls(address, "https://sso.internal", &pem, &clients).await.unwrap();
    provider.set_token_lifetime(TOKEN_LIFETIME).await;
    provider
}

fn pebble(site: &Site, pki: &Pki) -> Child {
    let identity = "/run/site/pebble.pem";
    fs::write(identity, pki.backend.issue(&["acme.example.com", "acme-2.example.com"]).pem_with_key())
        .unwrap();
    let config = json!({ "pebble": {
        "listenAddress": "10.0.1.90:443",
        "managementListenAddress": "10.0.1.90:15000",
        "certificate": identity,
        "privateKey": identity,
        "httpPort": 80,
        "tlsPort": 443,
    }});
    fs::write("/run/site/pebble.json", config.to_string()).unwrap();
    // Without the reuse of authorizations each renewal is validated through the balancer again.
    let command = "exec env -i PEBBLE_VA_NOSLEEP=1 PEBBLE_AUTHZREUSE=0 \"$(command -v pebble)\" \
                   -config /run/site/pebble.json -dnsserver 10.0.1.53:53";
    shell::spawn(command, &site.log("pebble"))
}

async fn postgres(site: &Site) -> Child {
    let (programs, data) = (site.postgres.display(), "/run/site/postgres");
    // PostgreSQL refuses to run as root, and needs a user with a name.
    let user = "setpriv --reuid=nobody --regid=65534 --clear-groups";
    sh(&format!(
        "install -d -o nobody {data}; cd {data}
         {user} {programs}/initdb --no-sync --no-locale --auth=trust --username=shop .
         echo 'host all all 10.0.0.0/16 trust' >> pg_hba.conf"
    ))
    .await;
    let server = format!(
        "cd {data}; exec {user} {programs}/postgres -D . -h 10.0.1.71,10.0.1.72 -k '' -c dynamic_shared_memory_type=mmap"
    );
    shell::spawn(&server, &site.log("postgres"))
}
