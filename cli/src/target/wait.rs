//! `--wait` of the `flotilla target` commands: polls all nodes until a backend may be stopped, or is back in use.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::{
    state::EndpointState,
    v1::{
        GetTargetActivityRequest, ListTargetsRequest, TargetActivity, TargetActivityOnNode,
        targets_client::TargetsClient,
    },
};
use tokio::time::{Instant, sleep};

use super::endpoints;
use crate::{
    app::with_suggestion,
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::printable,
};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a wait stays silent, and the time between two reports of what it waits for.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// No node sends anything to the target, or has anything open there.
    Idle,
    /// The target passes a new health check on every node.
    Healthy,
    /// The target is healthy, and every node has it in rotation.
    InUse,
}

pub(super) struct Wait<'a> {
    globals: &'a GlobalArgs,
    app: String,
    target: String,
    /// The pool whose check counts; `None` for any.
    pool: Option<String>,
    deadline: Instant,
    is_known: bool,
}

impl<'a> Wait<'a> {
    /// Fails if not all nodes can report on the target, so that the command has changed nothing then.
    pub(super) async fn prepare(
        client: &Client,
        globals: &'a GlobalArgs,
        app: &str,
        target: &str,
    ) -> Result<Self, Failure> {
        let deadline = Instant::now() + globals.rollout_timeout();
        let wait = Self {
            globals,
            app: app.to_owned(),
            target: target.to_owned(),
            pool: None,
            deadline,
            is_known: false,
        };
        match wait.poll(client, false).await {
            Ok(activity) => Ok(Self { is_known: activity.known, ..wait }),
            Err(failure) => Err(with_suggestion(client, app, failure).await),
        }
    }

    /// Lets only the health check of one pool count. The API calls the app's own targets "".
    pub(super) fn in_pool(self, pool: Option<&str>) -> Self {
        Self { pool: pool.map(|pool| if pool.is_empty() { "default" } else { pool }.to_owned()), ..self }
    }

    /// Any address may be drained in an app with a DNS name, but a mistyped one would be idle at once.
    pub(super) fn require_known(self) -> Result<Self, Failure> {
        let message = format!("{} has no target or endpoint {}", self.app, self.target);
        let help = format!("see `{} target list {} --endpoints`", self.globals.invocation(), self.app);
        if self.is_known {
            Ok(self)
        } else {
            Err(Failure::new(Exit::NotFound, message).code("E0311").help(help))
        }
    }

    /// Whether the target is the only one of a pool that passes a new check. The regular checks take `fall` intervals
    /// to notice a failure.
    pub(super) async fn is_last_alive(&self, client: &Client) -> Result<bool, Failure> {
        let request = ListTargetsRequest { app: self.app.clone(), troubled: false };
        let listed = client.read(async |channel| fleet(channel).list_targets(request.clone()).await).await?;
        let host = self.target.strip_suffix('*');
        let is_own = |name: &str| name == self.target || host.is_some_and(|host| name.starts_with(host));
        // An address that is not in the spec is compared with the other endpoints.
        let is_in_spec = listed.targets.iter().any(|one| is_own(&one.target) && !one.pools.is_empty());
        let surveys = if is_in_spec { Vec::new() } else { endpoints::survey(client, &self.app).await? };
        let mut members = BTreeSet::new();
        for one in listed.targets.iter().filter(|one| one.weight > 0) {
            let resolved = surveys.iter().flat_map(|survey| &survey.endpoints);
            let in_use = resolved
                .filter(|health| health.target == one.target && health.state() != EndpointState::Drained);
            for name in in_use.map(|health| &health.address).chain(is_in_spec.then_some(&one.target)) {
                members.extend(one.pools.iter().map(|pool| (pool, name)));
            }
        }
        let (own, others): (Vec<_>, Vec<_>) = members.into_iter().partition(|(_, name)| is_own(name));
        'pools: for (pool, own) in own {
            for &(other_pool, other) in &others {
                if other_pool == pool && self.passes_check(client, pool, other).await? {
                    continue 'pools;
                }
            }
            if self.passes_check(client, pool, own).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn passes_check(&self, client: &Client, pool: &str, target: &str) -> Result<bool, Failure> {
        let wait = Self { app: self.app.clone(), target: target.to_owned(), pool: None, ..*self }
            .in_pool(Some(pool));
        let nodes = wait.poll(client, true).await?.nodes;
        Ok(nodes.iter().any(|node| node.error.is_empty() && node.unhealthy.is_empty()))
    }

    /// Whether every node that responds still sends to the target.
    pub(super) async fn is_in_rotation(&self, client: &Client) -> Result<bool, Failure> {
        let nodes = self.poll(client, false).await?.nodes;
        let mut responding = nodes.iter().filter(|node| node.error.is_empty()).peekable();
        Ok(responding.peek().is_some() && responding.all(|node| node.in_rotation || node.sticky))
    }

    /// Fails if a target that has been removed stays in rotation, so that waiting is of no use.
    pub(super) async fn require_out_of_rotation(&self, client: &Client) -> Result<(), Failure> {
        if !self.is_in_rotation(client).await? {
            return Ok(());
        }
        let Self { app, target, .. } = self;
        let message =
            format!("{app} still sends to {target}, through another pool or a name that resolves to it");
        let help = format!("to stop that: {} target drain {app} {target} --wait", self.globals.invocation());
        Err(Failure::new(Exit::Failed, message).help(help))
    }

    /// `state` tells the user what the command has done if it times out.
    pub(super) async fn until(&self, client: &Client, goal: Goal, state: &str) -> Result<(), Failure> {
        let (output, target) = (&self.globals.output, printable(&self.target));
        let mut report_at = Instant::now() + REPORT_INTERVAL;
        let nodes = loop {
            let blockers = match self.poll(client, goal != Goal::Idle).await {
                Ok(TargetActivity { nodes, .. }) => match blockers(&nodes, goal) {
                    blockers if blockers.is_empty() => break nodes,
                    blockers => printable(&blockers.join("; ")),
                },
                // The node may be restarting.
                Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::NoLeader) => failure.message,
                Err(failure) => return Err(failure),
            };
            if Instant::now() >= self.deadline {
                let message = format!("timed out waiting for {target}: {blockers}");
                return Err(Failure::new(Exit::InProgress, message)
                    .help(format!("{state}; repeat the command to wait again")));
            }
            if Instant::now() >= report_at {
                output.note(format!("waiting for {target}: {blockers}"));
                report_at = Instant::now() + REPORT_INTERVAL * 6;
            }
            sleep(POLL_INTERVAL).await;
        };
        for node in nodes.iter().filter(|node| node.down && goal != Goal::Healthy) {
            output.eprint(&format!("! {} is down, and was not waited for", node.node));
        }
        Ok(())
    }

