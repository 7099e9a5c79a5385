//! Who is at the other end of a connection.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use flotilla_raft_store::{Fleet, Invitee, KeyDigest, NodeId, Role, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Origin, Standing, standing_in};
use crate::{clock, replica::Replica};

/// Where a connection to the cluster port comes from, and what the caller showed.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(super) remote: SocketAddr,
    pub(super) shown: Shown,
    /// Not looked up if the certificate identifies the caller.
    pub(super) origin: Origin,
}

impl Connection {
    pub(super) fn key(&self) -> Option<KeyDigest> {
        match self.shown {
            Shown::Certificate { key, .. } => Some(key),
            Shown::Nothing => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shown {
    /// The caller showed a certificate, and has proven to own its key.
    Certificate {
        key: KeyDigest,
        /// Whether an authority of the cluster has signed the certificate for a node, and it has not expired.
        is_node: bool,
        until: Timestamp,
    },
    /// The caller showed no certificate.
    Nothing,
}

/// The sender of a request, whichever node was asked. This travels with requests that nodes pass on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Who {
    pub(crate) caller: Caller,
    pub(crate) from: IpAddr,
    /// Whether the call comes from the machine of the node.
    pub(crate) is_here: bool,
    pub(crate) key: Option<KeyDigest>,
}

/// Names the caller for the audit and for logs: `ann from 10.0.0.9`.
impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.caller {
            Caller::Anyone => f.write_str("somebody")?,
            Caller::Machine(0) => f.write_str("root")?,
            Caller::Machine(user) => write!(f, "uid {user}")?,
            Caller::Node(Some(node)) | Caller::Returning(node) | Caller::Left(node) => {
                write!(f, "node {node}")?
            }
            Caller::Node(None) => f.write_str("a new node")?,
            Caller::User { name, .. } => f.write_str(name)?,
            Caller::Nobody(_) => f.write_str("a stranger")?,
        }
        write!(f, " from {}", self.from)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Caller {
    /// Any caller while the cluster is open or there is none yet: callers are not identified.
    Anyone,
    /// Root or the user of the node, by uid, on the node's own machine. Both could read the node's key anyway.
    Machine(u32),
    /// A member of the cluster; `None` = one that this node has not heard of yet.
    Node(Option<NodeId>),
    User {
        name: String,
        role: Role,
        /// The team to which the user is confined.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        team: Option<String>,
    },
    /// A node that left to come back as another one.
    Returning(NodeId),
    /// A node that was taken out.
    Left(NodeId),
    /// A caller who is not recognised, with the reason.
    Nobody(Lack),
}

impl Caller {
    /// The role whose calls the caller may make; `None` = the caller has no role.
    pub(crate) fn role(&self) -> Option<Role> {
        match self {
            Self::Anyone | Self::Machine(_) | Self::Node(_) => Some(Role::Admin),
            Self::User { role, team: None, .. } => Some(*role),
            Self::User { role, team: Some(_), .. } => Some(Role::Deployer.min(*role)),
            Self::Returning(_) | Self::Left(_) | Self::Nobody(_) => None,
        }
    }
}

/// What keeps somebody out. Nodes of version 0.2 read it in forwarded calls, and take a variant that they do not know for
/// a call of the forwarding node itself: add none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lack {
    /// The caller showed no certificate.
    Certificate,
    /// The caller showed no certificate, and is the local user with this uid: neither root nor the node's user.
    Ownership(u32),
    /// The cluster does not know the caller's key: it belongs to another cluster, or was removed.
    KnownKey,
    /// The caller's certificate has expired.
    Time,
    /// This node has yet to learn whom the cluster knows; the caller may lack nothing.
    Fleet,
    /// The caller came over HTTP without a token.
    Token,
    /// The caller came over HTTP from another machine to an open cluster, which has no users.
    Presence,
}

/// The current time on both clocks: certificates end by the time of day, and invitations by whichever clock
/// says so first.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Now {
    pub(super) day: Timestamp,
    pub(super) fleet: Timestamp,
}

impl Now {
    pub(super) fn at(replica: &Replica) -> Self {
        Self { day: clock::now(), fleet: replica.now() }
    }
}

