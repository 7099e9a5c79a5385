//! Keeps client certificate revocation working for the connections that the old process of a binary upgrade is still
//! draining.
//!
//! The old process is no longer a cluster member, so it gets no new secrets or specs. Instead, the new process
//! publishes its client CAs and CRLs on a local socket, as lines of JSON, and the old process enforces them. If another
//! upgrade follows, the old process reconnects to the newest process.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flotilla_proxy::{ClientPolicies, ClientPolicy, Proxy};
use flotilla_spec::ClientAuth;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::{debug, error, warn};

use crate::host::local_socket::{address, check_peer_uid, listen};

/// Name of the local socket on which, after a binary upgrade, the new process sends updated client CAs and CRLs to the
/// old processes that are still draining connections.
const SOCKET: &str = "client-policies";
/// How often the new process of a binary upgrade checks whether its client CAs and CRLs have changed. It sends changes
/// to the old processes that are still draining connections. Also the retry delay after a failure.
const INTERVAL: Duration = Duration::from_millis(250);

/// The updated mTLS client certificate policy (CAs and CRLs) of one port. After a binary upgrade, the new process sends
/// it to the old one, which is still draining its connections. The two may be of different versions, so unknown fields
/// are ignored.
#[derive(Serialize, Deserialize)]
struct Update {
    app: String,
    address: SocketAddr,
    is_optional: bool,
    /// The CA bundle for verifying mTLS client certificates, in base64.
    ca: String,
    /// The certificate revocation lists for mTLS client certificates, in base64.
    crls: Option<String>,
}

/// Sends the client certificate policies (CAs and CRLs) of `proxy` to each old process that connects while it drains
/// its connections after a binary upgrade. Runs until the future is dropped.
pub(in super::super) async fn publish(data_dir: PathBuf, proxy: Proxy) -> anyhow::Result<()> {
    let listener = match listen(&data_dir, SOCKET) {
        Ok(listener) => listener,
        Err(error) => {
            warn!(%error, "failed to listen for draining processes: they will not see new client CAs and CRLs");
            return std::future::pending().await;
        }
    };
    let mut subscribers = JoinSet::new();
    loop {
        // Cancel-safe: listeners and JoinSets lose nothing.
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => drop(subscribers.spawn(send_updates(stream, proxy.clone()))),
                Err(_) => sleep(INTERVAL).await,
            },
            Some(ended) = subscribers.join_next() => if let Err(error) = ended? {
                debug!(%error, "failed to send client policies to a draining process");
            },
        }
    }
}

/// After a binary upgrade, keeps the client CAs and CRLs of the old, draining process in sync with those of the new
/// process, so that revocation still applies to its connections. Runs until the future is dropped.
pub(super) async fn follow(data_dir: &Path, proxy: &Proxy) -> ! {
    loop {
        // There is no publisher during the next upgrade, or after a stop.
        if let Err(error) = receive_updates(data_dir, proxy).await {
            debug!(
                error = format!("{error:#}"),
                "failed to receive client policies from the serving process"
            );
        }
        sleep(INTERVAL).await;
    }
}

async fn send_updates(mut stream: UnixStream, proxy: Proxy) -> io::Result<()> {
    check_peer_uid(&stream, geteuid().as_raw())?;
    let mut sent = ClientPolicies::new();
    loop {
        let current = proxy.client_policies();
        for ((app, address), policy) in
            current.iter().filter(|(port, policy)| sent.get(*port) != Some(*policy))
        {
            let mut line = serde_json::to_vec(&Update::new(app, *address, policy))?;
            line.push(b'\n');
            stream.write_all(&line).await?;
        }
        sent = current;
        // A subscriber sends nothing, so a read completes only when it disconnects.
        if timeout(INTERVAL, stream.read_u8()).await.is_ok() {
            return Ok(());
        }
    }
}

async fn receive_updates(data_dir: &Path, proxy: &Proxy) -> anyhow::Result<()> {
    let stream = UnixStream::connect_addr(&address(data_dir, SOCKET)?.into()).await?;
    check_peer_uid(&stream, geteuid().as_raw())?;
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await? {
        let proxy = proxy.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || enforce(&proxy, &line)).await? {
            error!(
                error = format!("{error:#}"),
                "failed to apply a new client CA or CRL to draining connections"
            );
        }
    }
    Ok(())
}

fn enforce(proxy: &Proxy, line: &str) -> anyhow::Result<()> {
    let Update { app, address, is_optional, ca, crls } = serde_json::from_str(line)?;
    let policy = ClientPolicy {
        mode: if is_optional { ClientAuth::Optional } else { ClientAuth::Require },
        ca: STANDARD.decode(ca)?,
        crls: crls.map(|crls| STANDARD.decode(crls)).transpose()?,
    };
    let enforced = proxy.enforce_client_policy(&app, address, policy);
    enforced.map_err(anyhow::Error::msg).with_context(|| format!("app {app}"))
}

impl Update {
    fn new(app: &str, address: SocketAddr, policy: &ClientPolicy) -> Self {
        Self {
            app: app.to_owned(),
            address,
            is_optional: policy.mode == ClientAuth::Optional,
            ca: STANDARD.encode(&policy.ca),
            crls: policy.crls.as_ref().map(|crls| STANDARD.encode(crls)),
        }
    }
}
