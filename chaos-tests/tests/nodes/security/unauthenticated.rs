//! Tests how a cluster with mTLS handles unauthenticated clients.

use std::time::Duration;

use flotilla_api::v1::{AdmitRequest, EnrolRequest, MemberSpec, cluster_client::ClusterClient};
use flotilla_chaos_tests::{
    poll::eventually,
    process::{NodeSettings, SOON},
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tonic::{Code, transport::Endpoint};

use crate::machines::{
    add_node, address, as_user, assert_output, setup_machines, start_nodes, wait_for_members,
};

/// The maximum number of unauthenticated connections that a node keeps per source address. Half of them are for clients
/// that have sent nothing yet.
const PREAUTH_CONNECTIONS_MAX: usize = 64;
/// The fixed prefix of the DER `SubjectPublicKeyInfo` of an ECDSA P-256 key: all bytes before the coordinates of the
/// public point.
const P256_SPKI_PREFIX: [u8; 27] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86,
    0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00, 0x04,
];

/// Whether the TCP connection is still open, that is, the peer has neither closed nor reset it.
fn is_open(stream: &TcpStream) -> bool {
    let mut bytes = [0; 1024];
    loop {
        match stream.try_read(&mut bytes) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(err) => return err.kind() == std::io::ErrorKind::WouldBlock,
        }
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn unauthenticated_clients_are_limited_and_cannot_lock_out_users() {
    if !setup_machines() {
        return;
    }
    let fleet = start_nodes(2).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 2).await;
    let mut connections = Vec::new();
    for number in 0..200 {
        let mut stream = TcpStream::connect((address(1), 7400)).await.unwrap();
        if number % 2 == 0 {
            // The HTTP/2 preface with empty SETTINGS (RFC 9113 §3.4). The node may have closed the connection already.
            drop(stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await);
        }
        connections.push(stream);
    }
    eventually("most connections are closed", SOON, async || {
        let open = connections.iter().filter(|stream| is_open(stream)).count();
        if open <= PREAUTH_CONNECTIONS_MAX { Ok(()) } else { Err(format!("{open} are open")) }
    })
    .await;
    // An authenticated user connects from the same address.
    eventually("a user's request succeeds", SOON, async || {
        let listed = fleet.cli_at(0, ["app", "list"]).await;
        if listed.code == Some(0) { Ok(()) } else { Err(listed.to_string()) }
    })
    .await;
    drop(connections);

    let endpoint = Endpoint::from_static("http://198.18.0.2:7400").timeout(Duration::from_secs(10));
    let mut anonymous = ClusterClient::new(endpoint.connect().await.unwrap());
    let key = [&P256_SPKI_PREFIX[..], &[7; 64]].concat();
    let guess = EnrolRequest { secret: vec![1; 16], public_key: key.clone() };
    let mut errors = Vec::new();
    for _ in 0..30 {
        errors.push(anonymous.enrol(guess.clone()).await.unwrap_err());
    }
    assert!(errors[0].message().contains("the token has expired, was used or was revoked"), "{errors:?}");
    assert!(errors.iter().any(|error| error.code() == Code::Unavailable), "{errors:?}");
    let long = EnrolRequest { secret: vec![1; 100 << 10], public_key: key };
    anonymous.enrol(long).await.unwrap_err();
    wait_for_members(&fleet, 2).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn clients_with_wrong_credentials_get_an_error_that_explains_the_fix() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(2).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 2).await;
    let other = add_node(&mut fleet, 4, NodeSettings::default()).await;
    assert_output(
        as_user(&fleet, "eve", &format!("--addr {} cluster init --name other", address(4))),
        0,
        "context other",
    );

    // A user of another cluster, and a user whose cluster has been recreated.
    assert_output(
        as_user(&fleet, "eve", "app list"),
        1,
        "needs a client certificate, which a cluster admin can issue",
    );
    fleet.node_mut(other).kill();
    fleet.node_mut(other).wipe();
    fleet.node_mut(other).start().await;
    assert_output(
        as_user(&fleet, "bob", &format!("--addr {} cluster init --name new", address(4))),
        0,
        "context new",
    );
    let addr = format!("--addr {}", address(4));
    assert_output(
        as_user(&fleet, "eve", &format!("{addr} app list")),
        3,
        "cluster other; choose another `--context`",
    );

    // A node that is too old.
    let endpoint = Endpoint::from_static("http://198.18.0.1:7400");
    let mut old = ClusterClient::new(endpoint.connect().await.unwrap());
    let member = MemberSpec {
        name: "old".to_owned(),
        cluster_address: "198.18.0.254:7400".to_owned(),
        version: "0.4.0".to_owned(),
        ..MemberSpec::default()
    };
    let refused =
        old.admit(AdmitRequest { member: Some(member), ..AdmitRequest::default() }).await.unwrap_err();
    let expected =
        format!("node old runs 0.4.0, but {} works only with 0.5 or later", env!("CARGO_PKG_VERSION"));
    assert_eq!(refused.message(), expected);
}
