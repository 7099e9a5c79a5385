//! What ends with a pipeline's token: the keys that it has registered, and the tokens that its holder has created.
//!
//! A token is never removed without them. Until an expired one is removed, nodes reject its keys by their own clocks.

use std::collections::BTreeSet;

use super::{Invitation, KeyDigest, Timestamp, Trust};

impl Invitation {
    /// Whether it still admits somebody, or is a pipeline's token whose keys are still valid.
    pub fn is_in_force(&self, now: Timestamp) -> bool {
        self.is_valid(now) || self.keys.is_some() && now < self.until
    }
}

impl Trust {
    /// Returns the tokens with which a user's key ends: none if it came from an invitation, and otherwise usually one.
    pub fn tokens_of<'a>(&'a self, key: &'a KeyDigest) -> impl Iterator<Item = (&'a str, &'a Invitation)> {
        let tokens = self.invitations.iter().map(|(id, token)| (id.as_str(), token));
        tokens.filter(move |(_, token)| token.keys.as_ref().is_some_and(|keys| keys.contains(key)))
    }

    /// Removes the tokens that `has_ended` selects, and whatever ends with them.
    pub fn end_tokens(&mut self, has_ended: impl Fn(&str, &Invitation) -> bool) {
        let is_orphan = |trust: &Self, token: &Invitation| {
            token.parent.as_ref().is_some_and(|parent| !trust.invitations.contains_key(parent))
        };
        let mut keys = BTreeSet::new();
        while let Some((id, _)) =
            self.invitations.iter().find(|(id, token)| has_ended(id, token) || is_orphan(self, token))
        {
            let id = id.clone();
            keys.extend(self.invitations.remove(&id).and_then(|token| token.keys).unwrap_or_default());
        }
        self.remove_keys(&keys);
    }

    pub(super) fn remove_keys(&mut self, keys: &BTreeSet<KeyDigest>) {
        self.users.values_mut().for_each(|user| user.keys.retain(|key| !keys.contains(key)));
    }

    /// Records that `key` ends with the token `id` that has registered it. If that only admits, the key ends with the
    /// token's parent, if it has one.
    pub(super) fn bind_key(&mut self, key: KeyDigest, id: &str) {
        let holder = match self.invitations.get(id) {
            Some(Invitation { keys: None, parent: Some(parent), .. }) => parent.clone(),
            Some(_) | None => id.to_owned(),
        };
        let Some(keys) = self.invitations.get_mut(&holder).and_then(|token| token.keys.as_mut()) else {
            return;
        };
        // Newer keys displace older ones, so the list is no longer than those of the users.
        let registered: BTreeSet<_> = self.users.values().flat_map(|user| &user.keys).collect();
        keys.retain(|other| *other != key && registered.contains(other));
        keys.push(key);
    }
}
