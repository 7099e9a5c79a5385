//! The users and tokens of a secured cluster: issuing and verifying tokens, and exchanging them for client certificates.

use std::{net::Ipv4Addr, time::Duration};

use flotilla_api::{Token, v1};
use flotilla_raft_store::{
    Change, Fleet, INVITATIONS_MAX, Invitation, Invitee, KeyDigest, Role, Timestamp, Trust, TrustChange,
    describe_new_key,
};
use tonic::Status;

use crate::{
    error::{internal_error, status},
    host::clock,
    raft::replica::Replica,
    security::{
        Caller,
        ca::{CertSubject, PublicKey, Signer},
        caller::Principal,
        data_key,
        identity::digest,
        tokens::{self, require_mtls, verify_token},
    },
};

/// Maximum lifetime of an authentication token for a user or a joining node. A request for a longer lifetime is
/// rejected.
const TOKEN_TTL_MAX: Duration = Duration::from_secs(3_653 * 24 * 3600);
/// Number of valid tokens from which users get no more. The rest is left for nodes that join.
const USER_TOKENS_MAX: usize = INVITATIONS_MAX - 16;

/// A newly issued token for a user or a joining node, and the Raft state change that registers it.
pub struct IssuedToken {
    pub id: String,
    pub token: String,
    /// Less than was requested if the caller's own token expires earlier.
    pub ttl_ms: u64,
    pub change: Change,
}

/// Issues a token with which `user` gets a certificate, or a join token for nodes if `user` is `None`.
pub fn issue_token(
    replica: &Replica,
    user: Option<&str>,
    (uses, ttl): (u32, Duration),
    principal: Option<&Principal>,
) -> Result<IssuedToken, Status> {
    let fleet = replica.fleet();
    let trust = require_mtls(fleet.trust.as_deref())?;
    if ttl > TOKEN_TTL_MAX {
        let reason = "a token is valid for at most 10 years";
        return Err(status(tonic::Code::InvalidArgument, reason, "E0610", "use a shorter `--ttl`"));
    }
    let ca = trust.authorities.last().ok_or_else(|| Status::internal("the cluster has no CA"))?;
    let token = Token::new(&ca.certificate.0, rand::random());
    let secret = digest(&token.secret());
    let invitee = match user {
        Some(name) => Invitee::User { name: name.to_owned(), secret },
        None => Invitee::Secret(secret),
    };
    let by = principal.map_or_else(String::new, ToString::to_string);
    let name = format!("token-{:08x}", rand::random::<u32>());
    let now = replica.clocks();
    let invitation = tokens::new_invitation(invitee, (uses, ttl), &by, Some(&ca.certificate), now);
    let invitation = tokens::inherit(&fleet, principal, invitation)?;
    Ok(IssuedToken {
        id: name.clone(),
        token: token.to_string(),
        ttl_ms: invitation.until.0.saturating_sub(now.fleet.0),
        change: Change::Trust(TrustChange::Invite { name, invitation }),
    })
}

/// Returns the change that revokes a token. Only one whose certificates end with it needs format level 5.
pub fn revoke_token(fleet: &Fleet, name: String) -> Result<Change, Status> {
    let fleet = fleet.with_origins();
    match fleet.trust.as_ref().and_then(|trust| trust.invitations.get(&name)) {
        Some(Invitation { keys: Some(_), .. }) => Ok(Change::Trust(TrustChange::RevokeToken { name })),
        Some(Invitation { uses: 0, guest: Invitee::User { name: user, .. }, .. }) => {
            let message = format!("{name} has been used, and revoking it would not end the access of {user}");
            let help = format!("run: flotilla cluster user remove {user}");
            Err(status(tonic::Code::FailedPrecondition, &message, "E0610", &help))
        }
        Some(_) | None => Ok(Change::Trust(TrustChange::Uninvite { name })),
    }
}

