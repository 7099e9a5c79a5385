//! Test steps that change certificates, secrets and the cluster's CA. None of these changes starts a rollout.

use crate::production::{
    deployment::{Deployment, ISSUED_CERTIFICATES, flotilla, issued_certificate, try_flotilla, wait_until},
    oracle, pki,
};

/// Test step: renews the fleet's ACME certificate, the certificates issued by its internal CA, and the imported
/// certificates.
pub(super) async fn renew_certificates(deployment: &mut Deployment) {
    let shop = deployment.pki.renew_shop();
    flotilla("cert import shop --cert secrets/shop.pem").await;
    deployment.dashboard.certificate = deployment.pki.renew_dashboard();
    flotilla("cert import dashboard --cert secrets/dashboard.pem").await;
    let certificates = &mut deployment.expected.certificates;
    certificates.extend(["shop", "api", "files", "wiki"].map(|app| (app, shop.clone())));
    for (app, name) in ISSUED_CERTIFICATES {
        flotilla(&format!("cert renew {name}")).await;
        let renewed = wait_until(&format!("{name} is renewed"), async || {
            let certificate = issued_certificate(name).await;
            (certificate != certificates[app]).then_some(certificate).ok_or("the certificate is unchanged")
        })
        .await;
        certificates.insert(app, renewed);
    }
    wait_for_reload(deployment).await;
    deployment.dashboard.check(&deployment.nodes).await;
}

pub(super) async fn change_secrets(deployment: &mut Deployment) {
    deployment.expected.users += 1;
    pki::write_users(deployment.expected.users);
    flotilla("secret put users -f secrets/users").await;
    deployment.pki.write_staff_crl(deployment.expected.users);
    flotilla("secret put staff-crl -f secrets/staff-crl.pem").await;
    deployment.expected.certificates.insert("chat", deployment.pki.renew_chat());
    flotilla("secret put chat -f secrets/chat.pem").await;

    let refused = try_flotilla("secret put chat -f secrets/users").await;
    assert_ne!(refused.code, Some(0), "content that the app cannot use must be refused: {refused}");
    wait_for_reload(deployment).await;
}

pub(super) async fn rotate_ca(deployment: &mut Deployment) {
    flotilla("cluster ca rotate").await;
    oracle::check(deployment).await;
    flotilla("cluster ca rotate --finish").await;
    // A token stays valid for only two CA rotations, and a long test run may perform more.
    super::rollouts::renew_deployer_token().await;
}

/// Waits until all nodes have loaded a changed certificate or secret, which happens shortly after the CLI command
/// returns. Until then they must keep serving with the previous one.
async fn wait_for_reload(deployment: &Deployment) {
    wait_until("all nodes have loaded the change", async || probe_certificates(deployment).await).await;
}

/// Probes the TLS certificates of all nodes. Returns an error if a node presents an unexpected certificate or key, and
/// panics on any other failure.
async fn probe_certificates(deployment: &Deployment) -> anyhow::Result<()> {
    match oracle::probe_all(deployment).await {
        Err(error) if !error.is::<oracle::WrongKey>() => panic!("{error:#}"),
        result => result,
    }
}