    async fn poll(&self, client: &Client, check: bool) -> Result<TargetActivity, Failure> {
        let request = GetTargetActivityRequest {
            app: self.app.clone(),
            target: self.target.clone(),
            check,
            pool: self.pool.clone().unwrap_or_default(),
        };
        client
            .read(async |channel| TargetsClient::new(channel).get_target_activity(request.clone()).await)
            .await
    }
}

/// Returns what each node still lacks to reach `goal`.
fn blockers(nodes: &[TargetActivityOnNode], goal: Goal) -> Vec<String> {
    let up: Vec<_> = nodes.iter().filter(|node| !node.down).collect();
    if up.is_empty() && goal != Goal::Idle {
        return vec!["no node serves the app with this target".to_owned()];
    }
    let blocker = |node: &&TargetActivityOnNode| {
        let reason = match goal {
            _ if !node.error.is_empty() => node.error.clone(),
            Goal::Idle if node.in_rotation => {
                "still in rotation, perhaps under another name or its address".to_owned()
            }
            Goal::Idle if node.sticky => "clients with its sticky cookie still reach it".to_owned(),
            Goal::Idle if node.in_flight > 0 => format!("{} in flight", node.in_flight),
            Goal::Healthy | Goal::InUse if !node.unhealthy.is_empty() => node.unhealthy.clone(),
            Goal::InUse if !node.in_rotation => "drained, or with weight 0".to_owned(),
            Goal::Idle | Goal::Healthy | Goal::InUse => return None,
        };
        Some(format!("{}: {reason}", node.node))
    };
    up.iter().filter_map(blocker).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_is_known_to_be_down_is_not_waited_for() {
        let idle = TargetActivityOnNode { node: "n1".to_owned(), ..TargetActivityOnNode::default() };
        let silent = TargetActivityOnNode { error: "silent".to_owned(), ..idle.clone() };
        let used = TargetActivityOnNode { in_rotation: true, ..idle.clone() };
        for (node, reached) in [
            (idle.clone(), [true, true, false]),
            (TargetActivityOnNode { sticky: true, ..idle.clone() }, [false, true, false]),
            (TargetActivityOnNode { in_flight: 1, ..idle }, [false, true, false]),
            (used.clone(), [false, true, true]),
            (TargetActivityOnNode { unhealthy: "refused".to_owned(), ..used }, [false, false, false]),
            (silent.clone(), [false, false, false]),
            (TargetActivityOnNode { down: true, ..silent }, [true, false, false]),
        ] {
            let nodes = [node];
            let goals = [Goal::Idle, Goal::Healthy, Goal::InUse];
            assert_eq!(goals.map(|goal| blockers(&nodes, goal).is_empty()), reached, "{nodes:?}");
        }
    }
}
