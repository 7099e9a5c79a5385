//! Security state of a cluster with mTLS: CAs, the keys of nodes and users, secrets, and invitations.
//!
//! Users and nodes are identified by their public keys, as in an `authorized_keys` file; a certificate only proves
//! possession of such a key. Removing a key here therefore revokes access immediately, even if its certificate is still
//! valid. Data that only nodes may read is sealed (encrypted) before it reaches the store (`node/core/src/security/seal.rs`).
//!
//! Like specs, these types are written to the log as JSON. Decoding fails on a field or variant that the binary does
//! not support.

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use super::{ApplyResult, Availability, ClusterId, Fleet, LogPosition, Member, NodeId, Object, Timestamp};
use crate::{Rejection, Reply};

/// Maximum number of invitations (stored permissions for a node or user to join) in a cluster. All of them are searched
/// for every joining node or user.
pub const INVITATIONS_MAX: usize = 256;
/// Maximum number of secrets in a cluster. Every node holds all of them in memory. Further secrets are rejected.
pub const SECRETS_MAX: usize = 1_024;
/// Maximum number of cluster CAs: the old and the new one during a rotation.
const CAS_MAX: usize = 2;
/// Maximum number of extra certificate chains that a node sends in every TLS handshake; the oldest are dropped. The
/// chains let a client verify the node if that client still trusts only an earlier CA: a retired one, or that of the
/// cluster from whose backup this cluster was restored.
const PREDECESSORS_MAX: usize = 2;
pub const USERS_MAX: usize = 1_024;
/// Maximum number of client certificate keys per user; each of a user's machines has its own key. At the limit, a new
/// key replaces the oldest.
pub const USER_KEYS_MAX: usize = 32;

/// The replicated CAs, keys, users, invitations and secrets of a cluster with mTLS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trust {
    /// Whether mTLS is still being enabled: nodes have certificates, but unauthenticated callers are not yet rejected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_open: bool,
    /// Whether all members have certificates and connect to each other only over TLS, so that enforcing mTLS does not
    /// disrupt them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_certified: bool,
    /// The cluster CAs. The last one signs new certificates; those issued by earlier ones are still trusted.
    pub authorities: Vec<ClusterCa>,
    /// Each node's key digest, public key and encrypted copy of the cluster's data encryption key, by node id. The
    /// entry of a node that has left the cluster is retained, so that the node can still be recognized and notified of
    /// its removal.
    pub nodes: BTreeMap<NodeId, NodeKey>,
    pub users: BTreeMap<String, User>,
    pub invitations: BTreeMap<String, Invitation>,
    /// Secrets by name, each encrypted with a data key of the cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, Blob>,
    /// The cluster's previous data encryption keys, oldest first. Each is encrypted with the next newer key, so a
    /// member that has the current key can recover all of them and decrypt older data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_keys: Vec<Blob>,
    /// The public key of the recovery key pair, in the recipient format of the age encryption tool. Backups contain the
    /// cluster's data encryption key encrypted with this key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_recipient: Option<String>,
    /// The earlier clusters whose users were restored from a backup into this one, the latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub predecessors: Vec<Predecessor>,
}

/// A former CA that clients may still trust: either a retired CA of this cluster, or the CA of an earlier cluster whose
/// users were restored into this one from a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Predecessor {
    /// Identifies a former CA of the cluster. If the CA belonged to an earlier cluster whose backup was restored, this
    /// is that cluster's id, with `/trial` after a trial restore. If it was retired by a CA rotation in this cluster, this is
    /// `CLUSTER_ID/retired-LOG_INDEX`.
    pub cluster: String,
    /// The Raft log index at which the restored backup was taken.
    pub index: u64,
    /// X.509 certificates in DER that link the CA of an earlier cluster to the CA that replaced it. Nodes present them
    /// so that clients that still trust only the earlier CA can verify the nodes. The nodes themselves do not trust
    /// these certificates.
    pub chain: Vec<Blob>,
}

/// A CA that issues the cluster's node and user certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterCa {
    /// The X.509 certificate of the cluster CA, in DER.
    pub certificate: Blob,
    /// The private key of the cluster CA, encrypted with the cluster's data key.
    pub key: Blob,
    /// This CA's certificate, cross-signed by the previous CA so that peers that trust only the previous CA also trust
    /// this one; empty if there was no previous CA.
    #[serde(default, skip_serializing_if = "Blob::is_empty")]
    pub cross: Blob,
}

