//! Prevents apps from authenticating as a node or a user of the cluster.
//!
//! A node can read its own key, and often an admin's CLI context. A spec that uses such a file as its client
//! certificate, with port 7400 of any node as its target, would give that identity to anyone who connects to the app.

use flotilla_proxy::{AppConfig, files};
use flotilla_raft_store::Trust;

use super::identity::digest;

/// Fails if an app would use a certificate whose key identifies a node or user of the cluster. Reads the certificate
/// files from disk.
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
