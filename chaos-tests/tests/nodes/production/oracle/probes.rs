//! Runs every test client directly against every live node, and checks the app version, TLS certificate and secrets
//! that the node uses.

use std::{fmt, fs, net::SocketAddrV4};

use anyhow::{Context as _, Result, ensure};
use flotilla_chaos_tests::{poll::eventually, process::SOON};
use futures_util::future::try_join_all;

use super::views::should_serve;
use crate::production::{
    clients::{self, CLIENTS, Client, Route, Session},
    deployment::Deployment,
    machine::{Machine, State},
    pki,
};

/// The error for a node that presents a different certificate, or accepts different passwords, than the test expects.
#[derive(Debug)]
pub(in crate::production) struct WrongKey(String);

impl fmt::Display for WrongKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub(in crate::production) async fn probe_all(deployment: &Deployment) -> Result<()> {
    let nodes = deployment.nodes.iter().filter(|node| should_serve(node));
    try_join_all(nodes.map(|node| probe_node(deployment, node))).await.map(drop)
}

pub(in crate::production) async fn probe_node(deployment: &Deployment, node: &Machine) -> Result<()> {
    let probes = async {
        try_join_all(CLIENTS.iter().map(|client| probe(deployment, node, client))).await?;
        check_passwords(deployment, node).await
    };
    probes.await.with_context(|| format!("a probe of {} failed", node.name))
}

async fn probe(deployment: &Deployment, node: &Machine, client: &Client) -> Result<()> {
    let Deployment { expected, placement, credentials, .. } = deployment;
    let Some(&assigned) = placement.get(client.app).and_then(|nodes| nodes.get(&node.name)) else {
        return Ok(());
    };
    let port = if client.port == 0 { assigned } else { client.port };
    let mut session =
        Session::new(Route::Node(SocketAddrV4::new(node.address, port)), client.port, credentials);
    client.run(&mut session).await?;

    let app = client.app;
    let certificate = expected.certificates.get(app).filter(|_| port != 80);
    ensure!(
        session.certificate.as_ref() == certificate,
        WrongKey(format!("{app} ({}) presents the wrong certificate", client.name))
    );
    let version = match &expected.canary {
        Some((canary, version)) if app == "shop" && *canary == node.name => Some(version),
        _ => expected.versions.get(app),
    };
    if let Some(&version) = version {
        ensure!(
            session.version == Some(version),
            "{app} serves version {:?}, expected {version}",
            session.version
        );
    }
    if (app, port, node.state) == ("www", 443, State::Up) {
        wait_for_access_log(node, &session).await;
    }
    Ok(())
}

/// Checks that a node accepts the current Basic auth password and rejects the previous one.
async fn check_passwords(deployment: &Deployment, node: &Machine) -> Result<()> {
    let current = deployment.expected.users;
    for (version, wanted) in [(current, 200), (current - 1, 401)] {
        let route = Route::Node(SocketAddrV4::new(node.address, 443));
        let (user, password) = pki::rotating_login(version);
        let status =
            clients::login(&mut Session::new(route, 443, &deployment.credentials), (user, &password)).await?;
        ensure!(status == wanted, WrongKey(format!("`{password}` gets status {status}, expected {wanted}")));
    }
    Ok(())
}

async fn wait_for_access_log(node: &Machine, session: &Session) {
    let (file, path) = (format!("{}/logs/www.log", node.disk()), format!("\"/{}/0\"", session.id));
    eventually(&format!("{file} has the probe"), SOON, async || {
        fs::read_to_string(&file).unwrap_or_default().contains(&path).then_some(()).ok_or("it is missing")
    })
    .await;
}
