//! Admits nodes to a secured cluster: with a join token or another invitation, or at the request of an admin.

use std::{net::IpAddr, time::Duration};

use flotilla_api::v1;
use flotilla_raft_store::{
    Blob, Change, Fleet, Invitation, Invitee, KeyDigest, Member, NodeId, NodeKey, ReplaceMember, Role, Trust,
    TrustChange,
};
use tonic::Status;

use crate::{
    cluster::rejoin,
    error::{ApiError, internal_error, rejected, required, status},
    host::clock,
    raft::replica::Replica,
    security::{
        add_duration,
        ca::{CertSubject, PublicKey, Signer},
        caller::{Caller, Principal},
        data_key,
        identity::digest,
        node_key,
        tokens::{self, verify_token},
    },
};

/// How long after removing itself from the cluster a node is still authorized to join again, under a new node id.
const REJOIN_TTL: Duration = Duration::from_secs(24 * 3600);
/// Timeout for the DNS lookup of a host name from which nodes are authorized to join the cluster. A name that is not
/// resolved in time matches no address.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The Raft command that adds a node to the cluster, and the public key for which that node gets a certificate.
pub struct Admission {
    pub change: Change,
    key: Option<PublicKey>,
    rejoining: Option<v1::Rejoining>,
}

/// Prepares the Raft command that adds `member` to the cluster, whether or not the cluster uses mTLS. `principal` is
/// the identity of the API caller, usually the joining node.
pub async fn prepare_admission(
    replica: &Replica,
    (member, rejoining): (Member, Option<v1::Rejoining>),
    (key, secret): (Option<v1::NodePublicKey>, &[u8]),
    principal: Option<&Principal>,
) -> Result<Admission, Status> {
    let fleet = replica.fleet();
    if fleet.cluster.id.0.is_empty() {
        // The first command, which determines whether the cluster is secured, has not been applied yet.
        return Err(ApiError::Starting.into());
    }
    let Some(trust) = &fleet.trust else {
        return Ok(Admission {
            change: insecure_admission(&fleet, member, rejoining.clone()),
            key: None,
            rejoining,
        });
    };
    let v1::NodePublicKey { public_key, exchange } = required(key, "key").map_err(ApiError::from)?;
    let public =
        PublicKey::parse(&public_key).ok_or_else(|| Status::invalid_argument("invalid public key"))?;
    let former = rejoin::replaced_id(&fleet, &member.name, Some(&digest(&public_key)), rejoining.as_ref());
    let principal = principal.ok_or_else(|| Status::internal("the request has no caller"))?;
    let invitation = match former {
        // A public key is not secret, so the caller must be that member or be allowed to add nodes.
        Some(former) if fleet.member(former).is_ok() && !may_add_nodes(&principal.caller) => {
            return Err(Status::permission_denied("only a member itself can replace its id"));
        }
        // The node was already admitted but did not receive the response. The retry gets the same result.
        None if fleet.member_of(&digest(&public_key)).is_some() => None,
        Some(_) | None => find_invitation(replica, &fleet, trust, (&member, secret), principal).await?,
    };
    let key = replica
        .credentials
        .identity()
        .ok_or_else(|| ApiError::Starting.into())
        .and_then(|identity| data_key(&fleet, &identity).map_err(internal_error))
        .and_then(|data_key| {
            node_key(&digest(&public_key), &Blob(exchange), &data_key).map_err(internal_error)
        })?;
    let change = match former {
        Some(former) => replacement(former, (member, rejoining.clone()), Some(key), invitation),
        None => Change::AdmitMember { member, key, invitation },
    };
    Ok(Admission { change, key: Some(public), rejoining })
}

/// Builds the state change that adds `member` to a cluster that does not use mTLS. Performs no I/O.
pub fn insecure_admission(fleet: &Fleet, member: Member, rejoining: Option<v1::Rejoining>) -> Change {
    match rejoin::replaced_id(fleet, &member.name, None, rejoining.as_ref()) {
        Some(former) => replacement(former, (member, rejoining), None, None),
        None => Change::AddMember { member },
    }
}

/// Whether a rejoining node that was admitted as `node` must repeat its request, which then replaces that id.
///
/// This happens if the cluster's history lacks the node's first admission. Only a replacement raises the alarm about a
/// diverged store, and the log index of the admission may be the id that the node had in its own history.
pub fn is_provisional(fleet: &Fleet, node: NodeId, rejoining: &v1::Rejoining) -> bool {
    let key = fleet.trust.as_ref().and_then(|trust| trust.nodes.get(&node)).map(|key| &key.digest);
    let lacks_alarm = rejoining.diverged_store.is_some() && !fleet.recovery.has_rejoined(node);
    (lacks_alarm || node.0 == rejoining.former)
        && rejoin::replaced_id(fleet, &fleet.node_name(node), key, Some(rejoining)) == Some(node)
}

fn replacement(
    former: NodeId,
    (member, rejoining): (Member, Option<v1::Rejoining>),
    key: Option<NodeKey>,
    invitation: Option<String>,
) -> Change {
    let diverged_store = rejoining.and_then(|rejoining| rejoining.diverged_store);
    Change::ReplaceMember(Box::new(ReplaceMember { former, member, key, invitation, diverged_store }))
}

fn may_add_nodes(caller: &Caller) -> bool {
    caller.role() == Some(Role::Admin)
}

