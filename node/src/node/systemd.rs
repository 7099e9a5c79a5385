//! Sends readiness and watchdog notifications to systemd (sd_notify(3)).
//!
//! A binary upgrade starts a new node process, but the process that systemd started remains the service's main process,
//! as a supervisor (see `upgrade::supervisor`). Reporting the new process with `MAINPID=` would not work. systemd does
//! not wait for the exit of a process that it did not start, so when stopping the service it would not give the node
//! time to drain its connections.

use std::{
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

use tokio::time::{interval, timeout};
use tracing::warn;

use crate::api::context::NodeContext;

/// How long a restarted node waits for its apps to serve again before it notifies systemd that it is ready. The limit
/// keeps a slow app from blocking the machine's boot. `/readyz` still reports such an app to load balancers.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of pings sent to the systemd watchdog per watchdog timeout.
const PINGS_PER_TIMEOUT: u32 = 3;
/// Time for the node to exit after its last session has closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether systemd expects notifications, because the unit has `Type=notify` or `NotifyAccess=`.
pub(super) fn is_enabled() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Notifies systemd of readiness once the node serves its last saved configuration, and then pings the systemd
/// watchdog. No pings are sent while a worker thread is stalled.
pub(super) async fn run(shared: NodeContext) -> anyhow::Result<()> {
    if let Ok(caught_up) = timeout(READY_TIMEOUT, shared.wait_until_caught_up()).await {
        caught_up?;
    }
    report_ready();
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

pub(super) fn report_ready() {
    notify("READY=1");
}

/// Keeps systemd from killing a node whose settings let its stop take `limit`, whatever the unit's `TimeoutStopSec`.
pub(super) fn extend_timeout(limit: Duration) {
    notify(&format!("EXTEND_TIMEOUT_USEC={}", limit.saturating_add(EXIT_TIMEOUT).as_micros()));
}

/// Sets the line that `systemctl status` shows.
pub(super) fn set_status(text: &str) {
    notify(&format!("STATUS={text}"));
}

fn notify(text: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let path = path.as_encoded_bytes();
    let address = match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(String::from_utf8_lossy(path).as_ref()),
    };
    // Non-blocking, so that a full socket buffer cannot stall the node.
    let sent = address.and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        socket.send_to_addr(text.as_bytes(), &address)
    });
    if let Err(err) = sent {
        warn!(error = %err, text, "failed to notify systemd; it may consider this node dead");
    }
}
