//! Operations that a second operator performs during a step of the long form. None changes the expected state.

use std::time::Duration;

use flotilla_chaos_tests::simulation::random::Random;

use super::Step;
use crate::production::{
    deployment::{try_flotilla, wait_until},
    site,
};

#[derive(Clone, Copy, Debug)]
pub(in crate::production) enum Operation {
    Rollout,
    LeaderTransfer,
    Backup,
    Ban,
    Purge,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::production) struct Overlap {
    pub operation: Operation,
    /// From the start of the step.
    delay: Duration,
    number: u64,
}

impl Overlap {
    pub(in crate::production) fn choose(step: &Step, random: &Random) -> Self {
        use Operation::{Backup, Ban, LeaderTransfer, Purge, Rollout};
        // These steps end the cluster, and with it what another operator has changed meanwhile.
        let operation = match step.name {
            "recover" | "restore" => Ban,
            _ => random.pick(&[Rollout, Rollout, LeaderTransfer, LeaderTransfer, Backup, Ban, Purge]),
        };
        Self { operation, delay: random.duration_up_to(4_000), number: random.below(1 << 30) }
    }

    /// The step may stop nodes or take the quorum, so each command is repeated until it succeeds.
    pub(in crate::production) async fn run(self) {
        let Self { operation, delay, number } = self;
        tokio::time::sleep(delay).await;
        let command = match operation {
            Operation::Rollout => {
                site::edit(
                    "apps/docs.toml",
                    "\n[app.cache]",
                    &format!("labels.change-{number} = \"\"\n\n[app.cache]"),
                );
                "app apply -f apps/docs.toml".to_owned()
            }
            Operation::LeaderTransfer => "cluster transfer-leader".to_owned(),
            Operation::Backup => format!("cluster backup overlap-{number}.backup"),
            Operation::Ban => format!("ban add 198.51.100.{} --for 20s", number % 256),
            Operation::Purge => "cache purge docs".to_owned(),
        };
        wait_until(&format!("`{command}` succeeds"), async || {
            let output = try_flotilla(&command).await;
            if output.code == Some(0) { Ok(()) } else { Err(output) }
        })
        .await;
    }
}
