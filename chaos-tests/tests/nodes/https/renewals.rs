//! ACME Renewal Information (ARI, RFC 9773): the CA suggests when to renew, for example before it revokes a certificate.

use std::{
    process::Command,
    sync::{Arc, Mutex},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_chaos_tests::{origin, poll::eventually, process::TestFleet};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

use super::{
    acme_server::AcmeServer,
    orders::{ISSUANCE_TIMEOUT, app, serial},
};
use crate::PROGRAM;

const PORT: u16 = 14_001;

/// A server that adds ACME Renewal Information (ARI), which Debian's `pebble` lacks: it serves an ACME directory with
/// `renewalInfo`, and that resource. The renewal window of the first certificate is in the past, and that of all others
/// is far in the future.
struct AriServer {
    /// The identifiers of the certificates for which the test server received ACME Renewal Information (ARI) queries
    /// (RFC 9773 §4.1).
    queried: Arc<Mutex<Vec<String>>>,
    _tasks: JoinSet<()>,
}

impl AriServer {
    async fn start(acme: &AcmeServer) -> Self {
        let (address, files) = (acme.address(), acme.directory());
        let directory = Command::new("curl")
            .args(["-sSf", "--cacert", files.join("ca.pem").to_str().unwrap()])
            .arg(format!("https://{address}:14000/dir"))
            .output()
            .unwrap();
        let mut directory: Value = serde_json::from_slice(&directory.stdout).unwrap();
        directory["renewalInfo"] = format!("https://{address}:{PORT}/renewal").into();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let certificate = CertificateDer::from_pem_file(files.join("cert.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(files.join("key.pem")).unwrap();
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .unwrap();
        let tls = TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind((address, PORT)).await.unwrap();
        let queried = Arc::new(Mutex::new(Vec::new()));
        let (known, mut tasks) = (Arc::clone(&queried), JoinSet::new());
        tasks.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                // Ignore errors: a client that disconnects will retry.
                let _result = respond(&tls, stream, &directory, &known).await;
            }
        });
        Self { queried, _tasks: tasks }
    }
}

async fn respond(
    tls: &TlsAcceptor,
    stream: TcpStream,
    directory: &Value,
    queried: &Mutex<Vec<String>>,
) -> std::io::Result<()> {
    let mut stream = tls.accept(stream).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    let head = String::from_utf8(head).unwrap();
    let path = head.split(' ').nth(1).unwrap();
    let body = match path.strip_prefix("/renewal/") {
        None => directory.clone(),
        Some(certificate) => {
            let mut queried = queried.lock().unwrap();
            if !queried.iter().any(|known| known == certificate) {
                queried.push(certificate.to_owned());
            }
            let year = if queried[0] == certificate { 2020 } else { 2120 };
            json!({ "suggestedWindow": {
                "start": format!("{year}-01-02T04:00:00Z"), "end": format!("{year}-01-03T04:00:00Z"),
            } })
        }
    }
    .to_string();
    let length = body.len();
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nRetry-After: 21600\r\nConnection: close\r\n\r\n"
    );
    stream.write_all((head + &body).as_bytes()).await?;
    stream.shutdown().await
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_certificate_is_renewed_immediately_when_its_ari_window_has_passed() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let Some(acme) = AcmeServer::start(&fleet, 0).await else { return };
    acme.install_ca(&fleet).await;
    let ari = AriServer::start(&acme).await;
    let settings = acme.settings("").replace(":14000/", &format!(":{PORT}/"));
    let echo = origin::Http::start("in");
    let web = app("web", "\"https:9443\"", "\"shop.example\"", &echo.address().to_string());
    fleet.apply(&(settings + &web)).await.assert_exit(0);
    let next = eventually("the renewed certificate is issued", ISSUANCE_TIMEOUT, async || {
        match &ari.queried.lock().unwrap()[..] {
            [_, next] => Ok(next.clone()),
            queried => Err(format!("{queried:?}")),
        }
    })
    .await;
    // The second part of the identifier is the serial number (RFC 9773 §4.1).
    let number = URL_SAFE_NO_PAD.decode(next.split_once('.').unwrap().1).unwrap();
    let number: String = number.iter().map(|byte| format!("{byte:02x}")).collect();
    let normalize = |number: &str| number.replace(':', "").trim_start_matches('0').to_lowercase();
    assert_eq!(normalize(&serial(&fleet).await), normalize(&number), "the renewed certificate is in use");
}