/// Checks that `user` can be stored and get a token. These are two changes, so neither may fail after the other.
pub fn check_put_user(trust: &Trust, user: &v1::User, now: Timestamp) -> Result<(), Status> {
    let (name, code) = (&user.name, tonic::Code::FailedPrecondition);
    let team = trust.users.get(name).and_then(|existing| existing.team.as_ref());
    // The user's certificates and tokens would work in the other team.
    if let Some(team) = team.filter(|team| !user.team.is_empty() && **team != user.team) {
        let help = format!("choose another name, or first run: flotilla cluster user remove {name}");
        return Err(status(code, &format!("user {name} already exists in team {team}"), "E0609", &help));
    }
    if trust.invitations.values().filter(|token| token.is_in_force(now)).count() >= USER_TOKENS_MAX {
        let help = "end some with `flotilla cluster token revoke`";
        return Err(status(code, &format!("{USER_TOKENS_MAX} tokens are valid already"), "E0610", help));
    }
    Ok(())
}

pub fn put_user(user: v1::User) -> Result<(String, Change), Status> {
    let v1::User { name, role, apps, team, .. } = user;
    let invalid = |reason: &str| {
        status(tonic::Code::InvalidArgument, reason, "E0609", "see `flotilla cluster user add --help`")
    };
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    if name.is_empty() || name.len() > 64 || !name.bytes().all(is_valid) {
        return Err(invalid("a user name must have 1 to 64 letters, digits, `-`, `_`, `.` or `@`"));
    }
    let role =
        parse_role(&role).ok_or_else(|| invalid("the role must be viewer, deployer, operator or admin"))?;
    if !apps.is_empty() && role != Role::Deployer {
        return Err(invalid("only a deployer can be limited to apps: the other roles apply to all apps"));
    }
    if apps.len() > 64 || apps.iter().any(|app| app.is_empty() || app.len() > 256) {
        return Err(invalid(
            "a user can be limited to at most 64 app names or labels, of 1 to 256 bytes each",
        ));
    }
    if !team.is_empty() && role == Role::Admin {
        return Err(invalid("an admin cannot be confined to a team: give the user the role deployer"));
    }
    let change = Change::Trust(TrustChange::PutUser { name: name.clone(), role, apps });
    Ok((name, change.in_team(Some(team.as_str()).filter(|team| !team.is_empty()), 0)))
}

pub fn list_users(replica: &Replica) -> Result<Vec<v1::User>, Status> {
    let (fleet, now) = (replica.fleet(), replica.clocks());
    let mut trust = require_mtls(fleet.with_origins().trust.as_deref())?.clone();
    trust.end_tokens(|_, token| !tokens::is_unexpired(token, now));
    let to_pb = |(name, user): (&String, &flotilla_raft_store::User)| v1::User {
        name: name.clone(),
        role: user.role.to_string(),
        apps: user.apps.clone(),
        team: user.team.clone().unwrap_or_default(),
        keys: u32::try_from(user.keys.len()).unwrap_or(u32::MAX),
    };
    Ok(trust.users.iter().map(to_pb).collect())
}

/// Returns the identity and the permissions of an API caller.
pub fn describe_caller(replica: &Replica, caller: &Caller) -> v1::WhoAmIReply {
    let (fleet, name) = (replica.fleet(), caller.to_string());
    let is_user = matches!(caller, Caller::User { .. });
    let user = fleet.trust.as_ref().filter(|_| is_user).and_then(|trust| trust.users.get(&name));
    v1::WhoAmIReply {
        role: user.map(|user| user.role).or(caller.role()).map(|role| role.to_string()).unwrap_or_default(),
        team: user.and_then(|user| user.team.clone()).unwrap_or_default(),
        apps: user.map(|user| user.apps.clone()).unwrap_or_default(),
        cluster_name: fleet.cluster.name.clone(),
        node: replica.member.name.clone(),
        name,
    }
}

pub fn list_tokens(replica: &Replica) -> Result<Vec<v1::Invitation>, Status> {
    let (fleet, now) = (replica.fleet(), replica.clocks());
    let fleet = fleet.with_origins();
    let trust = require_mtls(fleet.trust.as_deref())?;
    let is_listed = |token: &Invitation| token.is_in_force(now.fleet) && tokens::is_unexpired(token, now);
    let listed = trust.invitations.iter().filter(|(_, token)| is_listed(token));
    let mut pins: Vec<_> = trust.authorities.iter().map(|ca| Token::pin_of(&ca.certificate.0)).collect();
    pins.extend(replica.credentials.require_identity()?.verifying_pins());
    let is_stale = |token: &Invitation| token.pin.as_ref().is_some_and(|pin| !pins.contains(pin));
    let to_pb = |(id, invitation): (&String, &Invitation)| v1::Invitation {
        id: id.clone(),
        guest: match &invitation.guest {
            Invitee::Hosts(hosts) => format!("nodes at {}", hosts.join(", ")),
            Invitee::Key(_) => "a rejoining node".to_owned(),
            Invitee::Secret(_) if is_stale(invitation) => {
                "ended by a CA rotation: nodes with the token".to_owned()
            }
            // As a bearer token it needs no CA.
            Invitee::User { name, .. } if is_stale(invitation) => {
                format!("ended by a CA rotation, except for the HTTP API: user {name}")
            }
            Invitee::Secret(_) => "nodes with the token".to_owned(),
            Invitee::User { name, .. } => format!("user {name}"),
        },
        uses: if is_stale(invitation) { 0 } else { invitation.uses },
        until_ms: tokens::expiry(&fleet, invitation).0,
        by: invitation.by.clone(),
    };
    Ok(listed.map(to_pb).collect())
}

