//! Switches an app to a new config generation in one call, for programs that have no rollout logic of their own.
//!
//! This is only a convenience wrapper around [`Proxy`]. A caller that needs canaries, health gates or rollbacks
//! performs the individual steps itself.

use std::collections::BTreeMap;

use flotilla_rules::model::App;

use crate::{
    control::{PrepareError, UnknownGeneration},
    proxy::Proxy,
    upstream::{Resolution, TargetStatus},
};

/// The reason why [`Proxy::shift`] failed to switch an app's traffic to a new config generation.
#[derive(Debug, thiserror::Error)]
pub enum ShiftError {
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    /// The app's new config generation (configuration version) was removed before it became ready, so traffic could not
    /// be switched to it.
    #[error(transparent)]
    Removed(#[from] UnknownGeneration),
}

impl Proxy {
    /// Switches an app to a new version (generation) of its configuration. This prepares the generation, waits until it
    /// is ready, routes the app's ports to it, and removes the app's other generations. No connection is interrupted:
    /// running sessions continue on their old generation.
    ///
    /// A generation is ready when each of its pools has an available endpoint. A pool also counts as ready once all its
    /// DNS lookups and health checks have finished without finding one, because waiting longer would not help. The wait
    /// is therefore bounded by the timeouts of those lookups and checks.
    pub async fn shift(&self, config: App) -> Result<(), ShiftError> {
        let (app, generation) = (config.app.clone(), config.generation);
        let mut changed = self.changed();
        self.prepare(config).await?;
        loop {
            changed.mark_unchanged();
            let status = self.status_of([&*app]);
            let new = status.iter().find(|status| status.generation == generation);
            let new = new.ok_or(UnknownGeneration(generation))?;
            if can_serve(&new.targets) {
                break;
            }
            changed.changed().await.expect("the sender lives as long as the proxy");
        }
        self.serve(&app, generation)?;
        for old in self.status_of([&*app]) {
            if old.generation != generation {
                // It is not an error if the generation was already removed.
                let _already_removed = self.remove(&app, old.generation, None);
            }
        }
        Ok(())
    }
}

fn can_serve(targets: &[TargetStatus]) -> bool {
    let mut pools: BTreeMap<_, (bool, bool)> = BTreeMap::new();
    for target in targets {
        let (is_available, is_decided) = pools.entry(&target.dependency).or_insert((false, true));
        *is_available |= target.endpoints.iter().any(|endpoint| endpoint.available == Some(true));
        *is_decided &= target.resolution != Resolution::Pending
            && target.endpoints.iter().all(|endpoint| endpoint.available.is_some());
    }
    pools.values().all(|&(is_available, is_decided)| is_available || is_decided)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::EndpointStatus;

    /// Asserts whether a config generation with the given upstream targets can serve. `targets` has one word per
    /// target: a letter that names its pool, then `?` if its host name is not resolved yet or `!` if the lookup fails,
    /// then one character per endpoint: `+` if available, `-` if not, `.` if not health-checked yet.
    #[track_caller]
    fn check(targets: &str, expected: bool) {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
        let endpoint = |available| EndpointStatus {
            address: address.into(),
            is_terminating: false,
            available,
            last_error: None,
            ejected: false,
        };
        let target = |word: &str| {
            let mut status = TargetStatus {
                dependency: crate::Dependency::Pool(word[..1].to_owned()),
                target: word.into(),
                resolution: Resolution::Resolved,
                endpoints: Vec::new(),
            };
            for mark in word[1..].chars() {
                match mark {
                    '?' => status.resolution = Resolution::Pending,
                    '!' => status.resolution = Resolution::Failed("x".to_owned()),
                    '+' => status.endpoints.push(endpoint(Some(true))),
                    '-' => status.endpoints.push(endpoint(Some(false))),
                    '.' => status.endpoints.push(endpoint(None)),
                    other => panic!("{other}"),
                }
            }
            status
        };
        let targets: Vec<TargetStatus> = targets.split_whitespace().map(target).collect();
        assert_eq!(can_serve(&targets), expected, "{targets:?}");
    }

    #[test]
    fn one_available_endpoint_in_each_pool_is_enough() {
        check("a+", true);
        check("a.+-", true);
        check("a. a+", true);
        check("a? a+", true);
        check("a+ b.", false);
        check("a+ b+", true);
    }

    #[test]
    fn a_pool_whose_targets_have_all_failed_is_not_waited_for() {
        check("", true);
        check("a-", true);
        check("a!", true);
        check("a! a-", true);
        check("a+ b!", true);
    }

    #[test]
    fn pending_lookups_and_health_checks_are_waited_for() {
        check("a?", false);
        check("a.", false);
        check("a-.", false);
        check("a- a?", false);
    }
}
