//! Plans how to restore the load balancers of a backup.
//!
//! A balancer has one owner. Another cluster may manage it by now, so it is restored inactive, and one that exists is kept.

use flotilla_raft_store::{Balancer, Change, DeferredBalancer, RestoreChange};
use flotilla_spec::AppName;

use super::{RestorePlanner, is_absent, is_restorable};

impl RestorePlanner<'_> {
    pub(super) fn report_exports(&mut self, before: &flotilla_raft_store::Fleet) {
        let apps = Vec::from_iter(self.plan.apps.iter().map(|changed| &changed.app));
        for reason in crate::balancer::export::export_warnings(before, &self.fleet, &apps) {
            self.plan.warnings.push(super::RestoreIssue { item: "load balancers".to_owned(), reason });
        }
    }

    pub(super) fn restore_balancers(&mut self) {
        let backup = self.backup;
        let active =
            backup.balancers.iter().filter(|(name, _)| !backup.deferred_balancers.contains_key(*name));
        let active = active.map(|(name, balancer)| {
            (name, balancer.as_ref(), balancer.bound_node().map(|node| backup.node_name(node)))
        });
        let deferred = backup.deferred_balancers.iter();
        let deferred = deferred.map(|(name, one)| (name, &one.balancer, one.node_name().map(str::to_owned)));
        for (name, saved, node) in active.chain(deferred) {
            let is_missing = |app: &&AppName| {
                is_absent(&self.fleet, app)
                    && backup.apps.get(*app).is_some_and(|app| is_restorable(backup, app))
            };
            let restored = match saved.apps.iter().find(is_missing) {
                Some(app) => Err(format!("it is for app {app}, which is not restored")),
                None => self.restore_inactive(name, saved, node.as_deref()),
            };
            if let Err(reason) = restored {
                self.add_missing(&format!("balancer {name}"), reason);
            }
        }
    }

    /// `node` is the name of the node that the balancer is bound to, because node ids differ between clusters.
    fn restore_inactive(&mut self, name: &str, saved: &Balancer, node: Option<&str>) -> Result<(), String> {
        if let Some(current) = self.fleet.balancers.get(name) {
            let member = node.and_then(|node| self.fleet.member_named(node));
            if **current != member.map_or_else(|| saved.clone(), |member| saved.bound_to(member)) {
                self.warn(
                    &format!("balancer {name}"),
                    "the cluster has a different one under this name, which is kept".to_owned(),
                );
            }
            return Ok(());
        }
        if self.fleet.deferred_balancers.get(name).is_some_and(|current| !current.is_inactive()) {
            return Ok(());
        }
        let reason = format!(
            "it is inactive, because another cluster may still manage it; to take it over, run `flotilla balancer \
             activate {name}`"
        );
        let deferred = DeferredBalancer::inactive(saved.clone(), node);
        if self.fleet.deferred_balancers.get(name) != Some(&deferred) {
            self.attempt(Change::Restore(RestoreChange::DeferBalancer { name: name.to_owned(), deferred }))
                .map_err(|error| format!("it cannot be active now, and {error}"))?;
            self.plan.balancers.push(name.to_owned());
        }
        self.warn(&format!("balancer {name}"), reason);
        Ok(())
    }
}
