//! Tests the OpenID Connect login of apps on real nodes, against a real provider.

use std::{net::SocketAddr, time::Duration};

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use flotilla_test_tls::Cert;

use self::{
    provider::{CLIENT_SECRET, Client, Provider},
    user_agent::{Page, UserAgent},
};
use crate::PROGRAM;

mod access;
mod browser;
mod glewlwyd;
mod oauth2_proxy;
pub(crate) mod provider;
mod refresh;
mod sessions;
mod state;
pub(crate) mod user_agent;

const HOST: &str = "wiki.example";
/// The web origin (scheme, host and port) of the test app `wiki`.
const WIKI: &str = "http://wiki.example:8080";
/// The URL at which the backend of the test app `wiki` echoes the request headers.
const FIELDS: &str = "http://wiki.example:8080/fields";
/// The access token lifetime of test sessions that must soon be refreshed, in seconds.
const SHORT_LIFETIME: u32 = 2;
/// The access token lifetime of test sessions that must not be refreshed, in seconds.
const LONG_LIFETIME: u32 = 3_600;

/// The fixture of the OpenID Connect tests: a three-node cluster, an OpenID provider with the registered client `wiki`,
/// and an upstream server for the test apps.
struct Site {
    fleet: TestFleet,
    provider: Provider,
    target: origin::Http,
}

impl Site {
    /// Starts a test cluster and an OpenID provider, and stores the OAuth client secret as the cluster secret `oidc`.
    /// The provider gets the OAuth client `wiki` and the additional `clients`. Returns `None` if the test is skipped.
    async fn start(clients: &[Client]) -> Option<Self> {
        let fleet = TestFleet::start(PROGRAM, 3).await;
        let wiki = Client {
            post_logout_redirect_uris: vec![format!("{WIKI}/public/bye")],
            backchannel_logout_uri: Some(format!(
                "http://{}/oauth2/backchannel-logout",
                fleet.node(0).port(8080)
            )),
            ..Client::new("wiki", &format!("{WIKI}/oauth2/callback"))
        };
        let address = SocketAddr::from((fleet.spare_address(0), 9000));
        let provider = Provider::start(address, &[clients, &[wiki]].concat()).await?;
        let site = Self { fleet, provider, target: origin::Http::start("wiki") };
        site.put_secret("oidc", CLIENT_SECRET).await;
        Some(site)
    }

    async fn put_secret(&self, name: &str, value: &str) {
        self.fleet.cli(["secret", "put", name, "-f", &self.fleet.file(name, value)]).await.assert_exit(0);
    }

    /// Returns the TOML lines for an `oidc` settings table that configure the client `id` of the test's OpenID
    /// provider.
    fn client_settings(&self, id: &str) -> String {
        format!(
            "issuer = {:?}\nclient_id = {id:?}\nclient_secret = \"secret:oidc\"\nscopes = [\"email\", \"profile\", \"groups\"]\n",
            self.provider.issuer
        )
    }

    /// Returns the spec of an HTTP app that listens on `port` and forwards to the test's upstream server. `more` is
    /// additional TOML for the spec.
    fn app(&self, name: &str, port: u16, more: &str) -> String {
        spec::app(name, &format!("\"http:{port}\""), &[self.target.address()], more)
    }

    /// Returns the spec of the test app `wiki`, which requires an OpenID Connect login by a user in the group `staff`,
    /// except for paths below `/public`. `more` holds additional TOML tables for the spec.
    fn wiki(&self, more: &str) -> String {
        let settings = self.client_settings("wiki");
        let tables = format!(
            r#"
            [app.access.oidc]
            {settings}
            logout_redirect = "/public/bye"
            require = {{ groups = ["staff"] }}
            headers = {{ x-user = "{{claim.email}}", x-nickname = "{{claim.nickname}}", x-phone = "{{claim.phone}}" }}
            [[app.route]]
            match = {{ path_prefix = "/public" }}
            rewrite = {{ strip_prefix = "/public" }}
            access = {{ inherit = false }}
            {more}"#
        );
        self.app("wiki", 8080, &tables)
    }

    /// Returns a client without cookies whose requests go to the node at index `node`.
    fn visitor(&self, node: usize) -> UserAgent {
        self.via(node, &UserAgent::default())
    }

    /// Returns a client with a copy of the cookies of `agent`, whose requests go to the node at index `node`.
    fn via(&self, node: usize, agent: &UserAgent) -> UserAgent {
        let hosts = [(HOST.to_owned(), self.fleet.node(node).port(8080).ip())].into();
        UserAgent { hosts, ..agent.clone() }
    }

    /// Completes an OpenID Connect login as `account` to the test app `wiki` on one node. Returns the simulated
    /// browser, which has the session cookie but has not used it yet.
    async fn log_in(&self, node: usize, account: &str) -> UserAgent {
        let mut agent = self.visitor(node);
        let callback = agent.authorize(FIELDS, account).await;
        assert_eq!(agent.get(&callback, &[]).await.location(), FIELDS);
        agent
    }

    /// Signs accounts in to the app `wiki`, and waits until the tokens of all these sessions are due to be refreshed.
    async fn log_in_until_due<const N: usize>(&self, accounts: [&str; N]) -> [UserAgent; N] {
        self.provider.set_token_lifetime(SHORT_LIFETIME).await;
        let mut agents = Vec::new();
        for account in accounts {
            agents.push(self.log_in(0, account).await);
        }
        self.provider.set_token_lifetime(LONG_LIFETIME).await;
        outlive_short_tokens().await;
        agents.try_into().ok().unwrap()
    }

    /// Asserts that every running node responds with `status` when the test user agent `agent` requests the app `wiki`
    /// with its cookies.
    async fn assert_status(&self, agent: &UserAgent, status: u16) {
        for node in (0..3).filter(|node| self.fleet.node(*node).is_running()) {
            let page = self.via(node, agent).get(FIELDS, &[]).await;
            assert_eq!(page.status, status, "node {node}: {page:?}");
        }
    }

    /// Waits until `node` responds with `status` to a request to the test app `wiki` that carries the cookies of the
    /// HTTP client `agent`.
    async fn wait_for_status(&self, node: usize, agent: &UserAgent, status: u16) {
        eventually(&format!("node {node} responds with {status}"), SOON, async || {
            let page = self.via(node, agent).send("GET", FIELDS, &[], "").await?;
            anyhow::ensure!(page.status == status, "{page:?}");
            Ok(())
        })
        .await;
    }
}

/// Sleeps until all short-lived tokens that the test's OpenID provider has issued have expired. The test cannot poll
/// for this, because each request would refresh the tokens.
async fn outlive_short_tokens() {
    tokio::time::sleep(Duration::from_secs(SHORT_LIFETIME.into())).await;
}

/// Returns the values of the request header `name` as the test backend received them. `page` is the response from the
/// backend's `/fields` endpoint, which echoes request headers.
fn received<'a>(page: &'a Page, name: &str) -> Vec<&'a str> {
    assert_eq!(page.status, 200, "{page:?}");
    page.body.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
}

/// Creates a CA. Returns its certificate, and a certificate for `host` followed by its key, both in PEM.
fn issue_certificate(host: &str) -> (String, String) {
    let ca = Cert::ca("test CA");
    (ca.pem(), ca.issue(&[host]).pem_with_key())
}