/// The keys of a node: the one that identifies it, and those that let it decrypt secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeKey {
    pub digest: KeyDigest,
    /// The node's X25519 public key, with which the cluster's data encryption key is wrapped for this node.
    pub exchange: Blob,
    /// The cluster's data encryption key, wrapped with this node's public key; empty once the node has left the
    /// cluster.
    pub data_key: Blob,
    /// The version of the cluster's data encryption key that this node holds. The first key has version 0, and each key
    /// rotation adds 1.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub data_key_number: usize,
}

/// The cluster's new data encryption key after a key rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewDataKey {
    /// The cluster's new data encryption key, encrypted separately for each member node.
    pub wrapped: BTreeMap<NodeId, Blob>,
    /// The cluster's previous data encryption key, encrypted with the key that replaces it.
    pub before: Blob,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &usize) -> bool {
    *number == 0
}

/// A user of the cluster, with a role and keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    pub role: Role,
    /// The apps that a user with the deployer role may change: name patterns with `*`, or labels as `key=value`. Empty
    /// means all apps.
    pub apps: Vec<String>,
    /// The team to which the user is confined; `None` = the role applies to the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub team: Option<String>,
    /// Digests of the user's public keys, one for each machine that the user works from.
    pub keys: Vec<KeyDigest>,
}

/// A user's role. Each role includes the permissions of the roles before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A viewer has read-only access.
    Viewer,
    /// The deployer role: a user who may change apps.
    Deployer,
    /// The operator role: a user who may change nodes, external load balancers, certificates and secrets.
    Operator,
    /// The admin role: a user who may admit nodes to the cluster, and manage users and their roles.
    Admin,
}

/// An invitation: a stored record that lets a new node join the cluster, or a new user access it, before either has a
/// certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Invitation {
    pub guest: Invitee,
    /// When it expires by the cluster's monotonic clock, which stops while no node runs.
    pub until: Timestamp,
    /// When it expires by the wall clock, which each node checks itself. `None` if only `until` applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    /// The fingerprint of the CA certificate that its token pins, if it has a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<String>,
    /// How many more times the invitation for a node or user to join the cluster may be used.
    pub uses: u32,
    /// Who created the invitation for a node or user to join the cluster; for display only.
    pub by: String,
    /// `Some` for a pipeline's token, which is a user's token for several uses: the keys that are valid only as long as
    /// the token is. `None` if the invitation only admits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<Vec<KeyDigest>>,
    /// The pipeline's token whose holder has created this one, and with which it ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
}

/// How a node or user that is invited to the cluster proves its identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Invitee {
    /// The invited node must connect from one of these hosts, given as host names or IP addresses.
    Hosts(Vec<String>),
    /// An invitation to join the cluster that is valid only for the node whose public key has this digest. It is used
    /// for a former member that rejoins under a new node id.
    Key(KeyDigest),
    /// The invited node authenticates with a join token, whose secret must have this SHA-256 hash.
    Secret(KeyDigest),
    /// An invited user, who may exchange an access token for a client certificate. `secret` is the SHA-256 hash of the
    /// token's secret.
    User { name: String, secret: KeyDigest },
}

