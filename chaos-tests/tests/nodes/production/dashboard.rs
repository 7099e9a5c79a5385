//! An operator who signs in to the dashboard with OpenID Connect, and uses one session on all nodes.

use std::sync::Arc;

use anyhow::ensure;
use rustls::{RootCertStore, pki_types::CertificateDer};
use serde_json::Value;
use tokio::net::TcpStream;

use super::{deployment::wait_until, machine::Machine, targets::SSO_ADDRESS};
use crate::oidc::user_agent::{Page, UserAgent};

pub(super) const HOST: &str = "fleet.example.com";
pub(super) const URL: &str = "https://fleet.example.com:7401";

/// A test client that simulates the browser of a dashboard user.
pub(super) struct Dashboard {
    /// The certificate that the admin port of every node is expected to present.
    pub(super) certificate: CertificateDer<'static>,
    browser: UserAgent,
}

impl Dashboard {
    pub(super) fn new(certificate: CertificateDer<'static>, roots: &Arc<RootCertStore>) -> Self {
        let (hosts, roots) =
            ([("sso.internal".to_owned(), SSO_ADDRESS.into())].into(), Some(Arc::clone(roots)));
        Self { certificate, browser: UserAgent { hosts, roots, ..UserAgent::default() } }
    }

    pub(super) async fn sign_in(&mut self, node: &Machine) {
        self.switch_to(node).await;
        let page = self.browser.log_in(&format!("{URL}/oauth2/login"), "ann").await;
        assert_eq!(page.status, 200, "{page:?}");
    }

    /// Checks that the user's dashboard session has ended, and that signing in again succeeds without showing the
    /// OpenID provider's login form.
    pub(super) async fn sign_in_again(&mut self, node: &Machine) {
        self.switch_to(node).await;
        assert_eq!(self.get("/v1/apps").await.status, 401);
        let page = self.browser.open(&format!("{URL}/oauth2/login")).await;
        assert_eq!((page.status, page.url), (200, format!("{URL}/")));
    }

    /// Checks that every running node accepts the test user's dashboard session on the first attempt, and grants the
    /// `admin` role that the user's group maps to.
    pub(super) async fn check(&mut self, nodes: &[Machine]) {
        for node in nodes.iter().filter(|node| node.is_running()) {
            self.switch_to(node).await;
            let page = self.get("/v1/me").await;
            let me: Value = serde_json::from_str(&page.body).unwrap_or_default();
            assert!(
                me["ssoUser"] == "oidc:ann@example.com" && me["role"] == "admin",
                "{}: {page:?}",
                node.name
            );
        }
    }

    /// Directs the test browser's subsequent requests to `node`, and waits until that node's admin port presents the
    /// expected certificate.
    async fn switch_to(&mut self, node: &Machine) {
        self.browser.hosts.insert(HOST.to_owned(), node.address.into());
        wait_until(&format!("{} has the dashboard's certificate", node.name), async || {
            let stream = TcpStream::connect((node.address, 7401)).await?;
            let stream = self.browser.tls_connector()?.connect(HOST.try_into()?, stream).await?;
            let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            ensure!(presented == Some(&self.certificate), "it presents another certificate");
            Ok(())
        })
        .await;
    }

    async fn get(&mut self, path: &str) -> Page {
        self.browser.get(&format!("{URL}{path}"), &[]).await
    }
}
