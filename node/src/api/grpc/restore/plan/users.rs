//! Plans how to restore users, with their public keys and unexpired tokens, from a backup into a new cluster.
//!
//! Existing client certificates stay valid, because a cluster identifies a user by public key. The users' clients trust
//! the new nodes, because the old cluster's CA cross-signs the new CA.
//!
//! Nothing on an old node's disk gives access to the new cluster: the new nodes do not trust the old CA, and join
//! tokens are not restored.

use std::collections::BTreeMap;

use flotilla_raft_store::{Change, Invitation, Invitee, Predecessor, Timestamp, Trust, TrustChange, User};

use super::RestorePlanner;

const WHAT: &str = "users";

impl RestorePlanner<'_> {
    pub(super) fn restore_users(&mut self) {
        let Some(saved) = self.backup.trust.as_deref().filter(|saved| !saved.users.is_empty()) else {
            return;
        };
        let current = self.fleet.trust.clone().unwrap_or_default();
        let (cluster, index) = (self.backup.cluster.id.to_string(), self.backup.index);
        let is_restored = current.predecessors.iter().any(|old| old.cluster == cluster && old.index >= index);
        // In both cases a missing user was removed on purpose.
        if is_restored || self.keyring.is_same_cluster(saved) {
            return;
        }
        if !self.keyring.has_backup_key() {
            // The admin who restores the backup has lost nothing.
            self.plan.has_undecrypted |= saved.users.keys().any(|name| !current.users.contains_key(name));
            let reason =
                "they are restored only with the recovery key; add them with `flotilla cluster user add`";
            return self.warn(WHAT, reason.to_owned());
        }
        let chain = match self.keyring.cross_sign(&current, saved) {
            Ok(chain) => chain,
            Err(error) => {
                return self.add_missing(WHAT, format!("failed to cross-sign the cluster CA: {error:#}"));
            }
        };
        let mut predecessors = vec![Predecessor { cluster, index, chain }];
        predecessors.extend(saved.predecessors.iter().cloned());
        let users = self.compatible_users(&current, saved);
        let Trust { users, invitations: tokens, .. } = self.with_unexpired_tokens(saved, users);
        let names: Vec<_> = users.iter().map(|(name, user)| format!("{name} ({})", user.role)).collect();
        match self.attempt(Change::Trust(TrustChange::RestoreUsers { predecessors, users, tokens })) {
            Ok(_) => self.plan.users = names,
            Err(reason) => self.add_missing(WHAT, reason),
        }
    }

    /// Returns the user accounts to restore from a backup. An account is left out if this cluster already has a user
    /// with the same name but different permissions.
    fn compatible_users(&mut self, current: &Trust, saved: &Trust) -> BTreeMap<String, User> {
        let mut users = saved.users.clone();
        users.retain(|name, user| {
            let conflicts = current.users.get(name).is_some_and(|other| !other.has_permissions_of(user));
            if conflicts {
                let reason = "the cluster has a user of this name with different permissions, who is kept; the \
                           credentials from the backup do not work";
                self.warn(&format!("user {name}"), reason.to_owned());
            }
            !conflicts
        });
        users
    }

    /// Returns `users` and their unexpired tokens, without the keys that have ended with any other token. Each cluster
    /// has its own clock, so a token gets the time that it has left by the wall clock.
    fn with_unexpired_tokens(&mut self, saved: &Trust, users: BTreeMap<String, User>) -> Trust {
        let (backup, now) = (self.backup, self.now);
        let remaining_ms = |token: &Invitation| match token.is_in_force(backup.time) {
            true => crate::security::expiry(backup, token).0.saturating_sub(now.wall.0),
            false => 0,
        };
        for (id, token) in &saved.invitations {
            if matches!(token.guest, Invitee::Secret(_)) && remaining_ms(token) > 0 {
                let reason = "join tokens are not restored; give nodes that use `[join] token_file` a new one \
                              from `flotilla cluster token create`";
                self.warn(&format!("join token {id}"), reason.to_owned());
            }
        }
        let mut kept =
            Trust { users: users.clone(), invitations: saved.invitations.clone(), ..Trust::default() };
        kept.end_tokens(|_, token| {
            remaining_ms(token) == 0
                || !matches!(&token.guest, Invitee::User { name, .. } if users.contains_key(name))
        });
        for token in kept.invitations.values_mut() {
            token.until = Timestamp(now.fleet.0.saturating_add(remaining_ms(token)));
        }
        kept
    }
}