/// A change to the cluster's authentication and authorization state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TrustChange {
    /// Adds an invitation for a node or user to join the cluster, or replaces the one of the same name. Also removes
    /// expired and used-up invitations.
    Invite {
        name: String,
        invitation: Invitation,
    },
    /// Removes an unused invitation.
    Uninvite {
        name: String,
    },
    /// Removes a token, with the keys and the tokens that end with it.
    RevokeToken {
        name: String,
    },
    /// Creates a user, or changes the role of an existing one.
    PutUser {
        name: String,
        role: Role,
        apps: Vec<String>,
    },
    /// Removes a user, whose certificates and tokens stop working immediately.
    RemoveUser {
        name: String,
    },
    PutSecret {
        name: String,
        sealed: Blob,
    },
    RemoveSecret {
        name: String,
    },
    /// Adds a cluster CA that signs all certificates from now on. Earlier CAs stay trusted until they are removed.
    AddAuthority {
        authority: ClusterCa,
        /// The new key for encrypting the cluster's secrets from now on; `None` keeps the current key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        data_key: Option<NewDataKey>,
    },
    DropAuthorities,
    /// Ends a CA rotation: the cluster stops trusting its old CA. Unlike `DropAuthorities`, which deletes the old CA,
    /// this keeps it as a [`Predecessor`]. Clients whose access tokens contain the old CA's fingerprint can then still
    /// verify the nodes' certificates.
    RetireAuthority,
    /// The first step of enabling mTLS on a running cluster: stores the initial security state (`trust`), such as the
    /// CA, keys and users.
    Secure {
        trust: Box<Trust>,
    },
    /// The second step of enabling mTLS: records that all members have certificates and connect to each other only over
    /// TLS. See [`Trust::is_certified`].
    Certified,
    /// The last step of enabling mTLS: callers must authenticate from now on.
    Close,
    /// Cancels enabling mTLS. Rejected once mTLS is enforced.
    Reopen,
    /// Registers the public key that a user has generated to accept an invitation to the cluster.
    AddKey {
        user: String,
        key: KeyDigest,
        invitation: String,
    },
    /// Sets or replaces the cluster's recovery key, the public key to which backups are encrypted.
    SetRecoveryKey {
        recipient: String,
    },
    /// Restores the users and tokens from a backup. If a user already exists, the permissions must equal those in the
    /// backup, and the user's public keys from the backup are added to the current ones.
    RestoreUsers {
        predecessors: Vec<Predecessor>,
        users: BTreeMap<String, User>,
        tokens: BTreeMap<String, Invitation>,
    },
    /// Adds an audit log entry for the user action `what`, and changes no other state. A non-empty `why` is the reason
    /// why the action was denied before it was proposed to Raft. An empty `why` marks an action that was carried out
    /// without going through Raft, such as a client ban.
    Refused {
        what: String,
        why: String,
    },
}

/// SHA-256 of a public key as encoded in certificates (SubjectPublicKeyInfo, RFC 5280 §4.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyDigest(pub [u8; 32]);

/// Bytes that are serialized and displayed as hexadecimal.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Blob(pub Vec<u8>);

impl Trust {
    /// The id of the node that has this public key, or had it when it left the cluster.
    pub fn node_of(&self, key: &KeyDigest) -> Option<NodeId> {
        // Use the newest id: a node that rejoined as a new member keeps its key.
        self.nodes.iter().rev().find(|(_, existing)| existing.digest == *key).map(|(node, _)| *node)
    }

    pub fn user_of(&self, key: &KeyDigest) -> Option<(&str, &User)> {
        self.users.iter().find(|(_, user)| user.keys.contains(key)).map(|(name, user)| (name.as_str(), user))
    }

    /// The invitations for nodes or users to join the cluster that are neither expired nor used up at `now`.
    pub fn valid_invitations(&self, now: Timestamp) -> impl Iterator<Item = (&str, &Invitation)> {
        let valid = self.invitations.iter().filter(move |(_, invitation)| invitation.is_valid(now));
        valid.map(|(name, invitation)| (name.as_str(), invitation))
    }
}

impl Trust {
    fn rotate_data_key(&mut self, new: &NewDataKey) -> Result<(), Rejection> {
        let members = || self.nodes.iter().filter(|(_, key)| !key.data_key.is_empty()).map(|(node, _)| node);
        if !members().eq(new.wrapped.keys()) {
            return Err(security_rejection("the cluster's members changed concurrently; try again"));
        }
        self.former_keys.push(new.before.clone());
        for (node, wrapped) in &new.wrapped {
            if let Some(key) = self.nodes.get_mut(node) {
                (key.data_key, key.data_key_number) = (wrapped.clone(), self.former_keys.len());
            }
        }
        Ok(())
    }

    /// Removes a user, along with any invitations that would restore that user's access.
    fn remove_user(&mut self, name: &str) -> Result<(), Rejection> {
        if self.users.remove(name).is_none() {
            return Err(security_rejection(&format!("there is no user {name}")));
        }
        let is_for_user = |invitee: &Invitee| matches!(invitee, Invitee::User { name: invited_user, .. } if invited_user == name);
        self.end_tokens(|_, invitation| is_for_user(&invitation.guest));
        Ok(())
    }

