//! Reconstructs what format level 5 stores and earlier levels have only in the audit log: which token has issued a
//! certificate, and who has written a team's secret or certificate.
//!
//! The result is stored by the log entry that enters level 5, so it is the same on all replicas. Where the audit log no
//! longer says, the result grants less: a key ends with each token that may have issued it, and only its team has written a
//! secret.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{Audit, Blob, Fleet, Invitee, KeyDigest, Object, Trust};

const ISSUED: &str = "issue a client certificate to ";

/// What the audit log says about tokens.
#[derive(Default)]
struct TokenHistory<'a> {
    /// The log index at which each token was created.
    created: BTreeMap<&'a str, u64>,
    revoked: BTreeSet<&'a str>,
    /// The fingerprints of the keys that each token has registered.
    issued: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// The last log index at which each user got a certificate from a node before 0.5, which did not name the token.
    unattributed: BTreeMap<&'a str, u64>,
}

/// Describes the registration of a user's key for the audit log, in the form that the migration reads.
pub fn describe_new_key(user: &str, token: &str, key: &KeyDigest) -> String {
    format!("{ISSUED}{user} with {token}, key {}", fingerprint(key))
}

impl Fleet {
    /// Returns this state with the origins of keys and secrets. Below level 5, they are computed for each call.
    pub fn with_origins(&self) -> Cow<'_, Self> {
        let mut fleet = Cow::Borrowed(self);
        if !self.is_finalized() {
            fleet.to_mut().store_origins();
        }
        fleet
    }

    pub(super) fn store_origins(&mut self) {
        let applied = || self.audit.iter().map(Arc::as_ref).filter(|entry| entry.refusal.is_empty());
        if let Some(trust) = &mut self.trust {
            TokenHistory::read(applied()).store_in(trust);
        }
        // A team's own writes end in ` in team NAME`.
        let puts = applied().filter_map(|entry| Some((entry.what.strip_prefix("put ")?, entry.index)));
        let last_put: BTreeMap<_, _> = puts.collect();
        let assigns: BTreeSet<_> =
            applied().filter(|entry| entry.what.starts_with("assign ")).map(|entry| entry.index).collect();
        let is_written_by_others = |object: &&Object| {
            let since = self.teams.owner(object).map_or(0, |owner| owner.since);
            assigns.contains(&since)
                || last_put.get(&*object.to_string()).is_some_and(|index| *index >= since)
        };
        let keys = self.teams.objects().map(|(object, _)| object).filter(|it| !matches!(it, Object::App(_)));
        for object in Vec::from_iter(keys.filter(is_written_by_others).cloned()) {
            self.teams.record_outside_write(&object);
        }
    }
}

impl<'a> TokenHistory<'a> {
    fn read(entries: impl Iterator<Item = &'a Audit>) -> Self {
        let mut history = Self::default();
        for Audit { index, who, what, .. } in entries {
            if let Some(id) = what.strip_prefix("create invitation ").or_else(|| what.strip_prefix("invite "))
            {
                history.created.insert(id, *index);
            } else if let Some(id) = what.strip_prefix("revoke ") {
                history.revoked.insert(id);
            } else if let Some(user) = what.strip_prefix(ISSUED).or_else(|| issued_by_0_2(what)) {
                let command = who.split_once('\t').and_then(|(_, command)| command.split_once(" with "));
                match command.and_then(|(_, origin)| origin.split_once(", key ")) {
                    Some((id, key)) => drop(history.issued.entry(id).or_default().insert(key)),
                    None => drop(history.unattributed.insert(user, *index)),
                }
            }
        }
        history
    }

    /// A token was a pipeline's if it had more than one use. Of one that is gone, only its keys show that.
    fn store_in(&self, trust: &mut Arc<Trust>) {
        let is_from = |id: &str, key: &KeyDigest| {
            self.issued.get(id).is_some_and(|keys| keys.contains(fingerprint(key).as_str()))
        };
        let mut bound = Vec::new();
        for (id, token) in &trust.invitations {
            let Invitee::User { name, .. } = &token.guest else { continue };
            let used = self.issued.get(id.as_str()).map_or(0, BTreeSet::len);
            let Some(user) = trust.users.get(name).filter(|_| token.uses as usize + used > 1) else {
                continue;
            };
            let is_complete = self.created.get(id.as_str()).is_some_and(|created| {
                self.unattributed.get(name.as_str()).is_none_or(|last| last < created)
            });
            let is_unknown = |key| !self.issued.keys().any(|other| is_from(other, key));
            let keys = user.keys.iter().filter(|key| is_from(id, key) || !is_complete && is_unknown(key));
            bound.push((id.clone(), keys.copied().collect()));
        }
        let has_ended =
            |id: &str, used| !trust.invitations.contains_key(id) && (used > 1 || self.revoked.contains(id));
        let ended: BTreeSet<_> = self
            .issued
            .iter()
            .filter(|(id, keys)| has_ended(id, keys.len()))
            .flat_map(|(_, keys)| keys)
            .collect();
        let keys = trust.users.values().flat_map(|user| &user.keys);
        let ended: BTreeSet<_> =
            keys.filter(|key| ended.contains(&fingerprint(key).as_str())).copied().collect();
        if bound.is_empty() && ended.is_empty() {
            return;
        }
        let trust = Arc::make_mut(trust);
        trust.remove_keys(&ended);
        for (id, keys) in bound {
            trust.invitations.entry(id).and_modify(|token| token.keys = Some(keys));
        }
    }
}

fn issued_by_0_2(what: &str) -> Option<&str> {
    what.strip_circumfix("give ", " a certificate")
}

