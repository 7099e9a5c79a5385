//! Checks that every node spreads the datagrams of one sender over both syslog servers.

use flotilla_chaos_tests::process::SOON;
use tokio::{net::UdpSocket, time::timeout};

use super::views::should_serve;
use crate::production::deployment::Deployment;

pub(super) async fn check(deployment: &Deployment) {
    for node in deployment.nodes.iter().filter(|node| should_serve(node)) {
        let (sender, servers) = (UdpSocket::bind("10.0.0.100:0").await.unwrap(), &deployment.targets.syslog);
        for server in servers {
            // The empty datagrams of health checks may have filled its queue.
            while server.try_recv(&mut [0]).is_ok() {}
        }
        for _ in servers {
            sender.send_to(b"<14>hello", (node.address, 514)).await.unwrap();
        }
        for server in servers {
            let received = timeout(SOON, async { while server.recv(&mut [0]).await.unwrap() == 0 {} }).await;
            assert!(received.is_ok(), "{server:?} got no datagram from {}", node.name);
        }
    }
}