    /// Registers the public key of a user who was invited to the cluster. If the user already has the maximum number of
    /// keys, the new key replaces the oldest one.
    fn add_key(
        &mut self,
        user: &str,
        key: KeyDigest,
        invitation: &str,
        now: Timestamp,
    ) -> Result<(), Rejection> {
        let expired = || security_rejection("the token has expired or was already used");
        let entry = self.invitations.get_mut(invitation).filter(|entry| entry.is_valid(now));
        let entry = entry.ok_or_else(expired)?;
        let existing = self.users.get_mut(user).ok_or_else(expired)?;
        entry.uses -= 1;
        existing.keys.retain(|existing| *existing != key);
        if existing.keys.len() >= USER_KEYS_MAX {
            existing.keys.remove(0);
        }
        existing.keys.push(key);
        self.bind_key(key, invitation);
        Ok(())
    }
}

impl Trust {
    fn restore_users(&mut self, users: &BTreeMap<String, User>) -> Result<(), Rejection> {
        for (name, saved) in users {
            let user = self.users.entry(name.clone()).or_insert_with(|| saved.clone());
            if !user.has_permissions_of(saved) {
                return Err(security_rejection(&format!(
                    "user {name} already exists with other permissions"
                )));
            }
            // The restored keys are older, so they are the first to be dropped.
            let mut keys: Vec<_> =
                saved.keys.iter().filter(|key| !user.keys.contains(key)).copied().collect();
            keys.append(&mut user.keys);
            user.keys = keys.split_off(keys.len().saturating_sub(USER_KEYS_MAX));
        }
        if self.users.len() > USERS_MAX {
            return Err(security_rejection("there are too many users"));
        }
        Ok(())
    }

    fn restore_tokens(
        &mut self,
        tokens: &BTreeMap<String, Invitation>,
        now: Timestamp,
    ) -> Result<(), Rejection> {
        for (id, token) in tokens {
            self.invitations.entry(id.clone()).or_insert_with(|| token.clone());
        }
        self.end_tokens(|_, token| !token.is_in_force(now));
        if self.invitations.len() > INVITATIONS_MAX {
            return Err(security_rejection("there are too many tokens"));
        }
        Ok(())
    }

    fn add_predecessors(&mut self, added: &[Predecessor]) {
        self.predecessors.retain(|old| added.iter().all(|new| new.cluster != old.cluster));
        self.predecessors.splice(..0, added.iter().cloned());
        self.predecessors.truncate(PREDECESSORS_MAX);
    }
}

impl User {
    /// Whether both users have the same role and are limited to the same team and apps.
    pub fn has_permissions_of(&self, other: &Self) -> bool {
        (self.role, &self.team, &self.apps) == (other.role, &other.team, &other.apps)
    }
}

impl Blob {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Invitation {
    /// Creates an invitation that only admits.
    pub fn new(guest: Invitee, until: Timestamp, uses: u32, by: String) -> Self {
        Self { guest, until, expires: None, pin: None, uses, by, keys: None, parent: None }
    }

    pub(super) fn is_valid(&self, now: Timestamp) -> bool {
        self.uses > 0 && now < self.until
    }
}

impl Fleet {
    /// Applies the first Raft command of a cluster that uses mTLS, which initializes the cluster state.
    pub(super) fn init_secured_cluster(
        &mut self,
        at: LogPosition,
        (id, name): (&ClusterId, &str),
        member: &Member,
        trust: &Trust,
    ) -> ApplyResult {
        let result = self.init_cluster(at, id, name, member)?;
        self.trust = Some(Arc::new(trust.clone()));
        Ok(result)
    }

