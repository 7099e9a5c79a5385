//! Tests that updating the trusted client CAs or CRLs closes the connections whose certificates are no longer valid,
//! even in a node process that is only draining its connections.

use std::{net::SocketAddr, path::Path, sync::Arc};

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use nix::sys::signal::Signal;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa,
    KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject as _},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::internal_ca::export_root_ca;
use crate::PROGRAM;

pub(super) struct Ca(pub(super) CertifiedIssuer<'static, KeyPair>);

impl Ca {
    pub(super) fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(super) fn crl(&self, serials: &[u64]) -> String {
        let this_update = date_time_ymd(2020, 1, 1);
        let entry = |serial: &u64| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update,
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.0).unwrap().pem().unwrap()
    }

    /// Opens an mTLS connection with a newly issued client certificate that has the given serial number.
    async fn session(&self, serial: u64, address: SocketAddr, server_ca: &Path) -> TlsStream<TcpStream> {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.serial_number = Some(serial.into());
        let chain = vec![params.signed_by(&key, &self.0).unwrap().into()];
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(server_ca).unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into())
            .unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let connecting = TlsConnector::from(Arc::new(config)).connect("db.test".try_into().unwrap(), stream);
        let mut session = connecting.await.unwrap();
        assert_open(&mut session).await;
        session
    }
}

async fn assert_open(session: &mut TlsStream<TcpStream>) {
    let mut echoed = [0; 8];
    session.write_all(b"12345678").await.unwrap();
    timeout(SOON, session.read_exact(&mut echoed)).await.expect("an echo in time").unwrap();
}

async fn assert_closed(session: &mut TlsStream<TcpStream>) {
    assert!(timeout(SOON, session.read_u8()).await.expect("the session is closed").is_err());
}

pub(super) async fn retry_command(fleet: &TestFleet, arguments: &[&str]) {
    eventually("the command succeeds", SOON, async || {
        let run = fleet.cli(arguments.iter().copied()).await;
        if run.code == Some(0) { Ok(()) } else { Err(run.stderr) }
    })
    .await;
}

pub(super) async fn put_secret(fleet: &TestFleet, name: &str, content: &str) {
    retry_command(fleet, &["secret", "put", name, "-f", &fleet.file(name, content)]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn processes_that_drain_after_an_upgrade_or_stop_close_sessions_of_revoked_clients() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { drain: "10m".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let (staff, guests, echo) = (Ca::new("staff"), Ca::new("guests"), origin::Echo::start("db"));
    put_secret(&fleet, "both", &(staff.0.pem() + &guests.0.pem())).await;
    put_secret(&fleet, "staff", &staff.0.pem()).await;
    put_secret(&fleet, "crl", &staff.crl(&[])).await;
    let app = |ca: &str| {
        let tls =
            format!("tls = {{ internal = true, client_ca = 'secret:{ca}', client_crl = 'secret:crl' }}");
        spec::app(
            "db",
            "'tls:9443'",
            &[echo.address()],
            &format!("hosts = ['db.test']\n{tls}\ncheck = 'none'"),
        )
    };
    fleet.apply(&app("both")).await.assert_exit(0);
    let foreign = fleet.file("foreign", &Ca::new("staff").crl(&[]));
    fleet
        .cli(["secret", "put", "crl", "-f", &foreign])
        .await
        .assert_exit(2)
        .assert_contains("is not signed by the CA");
    let (address, server_ca) = (fleet.port(9443)[0], export_root_ca(&fleet).await);
    let session = async |ca: &Ca, serial| ca.session(serial, address, &server_ca).await;
    let node_file = fleet.directory().join("n1/node.toml");
    let upgrade = ["node", "upgrade", "-f", node_file.to_str().unwrap()];

    let (mut ann, mut guest, mut valid) =
        (session(&staff, 1).await, session(&guests, 1).await, session(&staff, 9).await);
    retry_command(&fleet, &upgrade).await;
    put_secret(&fleet, "crl", &staff.crl(&[1])).await;
    assert_closed(&mut ann).await;
    assert_open(&mut guest).await;

    // The first process outlives the second, and receives updates from the third.
    retry_command(&fleet, &upgrade).await;
    retry_command(&fleet, &["app", "apply", "--no-wait", "-f", &fleet.file("db.toml", &app("staff"))]).await;
    assert_closed(&mut guest).await;

    let mut bob = session(&staff, 2).await;
    fleet.node(0).signal(Signal::SIGTERM);
    eventually("the port is closed", SOON, async || {
        TcpStream::connect(address).await.err().ok_or("still open")
    })
    .await;
    put_secret(&fleet, "crl", &staff.crl(&[1, 2])).await;
    assert_closed(&mut bob).await;
    assert_open(&mut valid).await;
    drop(valid);
    assert!(fleet.node_mut(0).wait_for_exit().await.success());
}
