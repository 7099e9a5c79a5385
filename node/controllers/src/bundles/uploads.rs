//! Verifies that a user has the files of a bundle, whether or not the leader has them already.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_bundle::Verifier;
use flotilla_spec::BundleId;
use tokio::time::Instant;

/// As long as a bundle waits for an app that names it.
const KEPT: Duration = Duration::from_secs(3600);
/// Beyond this, the least recent upload of the user must be repeated.
const PER_USER_MAX: usize = 1_024;

/// Each has the time of its last part.
type ByBundle = BTreeMap<BundleId, (Instant, Arc<Mutex<Upload>>)>;

/// By user.
#[derive(Default)]
pub struct Uploads(Mutex<BTreeMap<String, ByBundle>>);

enum Upload {
    Partial(Box<Verifier>),
    Whole,
}

impl Uploads {
    /// Verifies what is new in a part, and returns how many bytes the user has sent. An error discards those. Blocks.
    pub fn push(&self, user: &str, id: BundleId, offset: u64, data: &[u8]) -> io::Result<u64> {
        let upload = self.touch(user, id);
        let mut upload = lock(&upload);
        let Upload::Partial(verifier) = &mut *upload else { return Ok(id.size) };
        let known = verifier.position().checked_sub(offset).and_then(|known| usize::try_from(known).ok());
        if let Some(new @ [_, ..]) = known.and_then(|known| data.get(known..)) {
            verifier.push(new).inspect_err(|_| **verifier = Verifier::new(id))?;
        }
        let position = verifier.position();
        if position == id.size {
            *upload = Upload::Whole;
        }
        Ok(position)
    }

    pub fn is_whole(&self, user: &str, id: BundleId) -> bool {
        let upload = lock(&self.0).get(user).and_then(|own| own.get(&id)).map(|(_, upload)| upload.clone());
        upload.is_some_and(|upload| matches!(*lock(&upload), Upload::Whole))
    }

    fn touch(&self, user: &str, id: BundleId) -> Arc<Mutex<Upload>> {
        let (mut all, now) = (lock(&self.0), Instant::now());
        all.retain(|_, own| {
            own.retain(|_, (at, _)| now.duration_since(*at) < KEPT);
            !own.is_empty()
        });
        let own = all.entry(user.to_owned()).or_default();
        let new = || Arc::new(Mutex::new(Upload::Partial(Box::new(Verifier::new(id)))));
        let upload = own.remove(&id).map_or_else(new, |(_, upload)| upload);
        if own.len() >= PER_USER_MAX {
            let oldest = own.iter().min_by_key(|(_, (at, _))| *at).map(|(id, _)| *id);
            own.retain(|id, _| Some(*id) != oldest);
        }
        own.insert(id, (now, upload.clone()));
        upload
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