    /// Adds a member to a cluster with mTLS. `invitation` is the name of the invitation that the node used; `None` if
    /// an authorized caller added the node.
    pub(super) fn admit_member(
        &mut self,
        at: LogPosition,
        member: &Member,
        key: &NodeKey,
        invitation: Option<&str>,
    ) -> ApplyResult {
        let mut trust = self.require_trust()?;
        let mut by = String::new();
        if let Some(name) = invitation {
            let entry = trust.invitations.get_mut(name).filter(|entry| entry.is_valid(at.time));
            let entry =
                entry.ok_or_else(|| security_rejection("the invitation has expired or was already used"))?;
            entry.uses -= 1;
            by = format!(", invited by {}", entry.by);
        }
        let taken = trust.node_of(&key.digest).and_then(|node| self.member(node).ok());
        if let Some(other) = taken {
            return Err(security_rejection(&format!("node {} has the same key", other.name)));
        }
        if key.data_key_number != trust.former_keys.len() {
            return Err(security_rejection("the cluster's data key was rotated concurrently; try again"));
        }
        let result = self.add_member(at, NodeId(at.index), member)?;
        trust.nodes.insert(NodeId(at.index), key.clone());
        self.trust = Some(Arc::new(trust));
        let message = format!("node {} admitted from {}{by}", member.name, member.cluster_address);
        self.record_event(at, None, Some(NodeId(at.index)), message);
        Ok(result)
    }

    fn begin_enabling_mtls(&mut self, at: LogPosition, trust: &Trust) -> ApplyResult {
        if self.trust.as_ref().is_some_and(|existing| !existing.is_open) {
            return Err(security_rejection("the cluster is already secured"));
        }
        self.trust = Some(Arc::new(trust.clone()));
        let message = "enabling mTLS: nodes are issuing their certificates";
        self.record_event(at, None, None, message.to_owned());
        Ok(Reply::Done)
    }

    pub(super) fn change_trust(&mut self, at: LogPosition, change: &TrustChange) -> ApplyResult {
        if let TrustChange::Secure { trust } = change {
            return self.begin_enabling_mtls(at, trust);
        }
        if let TrustChange::Refused { why: reason, .. } = change {
            return Err(security_rejection(reason));
        }
        let mut trust = self.require_trust()?;
        match change {
            TrustChange::Secure { .. } | TrustChange::Refused { .. } => {}
            TrustChange::Certified => trust.is_certified = true,
            TrustChange::Close => {
                (trust.is_open, trust.is_certified) = (false, true);
                self.record_event(at, None, None, "mTLS enabled".to_owned());
            }
            TrustChange::Reopen if trust.is_open => {
                self.trust = None;
                self.record_event(at, None, None, "enabling mTLS was canceled".to_owned());
                return Ok(Reply::Done);
            }
            TrustChange::Reopen => {
                return Err(security_rejection("the cluster is secured, and mTLS cannot be disabled"));
            }
            TrustChange::Invite { name, invitation } => {
                trust.end_tokens(|_, token| !token.is_in_force(at.time));
                if invitation.parent.as_ref().is_some_and(|parent| !trust.invitations.contains_key(parent)) {
                    return Err(security_rejection("the caller's token has expired or was revoked"));
                }
                if trust.invitations.len() >= INVITATIONS_MAX {
                    return Err(security_rejection("too many invitations are pending"));
                }
                trust.invitations.insert(name.clone(), invitation.clone());
            }
            TrustChange::Uninvite { name } | TrustChange::RevokeToken { name } => {
                if !trust.invitations.contains_key(name) {
                    return Err(security_rejection(&format!("there is no invitation {name}")));
                }
                trust.end_tokens(|id, _| id == name);
            }
            TrustChange::AddAuthority { authority: ca, data_key } => {
                if trust.authorities.len() >= CAS_MAX {
                    return Err(security_rejection(
                        "the previous CA is still trusted: finish that rotation first",
                    ));
                }
                if let Some(data_key) = data_key {
                    trust.rotate_data_key(data_key)?;
                }
                trust.authorities.push(ca.clone());
                self.record_event(at, None, None, "cluster CA rotated".to_owned());
            }
            TrustChange::DropAuthorities | TrustChange::RetireAuthority => {
                if let (TrustChange::RetireAuthority, [old, new]) = (change, trust.authorities.as_slice()) {
                    let chain = vec![new.cross.clone(), old.certificate.clone()];
                    let cluster = format!("{}/retired-{}", self.cluster.id, at.index);
                    trust.add_predecessors(&[Predecessor { cluster, index: at.index, chain }]);
                }
                // The newest CA keeps its cross-signed certificate, for peers that were offline during the rotation.
                trust.authorities.drain(..trust.authorities.len().saturating_sub(1));
                self.record_event(at, None, None, "previous cluster CAs are no longer trusted".to_owned());
            }
            TrustChange::PutSecret { name, sealed } => {
                if !trust.secrets.contains_key(name) && trust.secrets.len() >= SECRETS_MAX {
                    return Err(security_rejection("there are too many secrets"));
                }
                trust.secrets.insert(name.clone(), sealed.clone());
                self.record_event(at, None, None, format!("secret {name} stored"));
            }
            TrustChange::RemoveSecret { name } => {
                if trust.secrets.remove(name).is_none() {
                    return Err(Rejection::NoSuchSecret { why: format!("there is no secret {name}") });
                }
                self.teams.remove_owner(&Object::Secret(name.clone()));
                self.record_event(at, None, None, format!("secret {name} removed"));
            }
            TrustChange::PutUser { name, role, apps } => {
                let keys = trust.users.get(name).map(|user| user.keys.clone()).unwrap_or_default();
                if keys.is_empty() && trust.users.len() >= USERS_MAX {
                    return Err(security_rejection("there are too many users"));
                }
                trust.users.insert(name.clone(), User { role: *role, apps: apps.clone(), team: None, keys });
                self.record_event(at, None, None, format!("user {name} given the role {role}"));
            }
            TrustChange::RemoveUser { name } => {
                trust.remove_user(name)?;
                self.record_event(at, None, None, format!("user {name} removed"));
            }
            TrustChange::SetRecoveryKey { recipient } => {
                trust.recovery_recipient = Some(recipient.clone());
                self.record_event(at, None, None, format!("recovery key set to {recipient}"));
            }
            TrustChange::RestoreUsers { predecessors, users, tokens } => {
                trust.restore_users(users)?;
                trust.restore_tokens(tokens, at.time)?;
                trust.add_predecessors(predecessors);
                self.record_event(at, None, None, format!("users restored from a backup: {}", users.len()));
            }
            TrustChange::AddKey { user, key, invitation } => {
                trust.add_key(user, *key, invitation, at.time)?;
                self.record_event(at, None, None, format!("client certificate issued to {user}"));
            }
        }
        self.trust = Some(Arc::new(trust));
        Ok(Reply::Done)
    }

