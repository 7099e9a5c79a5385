//! Tests that updating the trusted client CAs or CRLs closes the connections whose certificates are no longer valid,
//! even in a node process that is only draining its connections.

use std::{fs, net::SocketAddr, path::Path, sync::Arc};

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use flotilla_test_tls::{Cert, Params, client_config, roots};
use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::internal_ca::export_root_ca;
use crate::PROGRAM;

/// Opens an mTLS connection with a newly issued client certificate that has the given serial number.
async fn open_session(ca: &Cert, serial: u64, address: SocketAddr, server_ca: &Path) -> TlsStream<TcpStream> {
    let client = Params::leaf(&[]).serial(serial).signed_by(ca);
    let config = client_config(roots(&fs::read_to_string(server_ca).unwrap()), Some(&client));
    let stream = TcpStream::connect(address).await.unwrap();
    let connecting = TlsConnector::from(Arc::new(config)).connect("db.test".try_into().unwrap(), stream);
    let mut session = connecting.await.unwrap();
    assert_open(&mut session).await;
    session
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
    let (staff, guests, echo) = (Cert::ca("staff"), Cert::ca("guests"), origin::Echo::start("db"));
    put_secret(&fleet, "both", &(staff.pem() + &guests.pem())).await;
    put_secret(&fleet, "staff", &staff.pem()).await;
    put_secret(&fleet, "crl", &staff.crl(1, &[])).await;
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
    let foreign = fleet.file("foreign", &Cert::ca("staff").crl(1, &[]));
    fleet
        .cli(["secret", "put", "crl", "-f", &foreign])
        .await
        .assert_exit(2)
        .assert_contains("is not signed by the CA");
    let (address, server_ca) = (fleet.port(9443)[0], export_root_ca(&fleet).await);
    let session = async |ca: &Cert, serial| open_session(ca, serial, address, &server_ca).await;
    let node_file = fleet.directory().join("n1/node.toml");
    let upgrade = ["node", "upgrade", "-f", node_file.to_str().unwrap()];

    let (mut ann, mut guest, mut valid) =
        (session(&staff, 1).await, session(&guests, 1).await, session(&staff, 9).await);
    retry_command(&fleet, &upgrade).await;
    put_secret(&fleet, "crl", &staff.crl(1, &[1])).await;
    assert_closed(&mut ann).await;
    assert_open(&mut guest).await;

    // The first process outlives the second, and receives updates from the third.
    retry_command(&fleet, &upgrade).await;
    retry_command(&fleet, &["app", "apply", "--no-wait", "-f", &fleet.file("db.toml", &app("staff"))]).await;
    assert_closed(&mut guest).await;

    // Until then, the second process may still accept the next sessions.
    fleet.node(0).wait_for_log("the drain has ended").await;
    // Without a second session, the serving process could exit before it has responded to the revocation.
    let (mut bob, last) = (session(&staff, 2).await, session(&staff, 8).await);
    fleet.node(0).signal(Signal::SIGTERM);
    eventually("the port is closed", SOON, async || {
        TcpStream::connect(address).await.err().ok_or("still open")
    })
    .await;
    put_secret(&fleet, "crl", &staff.crl(1, &[1, 2])).await;
    assert_closed(&mut bob).await;
    assert_open(&mut valid).await;
    drop((valid, last));
    assert!(fleet.node_mut(0).wait_for_exit().await.success());
}
