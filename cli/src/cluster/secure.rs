//! `flotilla cluster secure` turns on mTLS and authentication in a cluster that runs without them.

use std::time::Duration;

use flotilla_api::{
    state::TrustState,
    v1::{SecureReply, SecureRequest, secure_request::Step},
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::recovery_key;
use crate::{
    client::{
        Client, cluster,
        key::{IssuedCredentials, UserKey},
        store::Contexts,
    },
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Enable mTLS on an insecure cluster without downtime
///
/// Every node gets a certificate and connects to the others over TLS. Once all nodes are reachable that way, the
/// cluster is secured (mTLS): from then on, users and programs on other machines also need certificates. Yours is saved
/// in ~/.config/flotilla, with the recovery key that backups need. Until that last step no client is rejected, and --undo cancels the process.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla --addr 10.0.0.1 cluster secure
  flotilla cluster secure --prepare         stops before the last step
  flotilla cluster secure --undo")]
pub(crate) struct Args {
    /// Issue certificates to the nodes, but do not require them yet
    #[arg(long)]
    prepare: bool,
    /// Cancel an unfinished change to mTLS and leave the cluster insecure
    #[arg(long, conflicts_with = "prepare")]
    undo: bool,
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let client = globals.client();
    match (client.cluster_status().await?.trust(), args.undo) {
        (Some(trust @ TrustState::Open), true) | (Some(trust @ TrustState::Closed), false) => {
            return report(globals, trust, false);
        }
        (_, _) => {}
    }
    if args.undo {
        let reply = send_step(&client, globals, Step::Reopen, Vec::new()).await?;
        Contexts::load().remove_cluster(&reply.cluster_id)?;
        return report(globals, TrustState::Open, true);
    }
    let key = UserKey::generate()?;
    let begin_reply = send_step(&client, globals, Step::Begin, key.public_key_der()).await?;
    let mut addresses = vec![client.first_address().to_owned()];
    addresses
        .extend(begin_reply.addresses.iter().filter(|address| *address != client.first_address()).cloned());
    let save_context = |is_insecure| {
        key.save_context(&IssuedCredentials {
            cluster: &begin_reply.cluster_id,
            name: &begin_reply.cluster_name,
            user: "admin",
            is_insecure,
            addresses: addresses.clone(),
            ca_certificate: &begin_reply.authority,
            certificate: &begin_reply.certificate,
        })
    };
    let context_name = save_context(true)?;
    globals.output.note(format!("Your certificate is saved as context {context_name}"));
    if args.prepare {
        return report(globals, TrustState::Securing, true);
    }
    // A new client picks up the certificate, which is needed because the cluster requires mTLS after the last step.
    let client = globals.client();
    let deadline = Instant::now() + globals.request_timeout();
    let mut last_waiting = Vec::new();
    loop {
        let waiting = send_step(&client, globals, Step::Close, Vec::new()).await?.waiting;
        if waiting.is_empty() {
            save_context(false)?;
            recovery_key::ensure_or_postpone(&begin_reply.cluster_name, globals, &globals.client()).await;
            return report(globals, TrustState::Closed, true);
        }
        if Instant::now() > deadline {
            return Err(Failure::new(
                Exit::Failed,
                format!("the cluster is still insecure: {}", waiting.join("; ")),
            )
            .help(
                "run `flotilla cluster secure` to continue, or `flotilla cluster secure --undo` to cancel",
            ));
        }
        if waiting != last_waiting {
            waiting.iter().for_each(|waiting| globals.output.note(format!("waiting: {waiting}")));
            last_waiting = waiting;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn send_step(
    client: &Client,
    globals: &GlobalArgs,
    step: Step,
    public_key: Vec<u8>,
) -> Result<SecureReply, Failure> {
    let request = SecureRequest { step: step.into(), public_key };
    client
        .write(globals.request_timeout(), async |channel| cluster(channel).secure(request.clone()).await)
        .await
}

fn report(globals: &GlobalArgs, trust: TrustState, is_changed: bool) -> Result<Exit, Failure> {
    globals.output.emit_change(
        is_changed,
        "ClusterSecured",
        || json!({ "trust": trust.name() }),
        |style| {
            let message = match trust {
                TrustState::Closed => "the cluster is secured (mTLS)",
                TrustState::Securing => "every node gets a certificate, but mTLS is not required yet",
                TrustState::Open => "the cluster stays insecure",
            };
            format!("{} {message}", style.green("✓"))
        },
    )?;
    Ok(Exit::Done)
}