    /// Deletes the copy of the cluster's data encryption key that was encrypted for a removed node, so that the node
    /// cannot decrypt new data. The node's public key stays on record, so that the node can still be identified.
    pub(super) fn revoke_data_key(&mut self, node: NodeId) {
        let Some(trust) = &mut self.trust else { return };
        if let Some(key) = Arc::make_mut(trust).nodes.get_mut(&node) {
            key.data_key = Blob::default();
        }
    }

    /// The id of the cluster member that has this public key; `None` if it has left or there is none.
    pub fn member_of(&self, key: &KeyDigest) -> Option<NodeId> {
        let node = self.trust.as_ref()?.node_of(key)?;
        self.members.get(&node).filter(|member| member.availability != Availability::Left).map(|_| node)
    }

    fn require_trust(&self) -> Result<Trust, Rejection> {
        let trust = self.trust.as_ref().map(|trust| Trust::clone(trust));
        trust.ok_or_else(|| security_rejection("the cluster is insecure (no mTLS), so it stores no keys"))
    }
}

/// Returns the host part of `host:port` or `[::1]:port`, without brackets, as [`Invitee::Hosts`] stores the hosts that
/// may join the cluster.
pub fn host_of(address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']']).to_owned()
}

fn security_rejection(reason: &str) -> Rejection {
    Rejection::Untrusted { why: reason.to_owned() }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Viewer => "viewer",
            Self::Deployer => "deployer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        })
    }
}

fn write_hex(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
}

fn read_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes();
    let pairs = digits.chunks(2).map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok());
    if digits.len().is_multiple_of(2) { pairs.collect() } else { None }
}

impl fmt::Display for KeyDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, f)
    }
}

impl fmt::Debug for KeyDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, f)
    }
}

impl fmt::Display for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, f)
    }
}

