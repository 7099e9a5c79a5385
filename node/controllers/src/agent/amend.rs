//! Gives a loaded generation the targets that an edit has written into its spec, and the new settings of its ports.

use std::collections::BTreeSet;

use flotilla_proxy::Amendment;
use flotilla_raft_store::{Desired, Fleet};
use flotilla_spec::AppName;
use tracing::{info, warn};

use super::{
    Agent, GenerationKey,
    plan::{Assignments, CompiledDigests},
    state::{GenerationRejection, retain_for_apps},
};

/// Waits for the checks of the new targets. Meanwhile the node reports the digest of the old spec.
pub(super) struct PendingAmendment {
    amendment: Amendment,
    digests: CompiledDigests,
}

impl Agent {
    pub(super) async fn amend(&mut self, fleet: &Fleet, apps: &BTreeSet<AppName>, desired: &Assignments) {
        let digest = |key: &GenerationKey| {
            desired.get(key).filter(|assignment| assignment.desired <= Desired::Serve)?;
            let generation = fleet.generations.get(key)?;
            Some((generation.digest, super::translate::port_trust_digest(fleet, &generation.spec)))
        };
        retain_for_apps(&mut self.amendments, apps, |key, pending| {
            digest(key) == Some((pending.digests.spec, pending.digests.ports))
        });
        for key in desired.keys() {
            let loaded = self.records.get(key).and_then(|record| record.runtime.compiled);
            // A failure is no rejection, because the generation still works as it is.
            if loaded.zip(digest(key)).is_some_and(|(loaded, wanted)| (loaded.spec, loaded.ports) != wanted)
                && let Err(failure) = self.try_amend(fleet, key).await
            {
                warn!(app = %key.0, generation = %key.1, error = failure.reason, "failed to change the targets or ports");
            }
        }
    }

    async fn try_amend(&mut self, fleet: &Fleet, key: &GenerationKey) -> Result<(), GenerationRejection> {
        let mut pending = match self.amendments.remove(key) {
            Some(pending) => pending,
            None => {
                let (compiled, digests) = self.compile(fleet, key.clone()).await?.await.result?;
                PendingAmendment { amendment: self.proxy.begin_amendment(*compiled)?, digests }
            }
        };
        let result = self.proxy.try_amend(&mut pending.amendment);
        if matches!(result, Ok(true)) {
            info!(app = %key.0, generation = %key.1, "targets or ports changed");
            self.records.get_or_default(key.clone()).runtime.compiled = Some(pending.digests);
        } else {
            self.amendments.insert(key.clone(), pending);
        }
        Ok(result.map(drop)?)
    }
}
