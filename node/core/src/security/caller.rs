//! Authenticates the peer of a connection to the cluster port.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use flotilla_raft_store::{Fleet, Invitee, KeyDigest, NodeId, Role, Timestamp, Trust};
use serde::{Deserialize, Serialize};

use super::{
    members::{KeyStatus, key_status_in},
    tokens,
};

/// The source of a connection to the cluster port, and the credentials that the client presented.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub remote: SocketAddr,
    pub credentials: ClientCredentials,
}

impl ConnectionInfo {
    pub fn key(&self) -> Option<KeyDigest> {
        match self.credentials {
            ClientCredentials::Certificate { key, .. } => Some(key),
            ClientCredentials::Local { .. } | ClientCredentials::Anonymous => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCredentials {
    /// The client presented a certificate, and proved possession of its key.
    Certificate {
        key: KeyDigest,
        /// Whether the client's certificate is an unexpired node certificate signed by a cluster CA.
        is_node: bool,
        not_after: Timestamp,
    },
    /// The client is root or the node's user, and has connected through the [local socket](flotilla_api::local).
    Local { uid: u32 },
    /// The API client presented no TLS certificate.
    Anonymous,
}

/// The original caller of a request. It is sent along when a node forwards the request to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    pub caller: Caller,
    pub from: IpAddr,
    pub key: Option<KeyDigest>,
    /// The id of the caller's bearer token. A forwarded call has it in a header of its own.
    #[serde(skip)]
    pub token: Option<String>,
}

/// Formats the caller for the audit log and for logs: `ann from 10.0.0.9`.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} from {}", self.caller, self.from)
    }
}

/// Formats the name of the caller: `ann`, `root` or `node 3`.
impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caller::Anyone => f.write_str("anonymous"),
            Caller::Machine(0) => f.write_str("root"),
            Caller::Machine(user) => write!(f, "uid {user}"),
            Caller::Node(Some(node)) | Caller::Returning(node) | Caller::Left(node) => {
                write!(f, "node {node}")
            }
            Caller::Node(None) => f.write_str("a new node"),
            // The name may come from an identity provider, and a tab separates the parts of an audit entry.
            Caller::User { name, .. } => f.write_str(&name.replace('\t', " ")),
            Caller::Nobody(_) => f.write_str("an unauthenticated client"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// An unauthenticated API caller. All callers are unauthenticated in a cluster without mTLS, and on a node that
    /// belongs to no cluster.
    Anyone,
    /// The API caller is a local process with this uid, which is either root or the node's own OS user. Both could read
    /// the node's private key anyway.
    Machine(u32),
    /// The caller is a cluster member. Holds its node id, or `None` if it is not in this node's cluster state yet.
    Node(Option<NodeId>),
    User {
        name: String,
        role: Role,
        /// The team to which the authenticated user's permissions are limited, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        team: Option<String>,
    },
    /// The caller is a node that has left the cluster and may rejoin under a new id.
    Returning(NodeId),
    /// The caller is a node that was removed from the cluster.
    Left(NodeId),
    /// An unauthenticated caller, with the reason why authentication failed.
    Nobody(AuthError),
}

impl Caller {
    /// Returns the API caller's role, which determines the calls that it may make; `None` if it has no role.
    pub fn role(&self) -> Option<Role> {
        match self {
            Self::Anyone | Self::Machine(_) | Self::Node(_) => Some(Role::Admin),
            Self::User { role, team: None, .. } => Some(*role),
            Self::User { role, team: Some(_), .. } => Some(Role::Deployer.min(*role)),
            Self::Returning(_) | Self::Left(_) | Self::Nobody(_) => None,
        }
    }
}

/// Why the authentication of an API caller failed.
///
/// A node that forwards an API call includes this value in it, so the previous release must know every variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthError {
    /// Authentication failed because the caller presented no client certificate.
    Certificate,
    /// The same, for a local user, in a call that a node of version 0.5 forwards.
    Ownership(u32),
    /// Authentication failed because the caller's public key is not registered in this cluster: it belongs to another
    /// cluster, was removed, or has ended with its token.
    KnownKey,
    /// Authentication failed because the API caller's client certificate has expired.
    Time,
    /// The caller cannot be authenticated yet, although its credentials may be valid, because this node has not loaded
    /// the cluster's keys and users.
    Fleet,
    /// Authentication failed because the HTTP API request has no token.
    Token,
    /// The same, in an insecure cluster, which has no users.
    Presence,
}

/// The current time on the wall clock and on the cluster's replicated clock. Certificates expire by the wall clock. An
/// invitation token expires as soon as either clock reaches its expiry time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clocks {
    pub wall: Timestamp,
    pub fleet: Timestamp,
}

