//! Keeps apps from authenticating as a node or a user of the cluster.
//!
//! Nodes can read their own key, and often the context of an admin. A spec that names such a file as its client certificate,
//! with port 7400 of any node as its target, would give that identity to whoever connects to the app.

use flotilla_proxy::{AppConfig, files};
use flotilla_raft_store::Trust;

use super::identity::digest;

/// Fails if the app would use a key that the cluster knows. This reads files.
pub(crate) fn check_app_keys(trust: &Trust, config: &AppConfig) -> Result<(), String> {
    for (file, key) in files::public_keys(config) {
        let key = digest(&key);
        if trust.node_of(&key).is_some() || trust.user_of(&key).is_some() {
            return Err(format!(
                "{} identifies a node or a user of the cluster, so no app may use it: give the app a certificate of its own",
                file.display()
            ));
        }
    }
    Ok(())
}
