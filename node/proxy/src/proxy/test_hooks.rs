//! Methods that inject faults. They exist only with the feature `test-hooks`.

use std::{net::IpAddr, time::Duration};

use tokio::sync::oneshot;

use super::{Proxy, tcp_port_key};
use crate::event_loop::WorkerCommand;

impl Proxy {
    /// For tests of drift detection: routes a port to another prepared generation of its app.
    #[doc(hidden)]
    pub fn inject_wrong_generation(&self, address: IpAddr, port: u16, app: &str, generation: u64) -> bool {
        self.0.state().inject_wrong_generation(tcp_port_key(address, port), app, generation)
    }

    /// Makes a worker thread stop accepting connections on a port, to test that the proxy detects such drift from its
    /// configuration.
    #[doc(hidden)]
    pub fn inject_closed_listener(&self, address: IpAddr, port: u16, worker: usize) {
        if let Some(listener_id) = self.0.state().listener_id(tcp_port_key(address, port)) {
            let (done, _receiver) = oneshot::channel();
            self.0.command(worker, WorkerCommand::Close { listener_id, done });
        }
    }

    /// Blocks a worker thread for the given time, to test the watchdog that detects stalled workers.
    #[doc(hidden)]
    pub fn stall_worker(&self, worker: usize, time: Duration) {
        self.0.command(worker, WorkerCommand::Stall { time });
    }

    /// For tests of listener restarts: makes the accept task of a port on one worker panic.
    #[doc(hidden)]
    pub fn fail_listener(&self, address: IpAddr, port: u16, worker: usize) {
        if let Some(listener_id) = self.0.state().listener_id(tcp_port_key(address, port)) {
            self.0.command(worker, WorkerCommand::InjectAcceptPanic { listener_id });
        }
    }

    /// Makes a worker thread panic once, the next time that it reaches the failpoint `name`.
    #[doc(hidden)]
    pub async fn arm_failpoint(&self, worker: usize, name: &'static str) {
        let (done, armed) = oneshot::channel();
        self.0.command(worker, WorkerCommand::ArmFailpoint { name, done });
        let _dropped_when_armed = armed.await;
    }
}