/// Whether the Unix user `uid` is root or the user that the node runs as. Such a user is treated as privileged, because
/// it can read the node's private key.
pub fn is_privileged(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Authenticates the peer of a connection to the cluster port. `fleet` is the replicated cluster state, or `None` until
/// this node has one. Performs no I/O.
pub fn authenticate(
    connection: &ConnectionInfo,
    is_secured: bool,
    fleet: Option<&Fleet>,
    now: Clocks,
) -> Caller {
    match connection.credentials {
        ClientCredentials::Local { uid } => Caller::Machine(uid),
        ClientCredentials::Anonymous | ClientCredentials::Certificate { .. } if !is_secured => Caller::Anyone,
        ClientCredentials::Anonymous => Caller::Nobody(AuthError::Certificate),
        ClientCredentials::Certificate { key, is_node, not_after } => {
            let status = fleet.map_or(KeyStatus::Unknown, |fleet| key_status_in(fleet, &key));
            match status {
                KeyStatus::Member(node) => Caller::Node(Some(node)),
                KeyStatus::Left(node)
                    if fleet.is_some_and(|fleet| {
                        fleet.has_rejoin_invitation(node) || may_rejoin(fleet, &key, now.fleet)
                    }) =>
                {
                    Caller::Returning(node)
                }
                KeyStatus::Left(node) => Caller::Left(node),
                KeyStatus::Unknown if is_node => Caller::Node(None),
                KeyStatus::Unknown => match authenticate_key(fleet, &key, now) {
                    Caller::User { .. } if not_after <= now.wall => Caller::Nobody(AuthError::Time),
                    caller => caller,
                },
            }
        }
    }
}

/// Returns the user who has `key`, unless it has ended with the token that registered it.
pub(super) fn authenticate_key(fleet: Option<&Fleet>, key: &KeyDigest, now: Clocks) -> Caller {
    let Some((fleet, trust)) = fleet.and_then(|fleet| Some((fleet, fleet.trust.as_ref()?))) else {
        return Caller::Nobody(AuthError::Fleet);
    };
    let is_in_force = |trust: &Trust| {
        trust.user_of(key).is_some()
            && trust.tokens_of(key).all(|(_, token)| tokens::is_unexpired(token, now))
    };
    match trust.user_of(key) {
        Some((name, user)) if fleet.with_origins().trust.as_deref().is_some_and(is_in_force) => {
            Caller::User { name: name.to_owned(), role: user.role, team: user.team.clone() }
        }
        Some(_) | None => Caller::Nobody(AuthError::KnownKey),
    }
}

pub(crate) fn may_rejoin(fleet: &Fleet, key: &KeyDigest, now: Timestamp) -> bool {
    let Some(trust) = &fleet.trust else { return false };
    trust.valid_invitations(now).any(|(_, invitation)| invitation.guest == Invitee::Key(*key))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn connection(credentials: ClientCredentials) -> ConnectionInfo {
        ConnectionInfo { remote: "10.0.0.9:1234".parse().unwrap(), credentials }
    }

    #[test]
    fn an_insecure_cluster_requires_no_authentication() {
        let anonymous = connection(ClientCredentials::Anonymous);
        assert_eq!(authenticate(&anonymous, false, None, Clocks::default()), Caller::Anyone);
        assert_eq!(
            authenticate(&anonymous, true, None, Clocks::default()),
            Caller::Nobody(AuthError::Certificate)
        );
    }

    #[test]
    fn no_address_makes_a_caller_an_admin() {
        for remote in ["127.0.0.1:1234", "[::1]:1234"] {
            let remote = remote.parse().unwrap();
            let caller = |credentials| {
                authenticate(&ConnectionInfo { remote, credentials }, true, None, Clocks::default())
            };
            assert_eq!(caller(ClientCredentials::Anonymous), Caller::Nobody(AuthError::Certificate));
            assert_eq!(caller(ClientCredentials::Local { uid: 0 }), Caller::Machine(0));
        }
    }

    #[test]
    fn a_node_without_cluster_state_does_not_report_a_certificate_as_unknown() {
        let key = KeyDigest([7; 32]);
        let credentials = ClientCredentials::Certificate { key, is_node: false, not_after: Timestamp(1) };
        let caller_in =
            |fleet: Option<&Fleet>| authenticate(&connection(credentials), true, fleet, Clocks::default());
        assert_eq!(caller_in(None), Caller::Nobody(AuthError::Fleet));
        assert_eq!(caller_in(Some(&Fleet::default())), Caller::Nobody(AuthError::Fleet));
        let known = Fleet { trust: Some(Arc::default()), ..Fleet::default() };
        assert_eq!(caller_in(Some(&known)), Caller::Nobody(AuthError::KnownKey));
    }
}
