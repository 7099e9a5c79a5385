//! Forward auth with a real oauth2-proxy, which signs users in at a real provider.

use flotilla_chaos_tests::{peers, poll::eventually, process::SOON};
use tokio::{net::TcpStream, process::Command};

use super::{
    FIELDS, Site, WIKI,
    provider::{CLIENT_SECRET, Client},
    received,
};

#[tokio::test]
#[ignore = "long scenario"]
async fn a_session_of_oauth2_proxy_outlives_the_rotation_of_its_refresh_token() {
    let Some(program) = peers::program("oauth2-proxy") else { return };
    let callback = format!("{WIKI}/oauth2/callback");
    let Some(site) = Site::start(&[Client::new("gate", &callback)]).await else { return };
    let (address, issuer) = (format!("{}:4180", site.fleet.spare_address(0)), &site.provider.issuer);
    let arguments = format!(
        "--http-address={address} --provider=oidc --oidc-issuer-url={issuer} --client-id=gate --client-secret={CLIENT_SECRET} \
         --redirect-url={callback} --code-challenge-method=S256 --email-domain=* --cookie-secret=0123456789abcdef \
         --cookie-secure=false --cookie-refresh=1s --reverse-proxy --set-xauthrequest --skip-provider-button \
         --upstream=static://202 --request-logging=false --whitelist-domain=wiki.example:8080"
    );
    let _service =
        Command::new(program).args(arguments.split(' ')).env_clear().kill_on_drop(true).spawn().unwrap();
    eventually("oauth2-proxy listens", SOON, async || TcpStream::connect(&address).await).await;
    let settings = format!(
        r#"
        [app.access.forward]
        targets = ["{address}"]
        copy = ["x-auth-request-email"]
        timeout = "10s"
        [app.pool.login]
        targets = ["{address}"]
        [[app.route]]
        match.path_prefix = "/oauth2"
        pool = "login"
        access.inherit = false"#
    );
    let spec = site.fleet.file("wiki.toml", &site.app("wiki", 8080, &settings));
    site.fleet.cli(["app", "apply", "-f", &spec]).await.assert_exit(0);
    let mut agent = site.log_in(0, "ann").await;
    // With the first cookie, the second refresh would reuse a token, and the provider would end the session.
    eventually("the tokens are refreshed twice", SOON, async || {
        let page = agent.get(FIELDS, &[("x-auth-request-email", "forged")]).await;
        assert_eq!(received(&page, "x-auth-request-email"), ["ann@example.com"]);
        let counters = site.provider.counters().await;
        assert_eq!(counters.rejected, 0);
        anyhow::ensure!(counters.refreshes >= 2, "{counters:?}");
        Ok(())
    })
    .await;
}
