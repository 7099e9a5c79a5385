//! Tells systemd that the node serves and that it is alive, if systemd listens (sd_notify(3)).
//!
//! The main process of the service is always the first one, see `upgrade::supervisor`. Systemd neither waits for the end of a
//! process that it did not start nor notices it, so `MAINPID=` would end a node that was upgraded without a drain.

use std::{
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

use tokio::time::{interval, timeout};
use tracing::warn;

use super::NodeContext;

/// How long systemd waits at most for apps that this node served before. One that takes longer must not keep a machine
/// from starting; `/readyz` goes on telling balancers about it.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Signs of life in the time after which systemd believes a node dead.
const PINGS_PER_TIMEOUT: u32 = 3;

/// Whether systemd listens, because the unit has `Type=notify` or `NotifyAccess=`.
pub(super) fn is_enabled() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Tells systemd that the node has started, once it serves what it served before, and then gives signs of life. There
/// are none while a traffic thread stands still.
pub(super) async fn run(shared: NodeContext) -> anyhow::Result<()> {
    if let Ok(caught_up) = timeout(READY_TIMEOUT, shared.wait_until_caught_up()).await {
        caught_up?;
    }
    notify("READY=1");
    let watchdog_usec = std::env::var("WATCHDOG_USEC").ok().and_then(|micros| micros.parse().ok());
    let Some(watchdog_timeout) = watchdog_usec.filter(|micros| *micros > 0).map(Duration::from_micros) else {
        return std::future::pending().await;
    };
    let mut ticker = interval(watchdog_timeout / PINGS_PER_TIMEOUT);
    loop {
        ticker.tick().await;
        if shared.proxy.stalled_for() < watchdog_timeout / 2 {
            notify("WATCHDOG=1");
        }
    }
}

fn notify(text: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let path = path.as_encoded_bytes();
    let address = match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(String::from_utf8_lossy(path).as_ref()),
    };
    // A systemd that does not read must not hold the node up.
    let sent = address.and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        socket.send_to_addr(text.as_bytes(), &address)
    });
    if let Err(err) = sent {
        warn!(error = %err, text, "systemd was not told, and may take this node for dead");
    }
}