/// Finds the name of the invitation (a stored permission to join the cluster) that matches a joining node. Returns
/// `None` if the caller is an admin and needs no invitation; otherwise fails if none matches.
async fn find_invitation(
    replica: &Replica,
    fleet: &Fleet,
    trust: &Trust,
    (member, secret): (&Member, &[u8]),
    principal: &Principal,
) -> Result<Option<String>, Status> {
    if may_add_nodes(&principal.caller) {
        return Ok(None);
    }
    let matches_secret =
        |invitee: &Invitee, hash: &KeyDigest| matches!(invitee, Invitee::Secret(secret) if secret == hash);
    // A node that rejoins after a recovery may still be configured with a token that was used up long ago.
    let token_error = match (!secret.is_empty())
        .then(|| verify_token(trust, (secret, principal.from), replica.clocks(), matches_secret))
    {
        Some(Ok(name)) => return Ok(Some(name)),
        Some(Err(status)) if fleet.expected_member(&member.name).is_none() => return Err(status),
        result => result.and_then(Result::err),
    };
    for (name, invitation) in tokens::valid_invitations(trust, replica.clocks()) {
        let is_match = match &invitation.guest {
            Invitee::Key(key) => principal.key == Some(*key),
            Invitee::Hosts(hosts) => matches_any_host(principal.from, hosts).await,
            Invitee::Secret(_) | Invitee::User { .. } => false,
        };
        if is_match {
            return Ok(Some(name.to_owned()));
        }
    }
    if let Some(status) = token_error {
        return Err(status);
    }
    Err(status(
        tonic::Code::PermissionDenied,
        &format!(
            "cluster {} requires authentication, and node {} at {} has no invitation: a cluster admin can add it with \
             `flotilla --addr {} cluster join {}`, or give it a join token",
            fleet.cluster.name,
            member.name,
            principal.from,
            member.cluster_address,
            fleet.members.values().next().map_or("MEMBER", |peer| peer.cluster_address.as_str()),
        ),
        "E0607",
        "`cluster init` invites the nodes in the first node's [join] addresses for ten minutes",
    ))
}

async fn matches_any_host(from: IpAddr, hosts: &[String]) -> bool {
    for host in hosts {
        let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host.as_str(), 0)));
        if let Ok(Ok(mut addresses)) = lookup.await
            && addresses.any(|address| address.ip().to_canonical() == from)
        {
            return true;
        }
    }
    false
}

impl Admission {
    /// Builds the reply to a node that was admitted to the cluster, with the node's certificate if the cluster uses
    /// mTLS.
    pub fn reply(&self, replica: &Replica, node: NodeId) -> Result<v1::AdmitReply, Status> {
        let fleet = replica.fleet();
        if self.rejoining.as_ref().is_some_and(|rejoining| is_provisional(&fleet, node, rejoining)) {
            return Err(Status::aborted(format!(
                "the id {node} is provisional, and the next attempt replaces it"
            )));
        }
        let mut reply = v1::AdmitReply {
            cluster_id: replica.identity.cluster.0.clone(),
            cluster_name: fleet.cluster.name.clone(),
            node: node.0,
            ..v1::AdmitReply::default()
        };
        if let (Some(trust), Some(key)) = (&fleet.trust, &self.key) {
            let identity = replica.credentials.require_identity()?;
            let sign = || {
                let signer = Signer::of(trust, &data_key(&fleet, &identity)?)?;
                signer.sign(CertSubject::Node(&fleet.node_name(node)), key, clock::now())
            };
            reply.certificate = sign().map_err(internal_error)?;
            reply.authorities = trust.authorities.iter().map(|ca| ca.certificate.0.clone()).collect();
        }
        Ok(reply)
    }
}

/// If a node removes itself from the cluster, authorizes its public key to join again as a new member. Does nothing for
/// other callers.
pub async fn allow_rejoin(
    replica: &Replica,
    principal: Option<&Principal>,
    removed: NodeId,
) -> Result<(), Status> {
    let Some(Principal { caller: Caller::Node(Some(node)), key: Some(key), .. }) = principal else {
        return Ok(());
    };
    if *node != removed {
        return Ok(());
    }
    let by = format!("node {}, for its rejoin", replica.fleet().node_name(removed));
    // This expires only by the fleet clock, so that a member is not lost because the whole cluster was down.
    let invitation = Invitation::new(Invitee::Key(*key), add_duration(replica.now(), REJOIN_TTL), 1, by);
    invite(replica, format!("return-{removed}"), invitation).await
}

/// Authorizes nodes that connect from the given hosts to join the cluster.
pub async fn invite_hosts(
    replica: &Replica,
    principal: Option<&Principal>,
    hosts: Vec<String>,
    ttl: Duration,
) -> Result<(), Status> {
    let by = principal.map_or_else(String::new, ToString::to_string);
    let hosts = match principal {
        Some(principal) if hosts.is_empty() => vec![principal.from.to_string()],
        Some(_) | None => hosts,
    };
    let uses = u32::try_from(hosts.len()).unwrap_or(u32::MAX);
    let invitation = tokens::new_invitation(Invitee::Hosts(hosts), (uses, ttl), &by, None, replica.clocks());
    let invitation = tokens::inherit(&replica.fleet(), principal, invitation)?;
    invite(replica, format!("hosts-{:08x}", rand::random::<u32>()), invitation).await
}

async fn invite(replica: &Replica, name: String, invitation: Invitation) -> Result<(), Status> {
    let result = replica.propose(None, Change::Trust(TrustChange::Invite { name, invitation })).await?;
    result.map(drop).map_err(|rejection| rejected(&rejection))
}