/// Whether a user of this machine could read the node's key anyway.
pub(super) fn is_privileged(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Decides who is at the other end of a connection. `fleet` is `None` while this node has none. PURE.
pub(super) fn judge(connection: &Connection, is_closed: bool, fleet: Option<&Fleet>, now: Now) -> Caller {
    if !is_closed {
        return Caller::Anyone;
    }
    match connection.shown {
        Shown::Nothing => match connection.origin.user() {
            Some(uid) if is_privileged(uid) => Caller::Machine(uid),
            Some(uid) => Caller::Nobody(Lack::Ownership(uid)),
            None => Caller::Nobody(Lack::Certificate),
        },
        Shown::Certificate { key, is_node, until } => {
            let standing = fleet.map_or(Standing::Unknown, |fleet| standing_in(fleet, &key));
            match standing {
                Standing::Member(node) => Caller::Node(Some(node)),
                Standing::Left(node)
                    if fleet.is_some_and(|fleet| {
                        fleet.has_rejoin_invitation(node) || may_return(fleet, &key, now.fleet)
                    }) =>
                {
                    Caller::Returning(node)
                }
                Standing::Left(node) => Caller::Left(node),
                Standing::Unknown if is_node => Caller::Node(None),
                Standing::Unknown => match (user(fleet, &key, until, now.day), connection.origin) {
                    // A stale certificate must not be worse than none.
                    (Caller::Nobody(Lack::Time | Lack::KnownKey), Origin::Program(uid))
                        if is_privileged(uid) =>
                    {
                        Caller::Machine(uid)
                    }
                    (caller, _) => caller,
                },
            }
        }
    }
}

fn user(fleet: Option<&Fleet>, key: &KeyDigest, until: Timestamp, now: Timestamp) -> Caller {
    let known = fleet.and_then(|fleet| fleet.trust.as_ref()?.user_of(key));
    match known {
        Some(_) if until <= now => Caller::Nobody(Lack::Time),
        Some((name, user)) => {
            Caller::User { name: name.to_owned(), role: user.role, team: user.team.clone() }
        }
        None if fleet.is_none_or(|fleet| fleet.trust.is_none()) => Caller::Nobody(Lack::Fleet),
        None => Caller::Nobody(Lack::KnownKey),
    }
}

pub(super) fn may_return(fleet: &Fleet, key: &KeyDigest, now: Timestamp) -> bool {
    let Some(trust) = &fleet.trust else { return false };
    trust.valid_invitations(now).any(|(_, invitation)| invitation.guest == Invitee::Key(*key))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn connection(shown: Shown) -> Connection {
        Connection { remote: "10.0.0.9:1234".parse().unwrap(), shown, origin: Origin::Unknown }
    }

    #[test]
    fn nobody_is_asked_who_he_is_in_an_open_cluster() {
        let nothing = connection(Shown::Nothing);
        assert_eq!(judge(&nothing, false, None, Now::default()), Caller::Anyone);
        assert_eq!(judge(&nothing, true, None, Now::default()), Caller::Nobody(Lack::Certificate));
    }

    #[test]
    fn on_this_machine_root_and_the_user_of_the_node_need_nothing() {
        let own = rustix::process::geteuid().as_raw();
        for (origin, caller) in [
            (Origin::Program(0), Caller::Machine(0)),
            (Origin::Program(own), Caller::Machine(own)),
            (Origin::Peer(own), Caller::Machine(own)),
            (Origin::Program(own + 4711), Caller::Nobody(Lack::Ownership(own + 4711))),
            (Origin::Proxied, Caller::Nobody(Lack::Certificate)),
            (Origin::Unmarked, Caller::Nobody(Lack::Certificate)),
        ] {
            let connection = Connection { origin, ..connection(Shown::Nothing) };
            assert_eq!(judge(&connection, true, None, Now::default()), caller);
        }
    }

    #[test]
    fn a_stale_certificate_locks_out_everybody_but_root_and_the_user_of_the_node() {
        let own = rustix::process::geteuid().as_raw();
        let fleet = Fleet { trust: Some(Arc::default()), ..Fleet::default() };
        let shown = Shown::Certificate { key: KeyDigest([7; 32]), is_node: false, until: Timestamp(1) };
        for (origin, caller) in [
            (Origin::Program(0), Caller::Machine(0)),
            (Origin::Program(own + 4711), Caller::Nobody(Lack::KnownKey)),
            (Origin::Peer(own), Caller::Nobody(Lack::KnownKey)),
            (Origin::Proxied, Caller::Nobody(Lack::KnownKey)),
        ] {
            let connection = Connection { origin, ..connection(shown) };
            assert_eq!(judge(&connection, true, Some(&fleet), Now::default()), caller);
        }
    }

    #[test]
    fn a_node_that_does_not_know_its_cluster_yet_calls_no_certificate_wrong() {
        let key = KeyDigest([7; 32]);
        let shown = Shown::Certificate { key, is_node: false, until: Timestamp(1) };
        let judged = |fleet: Option<&Fleet>| judge(&connection(shown), true, fleet, Now::default());
        assert_eq!(judged(None), Caller::Nobody(Lack::Fleet));
        assert_eq!(judged(Some(&Fleet::default())), Caller::Nobody(Lack::Fleet));
        let known = Fleet { trust: Some(Arc::default()), ..Fleet::default() };
        assert_eq!(judged(Some(&known)), Caller::Nobody(Lack::KnownKey));
    }
}