/// A verified request for a user's client certificate, and the Raft state change that must be committed before the
/// certificate is issued.
pub struct Enrolment {
    user: String,
    key: PublicKey,
    /// The Raft command that registers the user's public key, and its text in the audit log; `None` if the key is
    /// already registered.
    pub change: Option<(Change, String)>,
}

pub fn enrol(
    replica: &Replica,
    request: &v1::EnrolRequest,
    principal: Option<&Principal>,
) -> Result<Enrolment, Status> {
    let fleet = replica.fleet();
    let trust = require_mtls(fleet.trust.as_deref())?;
    let key = PublicKey::parse(&request.public_key)
        .ok_or_else(|| Status::invalid_argument("invalid public key"))?;
    let public = digest(&request.public_key);
    if let Some(Principal { caller: Caller::User { name, .. }, key: Some(presented), .. }) = principal
        && *presented == public
    {
        return Ok(Enrolment { user: name.clone(), key, change: None });
    }
    let matches_secret = |invitee: &Invitee, hash: &KeyDigest| matches!(invitee, Invitee::User { secret, .. } if secret == hash);
    let from = principal.map_or(Ipv4Addr::UNSPECIFIED.into(), |principal| principal.from);
    let invitation = verify_token(trust, (&request.secret, from), replica.clocks(), matches_secret)?;
    let Invitee::User { name: user, .. } = trust.invitations[&invitation].guest.clone() else {
        return Err(Status::internal("the invitation is not for a user"));
    };
    let description = describe_new_key(&user, &invitation, &public);
    let change = TrustChange::AddKey { user: user.clone(), key: public, invitation };
    Ok(Enrolment { user, key, change: Some((Change::Trust(change), description)) })
}

impl Enrolment {
    pub fn reply(self, replica: &Replica) -> Result<v1::EnrolReply, Status> {
        let fleet = replica.fleet();
        let trust = require_mtls(fleet.trust.as_deref())?;
        let identity = replica.credentials.require_identity()?;
        let sign = || {
            let signer = Signer::of(trust, &data_key(&fleet, &identity)?)?;
            signer.sign(CertSubject::User(&self.user), &self.key, clock::now())
        };
        let certificate = sign().map_err(internal_error)?;
        Ok(v1::EnrolReply {
            cluster_id: fleet.cluster.id.0.clone(),
            cluster_name: fleet.cluster.name.clone(),
            authority: trust.authorities.last().map(|ca| ca.certificate.0.clone()).unwrap_or_default(),
            certificate,
            addresses: fleet.members.values().map(|member| member.cluster_address.clone()).collect(),
            user: self.user,
        })
    }
}

pub fn parse_role(name: &str) -> Option<Role> {
    [Role::Viewer, Role::Deployer, Role::Operator, Role::Admin]
        .into_iter()
        .find(|role| role.to_string() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tokens_of_users_leave_room_for_nodes() {
        let mut trust = Trust::default();
        while check_put_user(&trust, &v1::User::default(), Timestamp(0)).is_ok() {
            let guest = Invitee::User { name: "ci".to_owned(), secret: KeyDigest([0; 32]) };
            let token = Invitation::new(guest, Timestamp(5), 1, String::new());
            trust.invitations.insert(trust.invitations.len().to_string(), token);
            assert!(trust.invitations.len() < INVITATIONS_MAX);
        }
        assert!(check_put_user(&trust, &v1::User::default(), Timestamp(9)).is_ok());
    }
}