/// Formats a binary blob for debugging as only its length, because the content may be secret.
impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for KeyDigest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for KeyDigest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Blob::deserialize(deserializer)?.0;
        bytes.try_into().map(Self).map_err(|_| D::Error::custom("a key digest must be 32 bytes"))
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        read_hex(&text).map(Self).ok_or_else(|| D::Error::custom("invalid hexadecimal string"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, Command, codec, fleet::testing};

    fn member(name: &str) -> Member {
        testing::member(name, "1.0.0")
    }

    fn key(number: u8) -> NodeKey {
        NodeKey {
            digest: KeyDigest([number; 32]),
            exchange: Blob(vec![number]),
            data_key: Blob(vec![number, 1]),
            data_key_number: 0,
        }
    }

    fn write(fleet: &mut Fleet, time: u64, change: Change) -> ApplyResult {
        // Encode and decode the command, as happens on every replica.
        let batch = crate::Batch(vec![Command { request: None, time: Timestamp(time), change }]);
        let batch = codec::decode_batch(&codec::encode_batch(&batch)).unwrap();
        let result = fleet.apply(fleet.index + 1, &batch.0[0]);
        assert_eq!(
            codec::decode_fleet(&codec::encode_fleet(fleet)).as_ref(),
            Ok(&*fleet),
            "snapshot round trip"
        );
        result
    }

    fn secured_fleet() -> Fleet {
        let mut fleet = Fleet::default();
        let trust = Trust { nodes: [(NodeId(1), key(1))].into(), ..Trust::default() };
        let (id, name) = (ClusterId("c1".to_owned()), "fra".to_owned());
        write(&mut fleet, 0, Change::FoundCluster { id, name, member: member("n1"), trust }).unwrap();
        fleet
    }

    fn invite(uses: u32) -> Change {
        let guest = Invitee::Hosts(vec!["n2".to_owned()]);
        let invitation = Invitation::new(guest, Timestamp(100), uses, "ann".to_owned());
        Change::Trust(TrustChange::Invite { name: "door".to_owned(), invitation })
    }

    fn admit(name: &str, number: u8) -> Change {
        Change::AdmitMember { member: member(name), key: key(number), invitation: Some("door".to_owned()) }
    }

    #[test]
    fn an_invitation_admits_nodes_until_it_is_used_up_or_expires() {
        let mut fleet = secured_fleet();
        write(&mut fleet, 1, invite(1)).unwrap();
        write(&mut fleet, 2, admit("n2", 2)).unwrap();
        let error = write(&mut fleet, 3, admit("n3", 3)).unwrap_err().to_string();
        assert_eq!(error, "the invitation has expired or was already used");
        write(&mut fleet, 4, invite(9)).unwrap();
        write(&mut fleet, 100, admit("n3", 3)).unwrap_err();
        assert_eq!(fleet.members.len(), 2);
        let message = &fleet.events.last().unwrap().message;
        assert_eq!(message, "node n2 admitted from n2:7400, invited by ann");
    }

    #[test]
    fn a_key_identifies_one_member_and_none_after_that_member_leaves() {
        let mut fleet = secured_fleet();
        write(&mut fleet, 1, invite(9)).unwrap();
        write(&mut fleet, 2, admit("n2", 1)).unwrap_err();
        write(&mut fleet, 3, admit("n2", 2)).unwrap();
        let second = fleet.member_of(&KeyDigest([2; 32])).unwrap();
        write(&mut fleet, 4, Change::SetAvailability { node: second, availability: Availability::Left })
            .unwrap();
        assert_eq!(fleet.member_of(&KeyDigest([2; 32])), None);
        let trust = fleet.trust.clone().unwrap();
        assert_eq!(trust.node_of(&KeyDigest([2; 32])), Some(second), "a removed node is still identified");
        assert_eq!(trust.nodes[&second].data_key, Blob::default());
        // The node rejoins as a new member with its old key.
        write(&mut fleet, 5, admit("n2", 2)).unwrap();
        assert!(fleet.member_of(&KeyDigest([2; 32])).is_some_and(|node| node != second));
    }

    #[test]
    fn a_cluster_without_mtls_stores_no_keys() {
        let mut fleet = Fleet::default();
        let (id, name) = (ClusterId("c1".to_owned()), "fra".to_owned());
        write(&mut fleet, 0, Change::InitCluster { id, name, member: member("n1") }).unwrap();
        write(&mut fleet, 1, invite(1)).unwrap_err();
        assert_eq!(fleet.trust, None);
    }
}
