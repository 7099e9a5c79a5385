//! `flotilla dashboard`: opens the dashboard of a node, signed in as the user of the CLI.

mod browser;

use std::{net::SocketAddr, time::Duration};

use flotilla_api::v1::{SignInReply, SignInRequest, dashboard_client::DashboardClient};
use serde_json::json;

use crate::{
    client::{Client, dial},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize,
    output::Format,
};

/// Open the dashboard in your browser, with your own permissions
///
/// Without a desktop or $BROWSER, it prints the link. The link works once, within ten minutes, and the session lasts eight
/// hours. It needs no leader.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla dashboard
  flotilla dashboard --token      for curl --oauth2-bearer")]
pub(crate) struct Args {
    /// Print a token for the HTTP API of the same node instead, which is valid for ten minutes
    #[arg(long)]
    token: bool,
}

/// Where a node's dashboard is.
#[derive(Debug, PartialEq, Eq)]
struct Location {
    url: String,
    /// The command that makes `url` reachable, if the node listens only on its own loopback address.
    tunnel: Option<String>,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let (client, output) = (globals.client(), &globals.output);
    let (reply, Location { url, tunnel }) = sign_in(&client).await?;
    if args.token {
        output.emit("Token", || json!({ "token": reply.token, "url": url }), |_| reply.token.clone())?;
        return Ok(Exit::Done);
    }
    let link = format!("{url}#code={}", reply.code);
    let hint = match tunnel {
        Some(tunnel) => format!("The node serves it only on its own machine, so first run:  {tunnel}"),
        None if output.format == Format::Json => String::new(),
        None => match browser::open(&link).await {
            Ok(()) => {
                return output
                    .print(&format!("{} opened {url}", output.stdout.green("✓")))
                    .map(|()| Exit::Done);
            }
            Err(error) => format!("No browser was opened: {error}"),
        },
    };
    output.emit("Dashboard", || json!({ "url": link }), |_| link.clone())?;
    output.note(format!(
        "The link works once, within {}. {hint}",
        humanize::duration(Duration::from_millis(reply.ttl_ms))
    ));
    Ok(Exit::Done)
}

/// Opens the dashboard of a node on this machine. The browser's arguments, which other users can see, have only a code.
pub(crate) async fn open(client: &Client) -> Result<(), String> {
    let (reply, Location { url, .. }) = sign_in(client).await.map_err(|failure| failure.message)?;
    browser::open(&format!("{url}#code={}", reply.code)).await
}

async fn sign_in(client: &Client) -> Result<(SignInReply, Location), Failure> {
    let reply =
        client.read(async |channel| DashboardClient::new(channel).sign_in(SignInRequest {}).await).await?;
    let (host, _) = client.last_address().rsplit_once(':').unwrap_or_default();
    let location = locate(&reply, host, dial::is_local(client.last_address()).await);
    let location =
        location.ok_or_else(|| Failure::new(Exit::Failed, "the node has sent an invalid address"))?;
    Ok((reply, location))
}

/// `host` is the name under which the CLI has reached the node.
fn locate(reply: &SignInReply, host: &str, is_local: bool) -> Option<Location> {
    let (admin, cluster) =
        (reply.admin_listen.parse::<SocketAddr>().ok()?, reply.cluster_listen.parse::<SocketAddr>().ok()?);
    if admin.ip().is_loopback() {
        let tunnel = (!is_local).then(|| format!("ssh -L {admin}:{admin} {}", host.trim_matches(['[', ']'])));
        return Some(Location { url: format!("http://{admin}/"), tunnel });
    }
    let scheme = if reply.has_tls { "https" } else { "http" };
    let url = match admin.ip().is_unspecified() || admin.ip() == cluster.ip() {
        true => format!("{scheme}://{host}:{}/", admin.port()),
        false => format!("{scheme}://{admin}/"),
    };
    Some(Location { url, tunnel: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_leads_to_the_node_that_has_responded() {
        for (admin, has_tls, is_local, url, tunnel) in [
            ("127.0.0.1:7401", true, true, "http://127.0.0.1:7401/", None),
            (
                "127.0.0.1:7401",
                false,
                false,
                "http://127.0.0.1:7401/",
                Some("ssh -L 127.0.0.1:7401:127.0.0.1:7401 n1"),
            ),
            ("[::]:7401", false, false, "http://n1:7401/", None),
            ("10.0.0.11:7401", true, false, "https://n1:7401/", None),
            ("10.9.0.11:81", false, false, "http://10.9.0.11:81/", None),
        ] {
            let (admin_listen, cluster_listen) = (admin.to_owned(), "10.0.0.11:7400".to_owned());
            let reply = SignInReply { admin_listen, cluster_listen, has_tls, ..SignInReply::default() };
            let expected = Location { url: url.to_owned(), tunnel: tunnel.map(str::to_owned) };
            assert_eq!(locate(&reply, "n1", is_local), Some(expected));
        }
    }
}
