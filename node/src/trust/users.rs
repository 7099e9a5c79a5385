//! Users and tokens of a closed cluster: who gives access, and how it is taken up.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use flotilla_api::{Token, v1};
use flotilla_raft_store::{Change, Invitation, Invitee, KeyDigest, Role, Trust, TrustChange};
use tonic::Status;

use super::{
    ca::{Holder, PublicKey, Signer},
    caller::{Caller, Now, Who},
    data_key,
    guests::internal,
    identity::digest,
    strangers::Rate,
    tokens::{self, Note},
};
use crate::{
    clock,
    replica::Replica,
    server::error::{Refusal, status},
};

/// Longest life of a token. A request for more is refused.
const TOKEN_MAX: Duration = Duration::from_secs(3_653 * 24 * 3600);
/// Wrong tokens per second from one address, after which further wrong ones get a rate limit error.
static WRONG: Rate = Rate::new(10);

/// A new token, and the change that adds its invitation to the fleet.
pub(crate) struct Issued {
    pub(crate) token: String,
    pub(crate) change: Change,
}

/// Makes a token with which `user` gets a certificate or, if that is `None`, with which nodes join.
pub(crate) fn issue(
    replica: &Replica,
    user: Option<&str>,
    (uses, within): (u32, Duration),
    who: Option<&Who>,
) -> Result<Issued, Status> {
    let fleet = replica.fleet();
    let trust = closed(fleet.trust.as_deref())?;
    if within > TOKEN_MAX {
        let why = "a token is valid for at most 10 years";
        return Err(status(tonic::Code::InvalidArgument, why, "E0610", "use a shorter `--ttl`"));
    }
    let authority =
        trust.authorities.last().ok_or_else(|| Status::internal("the cluster has no authority"))?;
    let token = Token::new(&authority.certificate.0, rand::random());
    let secret = digest(&token.secret());
    let guest = match user {
        Some(name) => Invitee::User { name: name.to_owned(), secret },
        None => Invitee::Secret(secret),
    };
    let by = who.map_or_else(String::new, ToString::to_string);
    let name = format!("token-{:08x}", rand::random::<u32>());
    let invitation =
        tokens::invitation(guest, (uses, within), &by, Some(&authority.certificate), Now::at(replica));
    Ok(Issued { token: token.to_string(), change: Change::Trust(TrustChange::Invite { name, invitation }) })
}

pub(super) fn closed(trust: Option<&Trust>) -> Result<&Trust, Status> {
    trust.filter(|trust| !trust.is_open).ok_or_else(|| {
        status(
            tonic::Code::FailedPrecondition,
            "this cluster is open: it asks nobody who they are, so nobody needs to be let in",
            "E0608",
            "`flotilla cluster status` says whether a cluster is open",
        )
    })
}

pub(crate) fn put_user(user: v1::User) -> Result<(String, Change), Status> {
    let v1::User { name, role, apps, team, .. } = user;
    let invalid = |why: &str| {
        status(tonic::Code::InvalidArgument, why, "E0609", "see `flotilla cluster user add --help`")
    };
    let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    if name.is_empty() || name.len() > 64 || !name.bytes().all(is_fit) {
        return Err(invalid("the name of a user has 1 to 64 letters, digits, `-`, `_`, `.` or `@`"));
    }
    let role = match role.as_str() {
        "viewer" => Role::Viewer,
        "deployer" => Role::Deployer,
        "operator" => Role::Operator,
        "admin" => Role::Admin,
        _ => return Err(invalid("a role is viewer, deployer, operator or admin")),
    };
    if !apps.is_empty() && role != Role::Deployer {
        return Err(invalid("only a deployer can be limited to apps: the others see or steer all of them"));
    }
    if apps.len() > 64 || apps.iter().any(|app| app.is_empty() || app.len() > 256) {
        return Err(invalid("a user is limited to at most 64 apps, names or labels"));
    }
    if !team.is_empty() && role == Role::Admin {
        return Err(invalid("an admin cannot be confined to a team: give the user the role deployer"));
    }
    let change = Change::Trust(TrustChange::PutUser { name: name.clone(), role, apps });
    Ok((name, change.in_team(Some(team.as_str()).filter(|team| !team.is_empty()), 0)))
}

pub(crate) fn list_users(replica: &Replica) -> Result<Vec<v1::User>, Status> {
    let fleet = replica.fleet();
    let users = closed(fleet.trust.as_deref())?.users.iter();
    let one = |(name, user): (&String, &flotilla_raft_store::User)| v1::User {
        name: name.clone(),
        role: user.role.to_string(),
        apps: user.apps.clone(),
        team: user.team.clone().unwrap_or_default(),
        keys: u32::try_from(user.keys.len()).unwrap_or(u32::MAX),
    };
    Ok(users.map(one).collect())
}

