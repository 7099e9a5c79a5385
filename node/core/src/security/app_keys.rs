//! Prevents apps from authenticating as a node or a user of the cluster.
//!
//! A node can read the file with its own private key, and often an admin's CLI credentials too. Without this check, an
//! app spec could use such a file as its upstream client certificate, and the cluster port (7400) of any node as its
//! target. Anyone who connects to the app would then act with the identity of that node or admin.

use flotilla_proxy::{App, file_validation::public_keys};
use flotilla_raft_store::Trust;

use super::identity::digest;

/// Fails if an app would use a certificate whose key identifies a node or user of the cluster. Reads the certificate
/// files from disk.
pub fn check_keys(trust: &Trust, app: &App) -> Result<(), String> {
    for (file, key) in public_keys(app) {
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
