//! Tests what a login keeps across a rollout and an upgrade, and the rotation of a client secret in a file.

use flotilla_chaos_tests::{
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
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
    fleet.add(NodeSettings { extra_config, drain: "30s".to_owned(), ..NodeSettings::default() }).await;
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
    // This request stays with the old process, which gets its body after the upgrade.
    let mut early = TcpStream::connect(site.fleet.node(0).port(8080)).await.unwrap();
    let head = format!(
        "POST /oauth2/backchannel-logout HTTP/1.1\r\nhost: wiki.example:8080\r\nconnection: close\r\n\
         content-type: application/x-www-form-urlencoded\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n",
        logout.len()
    );
    early.write_all(head.as_bytes()).await.unwrap();
    timeout(SOON, early.peek(&mut [0])).await.unwrap().unwrap();
    site.fleet.cli(["node", "upgrade", "-f", config.to_str().unwrap()]).await.assert_exit(0);
    early.write_all(logout.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(SOON, early.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.contains("HTTP/1.1 200"), "{response}");
    drop(early);
    site.fleet.wait_until_settled().await;
    site.wait_for_status(0, &bob, 401).await;
    let page = site.visitor(0).post(&format!("{WIKI}/oauth2/backchannel-logout"), &logout).await;
    assert_eq!(page.status, 200, "{page:?}");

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
