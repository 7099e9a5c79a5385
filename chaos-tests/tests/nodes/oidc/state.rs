//! Tests what a login keeps across a rollout and an upgrade, and the rotation of a client secret in a file.

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};

use super::{
    FIELDS, Site, WIKI,
    provider::{CLIENT_SECRET, Client, Mode, Provider},
};
use crate::PROGRAM;

const DASHBOARD: &str = "http://fleet.example:7401";

#[tokio::test]
#[ignore = "long scenario"]
async fn a_client_secret_file_is_reloaded_and_the_providers_keys_outlive_a_rollout_and_an_upgrade() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let clients = [("wiki", WIKI), ("fleet", DASHBOARD)];
    let clients = clients.map(|(id, url)| Client::new(id, &format!("{url}/oauth2/callback")));
    let Some(provider) = Provider::start((fleet.spare_address(0), 9000).into(), &clients).await else {
        return;
    };
    let file = fleet.file("client-secret", CLIENT_SECRET);
    let extra_config = format!(
        "[admin.oidc]\nexternal_url = '{DASHBOARD}'\nissuer = '{}'\nclient_id = 'fleet'\nclient_secret = '{file}'\n\
         scopes = ['email', 'groups']\nroles = [{{ group = 'staff', role = 'viewer' }}]",
        provider.issuer
    );
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.wait_until_settled().await;
    let site = Site { fleet, provider, target: origin::Http::start("wiki") };
    let apply = async |more: &str| {
        site.fleet.apply(&site.wiki(more).replace("secret:oidc", &file)).await.assert_exit(0);
    };
    apply("[[app.route]]").await;
    let (mut ann, bob) = (site.log_in(0, "ann").await, site.log_in(0, "bob").await);
    ann.hosts.insert("fleet.example".to_owned(), site.fleet.node(0).admin_address().ip());
    let mut admin = ann.clone();
    admin.cookies = Default::default();
    assert_eq!(admin.log_in(&format!("{DASHBOARD}/oauth2/login"), "ann").await.status, 200);
    let logout = format!("logout_token={}", site.provider.logout_token("wiki", "bob").await);

    site.provider.set_mode(Mode::Failing).await;
    apply("[[app.route]]\nrequest_headers = { set = { x-version = '2' } }").await;
    let config = site.fleet.directory().join(site.fleet.node(0).name()).join("node.toml");
    site.fleet.cli(["node", "upgrade", "-f", config.to_str().unwrap()]).await.assert_exit(0);
    site.fleet.wait_until_settled().await;
    // The old process accepts connections for a moment longer, and refuses logouts.
    let page = eventually("the new process responds", SOON, async || {
        let page = site.visitor(0).post(&format!("{WIKI}/oauth2/backchannel-logout"), &logout).await;
        if page.body.contains("shutting down") { Err(page.body) } else { Ok(page) }
    })
    .await;
    assert_eq!(page.status, 200, "{page:?}");
    site.wait_for_status(0, &bob, 401).await;

    for (secret, status) in [(CLIENT_SECRET, 200), ("another", 401)] {
        site.fleet.file("client-secret", &format!("{secret}\n"));
        for (user, url) in [(&ann, FIELDS), (&admin, &format!("{DASHBOARD}/v1/apps"))] {
            eventually(&format!("{url} responds with {status}"), SOON, async || {
                let page = user.clone().get(url, &[]).await;
                if page.status == status { Ok(()) } else { Err(page.status) }
            })
            .await;
        }
    }
}