pub(crate) fn list_tokens(replica: &Replica) -> Result<Vec<v1::Invitation>, Status> {
    let fleet = replica.fleet();
    let trust = closed(fleet.trust.as_deref())?;
    let open = tokens::valid(trust, Now::at(replica));
    let mut pins: Vec<_> = trust.authorities.iter().map(|ca| Token::pin_of(&ca.certificate.0)).collect();
    pins.extend(super::identity().ok_or(Refusal::Starting)?.verifying_pins());
    let is_stale =
        |token: &Invitation| Note::of(token).pin.is_some_and(|pin| pins.iter().all(|known| known != pin));
    let one = |(id, open): (&str, &Invitation)| v1::Invitation {
        id: id.to_owned(),
        guest: match &open.guest {
            Invitee::Hosts(hosts) => format!("nodes at {}", hosts.join(", ")),
            Invitee::Key(_) => "a node that comes back".to_owned(),
            Invitee::Secret(_) if is_stale(open) => "ended by a CA rotation: nodes with the token".to_owned(),
            // As a bearer token it needs no CA.
            Invitee::User { name, .. } if is_stale(open) => {
                format!("ended by a CA rotation, except for the HTTP API: user {name}")
            }
            Invitee::Secret(_) => "nodes with the token".to_owned(),
            Invitee::User { name, .. } => format!("user {name}"),
        },
        uses: if is_stale(open) { 0 } else { open.uses },
        until_ms: tokens::expiry(&fleet, open).0,
        by: Note::of(open).issuer.to_owned(),
    };
    Ok(open.map(one).collect())
}

/// Finds the name of the open invitation that a secret belongs to. Only wrong secrets are rate limited: many clients
/// may share the address of a proxy, and 128 random bits cannot be guessed.
pub(super) fn invitation_of(
    trust: &Trust,
    (secret, from): (&[u8], IpAddr),
    now: Now,
    is_it: impl Fn(&Invitee, &KeyDigest) -> bool,
) -> Result<String, Status> {
    let hash = digest(secret);
    let mut matching = trust.invitations.iter().filter(|(_, invitation)| is_it(&invitation.guest, &hash));
    if let Some((name, _)) = matching.find(|(_, invitation)| tokens::is_valid(invitation, now)) {
        return Ok(name.clone());
    }
    if WRONG.is_used_up(from) {
        return Err(status(
            tonic::Code::Unavailable,
            &format!("too many wrong tokens come from {from}"),
            "E0610",
            "try again in a second",
        ));
    }
    WRONG.count(from);
    Err(status(
        tonic::Code::PermissionDenied,
        "the token has expired, was used or was revoked; an admin of the cluster can give a new one",
        "E0610",
        "for a node `flotilla cluster token create`, for a user `flotilla cluster user add`",
    ))
}

/// What has to be decided before a user gets a certificate.
pub(crate) struct Enrolment {
    user: String,
    key: PublicKey,
    /// The change that adds the user's key; `None` = the fleet knows the key already.
    pub(crate) change: Option<Change>,
}

pub(crate) fn enrol(
    replica: &Replica,
    request: &v1::EnrolRequest,
    who: Option<&Who>,
) -> Result<Enrolment, Status> {
    let fleet = replica.fleet();
    let trust = closed(fleet.trust.as_deref())?;
    let key =
        PublicKey::parse(&request.public_key).ok_or_else(|| Status::invalid_argument("this is no key"))?;
    let public = digest(&request.public_key);
    if let Some(Who { caller: Caller::User { name, .. }, key: Some(known), .. }) = who
        && *known == public
    {
        return Ok(Enrolment { user: name.clone(), key, change: None });
    }
    let is_it =
        |guest: &Invitee, told: &KeyDigest| matches!(guest, Invitee::User { secret, .. } if secret == told);
    let from = who.map_or(Ipv4Addr::UNSPECIFIED.into(), |who| who.from);
    let invitation = invitation_of(trust, (&request.secret, from), Now::at(replica), is_it)?;
    let Invitee::User { name: user, .. } = trust.invitations[&invitation].guest.clone() else {
        return Err(Status::internal("an invitation of a user is none"));
    };
    let change = TrustChange::AddKey { user: user.clone(), key: public, invitation };
    Ok(Enrolment { user, key, change: Some(Change::Trust(change)) })
}

impl Enrolment {
    pub(crate) fn reply(self, replica: &Replica) -> Result<v1::EnrolReply, Status> {
        let fleet = replica.fleet();
        let trust = closed(fleet.trust.as_deref())?;
        let identity = super::identity().ok_or(Refusal::Starting)?;
        let sign = || {
            let signer = Signer::of(trust, &data_key(&fleet, &identity)?)?;
            signer.sign(Holder::User(&self.user), &self.key, clock::now())
        };
        let certificate = sign().map_err(internal)?;
        Ok(v1::EnrolReply {
            cluster_id: fleet.cluster.id.0.clone(),
            cluster_name: fleet.cluster.name.clone(),
            authority: trust.authorities.last().map(|known| known.certificate.0.clone()).unwrap_or_default(),
            certificate,
            addresses: fleet.members.values().map(|member| member.cluster_address.clone()).collect(),
            user: self.user,
        })
    }
}
