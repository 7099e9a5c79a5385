//! Test steps that perform the operations in the runbook. Each starts and ends with three healthy nodes, so that they
//! can run in any order.

mod balancers;
mod disasters;
mod discovery;
mod disks;
mod health_checks;
mod keys;
pub(super) mod overlaps;
mod releases;
mod restarts;
mod restrictions;
mod rollouts;

use futures_util::future::LocalBoxFuture;

use super::deployment::Deployment;

pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) run: for<'a> fn(&'a mut Deployment) -> LocalBoxFuture<'a, ()>,
    /// Substrings of the ERROR log lines that are expected during this test step.
    pub(super) expected_errors: &'static [&'static str],
}

/// The first test step, which only checks the fleet's state: the deployment has already been set up.
pub(super) static DEPLOY: Step = Step { name: "deploy", run: |_| Box::pin(async {}), expected_errors: &[] };

pub(super) static DOWNGRADE: Step = Step {
    name: "there-and-back",
    run: |d| Box::pin(releases::there_and_back(d)),
    expected_errors: &["cannot decode the fleet state"],
};

const STORE_UNAVAILABLE: &[&str] = &["the store cannot be opened", "store failed"];
const STORE_DAMAGED: &[&str] = &["the store is damaged"];

#[rustfmt::skip]
pub(super) static RUNBOOK: [Step; 27] = [
    Step { name: "apply",              run: |d| Box::pin(rollouts::apply(d)),              expected_errors: &[] },
    Step { name: "overlapping-applies", run: |d| Box::pin(rollouts::overlapping_applies(d)), expected_errors: &[] },
    Step { name: "canary",             run: |d| Box::pin(rollouts::canary(d)),             expected_errors: &[] },
    Step { name: "automatic-rollback", run: |d| Box::pin(rollouts::automatic_rollback(d)), expected_errors: &[] },
    Step { name: "manual-rollback",    run: |d| Box::pin(rollouts::manual_rollback(d)),    expected_errors: &[] },
    Step { name: "backends",           run: |d| Box::pin(rollouts::replace_backends(d)),   expected_errors: &[] },
    Step { name: "join-and-drain",     run: |d| Box::pin(rollouts::join_and_drain(d)),     expected_errors: &[] },
    Step { name: "restrictions",       run: |d| Box::pin(restrictions::ban_pause_and_maintenance(d)), expected_errors: &[] },
    Step { name: "stop",               run: |d| Box::pin(restarts::stop(d)),               expected_errors: &[] },
    Step { name: "restart-all",        run: |d| Box::pin(restarts::restart_all(d)),        expected_errors: &[] },
    Step { name: "balancer-reload",    run: |d| Box::pin(balancers::reload(d)),            expected_errors: &[] },
    Step { name: "balancer-failover",  run: |d| Box::pin(balancers::fail_over(d)),         expected_errors: &[] },
    Step { name: "log-rotation",       run: |d| Box::pin(disks::rotate_logs(d)),           expected_errors: &[] },
    Step { name: "kill",               run: |d| Box::pin(restarts::kill(d)),               expected_errors: &[] },
    Step { name: "upgrade",            run: |d| Box::pin(restarts::upgrade(d)),            expected_errors: &[] },
    Step { name: "renewal",            run: |d| Box::pin(keys::renew_certificates(d)),     expected_errors: &[] },
    Step { name: "secrets",            run: |d| Box::pin(keys::change_secrets(d)),         expected_errors: &[] },
    Step { name: "ca-rotation",        run: |d| Box::pin(keys::rotate_ca(d)),              expected_errors: &[] },
    Step { name: "health-checks",      run: |d| Box::pin(health_checks::shared(d)),        expected_errors: &[] },
    Step { name: "discovery",          run: |d| Box::pin(discovery::update_and_outage(d)), expected_errors: &[] },
    Step { name: "no-quorum",          run: |d| Box::pin(restarts::without_quorum(d)),     expected_errors: &[] },
    Step { name: "full-disk",          run: |d| Box::pin(disks::full(d)),                  expected_errors: STORE_UNAVAILABLE },
    Step { name: "read-only-disk",     run: |d| Box::pin(disks::read_only(d)),             expected_errors: STORE_UNAVAILABLE },
    Step { name: "damaged-disk",       run: |d| Box::pin(disks::damaged(d)),               expected_errors: STORE_DAMAGED },
    Step { name: "older-disk",         run: |d| Box::pin(disks::restored_from_snapshot(d)),                 expected_errors: &[] },
    Step { name: "recover",            run: |d| Box::pin(disasters::recover(d)),           expected_errors: &[] },
    Step { name: "restore",            run: |d| Box::pin(disasters::restore(d)),           expected_errors: &[] },
];
