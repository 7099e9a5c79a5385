//! How `flotilla sync` marks its apps and its requests.

use tonic::Request;

const METADATA_KEY: &str = "flotilla-sync";

/// The kind of client that calls `ApplyApps` or `PlanApps`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// All specs are applied.
    User,
    /// Specs that it has sent before, and that are rolled back, are left out. Their apps are missing from the reply.
    Sync,
}

impl Sender {
    /// Returns the sender of a request.
    pub fn of<T>(request: &Request<T>) -> Self {
        if request.metadata().contains_key(METADATA_KEY) { Self::Sync } else { Self::User }
    }

    /// Builds a request of this sender.
    pub fn request<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self == Self::Sync {
            request.metadata_mut().insert(METADATA_KEY, 1.into());
        }
        request
    }
}