fn fingerprint(key: &KeyDigest) -> String {
    Blob(key.0[..16].to_vec()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Change, ClusterId, Command, Invitation, Role, TeamChange, Timestamp, TrustChange, codec,
        fleet::testing,
    };

    /// A fleet with the user `ci` and the team `shop`.
    struct Log(Fleet);

    impl Log {
        fn new(version: &str) -> Self {
            let (mut log, member) = (Self(Fleet::default()), testing::member("n1", version));
            let (id, name) = (ClusterId("c1".to_owned()), "fra".to_owned());
            let change = Change::FoundCluster { id, name, member, trust: Trust::default() };
            log.0.apply(1, &Command { request: None, time: Timestamp(0), change }).unwrap();
            log.trust(TrustChange::PutUser { name: "ci".to_owned(), role: Role::Admin, apps: Vec::new() });
            let (grant, revoke, quotas) = Default::default();
            log.write(
                "",
                Change::Team(TeamChange::Update { name: "shop".to_owned(), grant, revoke, quotas }),
            );
            log
        }

        fn write(&mut self, command: &str, change: Change) {
            let change = Change::By { who: format!("ann\t{command}"), change: Box::new(change) };
            let command = Command { request: None, time: Timestamp(self.0.index), change };
            self.0.apply(self.0.index + 1, &command).unwrap();
            assert_eq!(codec::decode_fleet(&codec::encode_fleet(&self.0)).unwrap(), self.0);
        }

        fn trust(&mut self, change: TrustChange) {
            self.write("", Change::Trust(change));
        }

        /// Creates a token as version 0.5 does, and registers `keys` with it.
        fn token(&mut self, id: &str, uses: u32, keys: &[u8]) {
            let guest = Invitee::User { name: "ci".to_owned(), secret: KeyDigest([0; 32]) };
            let invitation = Invitation::new(guest, Timestamp(1_000), uses, String::new());
            self.trust(TrustChange::Invite { name: id.to_owned(), invitation });
            for key in keys.iter().map(|number| KeyDigest([*number; 32])) {
                let change = TrustChange::AddKey { user: "ci".to_owned(), key, invitation: id.to_owned() };
                self.write(&describe_new_key("ci", id, &key), Change::Trust(change));
            }
        }

        fn keys(&self) -> Vec<u8> {
            self.0.with_origins().trust.as_ref().unwrap().users["ci"]
                .keys
                .iter()
                .map(|key| key.0[0])
                .collect()
        }

        fn put(&mut self, team: Option<&str>, name: &str) {
            let change =
                Change::Trust(TrustChange::PutSecret { name: name.to_owned(), sealed: Blob(vec![1]) });
            self.write("", change.in_team(team, self.0.index));
        }

        fn with_outside_writer(&self) -> Vec<String> {
            let fleet = self.0.with_origins();
            let objects = fleet.teams.objects().map(|(object, _)| object);
            objects
                .filter(|it| fleet.teams.owner(it).unwrap().has_outside_writer)
                .map(Object::to_string)
                .collect()
        }
    }

    fn revoke(id: &str) -> TrustChange {
        TrustChange::RevokeToken { name: id.to_owned() }
    }

    #[test]
    fn the_keys_of_old_pipelines_end_with_their_tokens_and_those_of_invitations_stay() {
        let mut log = Log::new("0.5.0");
        log.token("invitation", 1, &[1]);
        log.token("used-up", 2, &[2, 3]);
        log.token("revoked", 9, &[4]);
        log.trust(TrustChange::Uninvite { name: "revoked".to_owned() });
        log.token("one", 2, &[5]);
        log.token("other", 9, &[6]);
        assert_eq!(log.keys(), [1, 5, 6]);
        log.0.migrate();
        log.trust(revoke("one"));
        log.0.audit.clear();
        assert_eq!(log.keys(), [1, 6]);
        log.trust(revoke("other"));
        assert_eq!(log.keys(), [1]);
    }

    #[test]
    fn a_key_of_unknown_origin_ends_with_any_token_that_may_have_issued_it() {
        let mut log = Log::new("0.5.0");
        log.token("old", 9, &[1]);
        log.0.audit.clear();
        log.token("invitation", 1, &[2]);
        log.token("new", 9, &[3]);
        log.0.migrate();
        log.trust(revoke("new"));
        assert_eq!(log.keys(), [1, 2]);
        log.trust(revoke("old"));
        assert_eq!(log.keys(), [2]);
    }

    #[test]
    fn the_writers_of_secrets_are_the_same_whether_stored_or_migrated_and_outlast_the_audit_log() {
        for version in ["0.5.0", "0.6.0"] {
            let mut log = Log::new(version);
            log.put(None, "recreated");
            log.trust(TrustChange::RemoveSecret { name: "recreated".to_owned() });
            log.put(None, "assigned");
            let objects = [Object::Secret("assigned".to_owned())].into();
            log.write("", Change::Team(TeamChange::Assign { name: "shop".to_owned(), objects }));
            ["own", "recreated", "rotated"].iter().for_each(|name| log.put(Some("shop"), name));
            log.put(None, "rotated");
            let expected = ["secret assigned", "secret rotated"];
            assert_eq!(log.with_outside_writer(), expected, "{version}");
            assert_eq!(log.0.is_readable_by("0.5.0"), version == "0.5.0");

            let mut forgetful = Log(Fleet { audit: Default::default(), ..log.0.clone() });
            forgetful.0.migrate();
            assert_eq!(forgetful.with_outside_writer().len(), if version == "0.5.0" { 0 } else { 2 });
            log.0.migrate();
            log.0.audit.clear();
            assert_eq!(log.with_outside_writer(), expected, "{version}");
        }
    }
}
