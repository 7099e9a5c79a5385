//! Tests `tls.ciphers` and `tls.groups` with OpenSSL as the client.

use std::process::Stdio;

use tokio::process::Command;

use crate::{
    any_client::{Site, VERSIONS},
    peers::program,
    support::*,
};

#[tokio::test]
async fn a_handshake_needs_a_listed_suite_and_group() {
    let Some(openssl) = program("openssl") else { return };
    let origin = Origin::mirror().await;
    let listener = "tls.ciphers = ['ECDHE-ECDSA-CHACHA20-POLY1305', 'TLS_AES_128_GCM_SHA256']
        tls.groups = ['prime256v1', 'P-384']";
    let site = Site::with_spec(&origin, listener, "").await;
    for (offer, is_accepted) in [
        ("-tls1_2 -cipher ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-ECDSA-CHACHA20-POLY1305", true),
        ("-tls1_2 -cipher ECDHE-ECDSA-AES256-GCM-SHA384", false),
        ("-tls1_3", true),
        ("-tls1_3 -ciphersuites TLS_AES_256_GCM_SHA384", false),
        ("-tls1_3 -groups x25519:secp384r1", true),
        ("-tls1_3 -groups x25519", false),
    ] {
        let mut command = Command::new(&openssl);
        command.args(["s_client", "-servername", "web.test", "-connect", &site.listen.to_string()]);
        let output = command.args(offer.split(' ')).stdin(Stdio::null()).output().await.unwrap();
        assert_eq!(output.status.success(), is_accepted, "{offer}: {output:?}");
    }
    for version in VERSIONS {
        assert_eq!(site.client(version).await.get("/", &[]).await.status, 200);
    }
}

#[tokio::test]
async fn a_client_without_the_post_quantum_group_gets_x25519() {
    let Some(openssl) = program("openssl") else { return };
    let origin = Origin::mirror().await;
    let site = Site::with_spec(&origin, "", "").await;
    let mut command = Command::new(&openssl);
    command.args(["s_client", "-servername", "web.test", "-connect", &site.listen.to_string()]);
    command.args(["-groups", "x25519:prime256v1:secp384r1"]).stdin(Stdio::null());
    let report = String::from_utf8(command.output().await.unwrap().stdout).unwrap();
    assert!(report.contains("Temp Key: X25519,"), "{report}");
}
