//! A concurrency limit that applies to each team separately, so that no team can use up the permits of another.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::Semaphore;

/// One semaphore of `MAX` permits for each team, and one for everything outside teams.
#[derive(Default)]
pub struct TeamPermits<const MAX: usize>(Mutex<BTreeMap<Option<String>, Arc<Semaphore>>>);

impl<const MAX: usize> TeamPermits<MAX> {
    pub fn of(&self, team: Option<&str>) -> Arc<Semaphore> {
        let mut by_team = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        by_team.retain(|_, permits| Arc::strong_count(permits) > 1);
        Arc::clone(by_team.entry(team.map(str::to_owned)).or_insert_with(|| Arc::new(Semaphore::new(MAX))))
    }
}
