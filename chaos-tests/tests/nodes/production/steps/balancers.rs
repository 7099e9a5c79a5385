//! Test steps on the load balancers.

use tokio::net::TcpStream;

use crate::production::{
    balancer::PUBLIC,
    deployment::{Deployment, wait_until},
    traffic::Killed,
};

pub(super) async fn reload(deployment: &mut Deployment) {
    for balancer in &deployment.balancers.machines {
        balancer.reload().await;
    }
}

/// Kills HAProxy on the machine that has the addresses. Requests may fail until the other has taken them over.
pub(super) async fn fail_over(deployment: &mut Deployment) {
    let Deployment { balancers, traffic, credentials, .. } = deployment;
    let _no_refresh = credentials.wiki_user.lock().await;
    let active = balancers.active().await;
    traffic.begin_outage(Killed::Balancer);
    balancers.machines[active].kill().await;
    wait_until("the standby has the addresses", async || {
        (balancers.active().await != active).then_some(()).ok_or("they have not moved")
    })
    .await;
    // keepalived announces the addresses a moment after it has added them.
    wait_until("clients reach the standby", async || TcpStream::connect((PUBLIC, 80)).await).await;
    traffic.end_outages(|killed| killed == Killed::Balancer);
    balancers.machines[active].restart();
}
