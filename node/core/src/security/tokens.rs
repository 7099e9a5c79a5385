//! Determines when invitations to join the cluster and authentication tokens expire, and which CA a token pins.
//! Performs no I/O.

use std::{net::IpAddr, time::Duration};

use flotilla_api::Token;
use flotilla_raft_store::{Blob, Fleet, Invitation, Invitee, KeyDigest, Timestamp, Trust};
use tonic::Status;

use super::{
    add_duration,
    caller::{Caller, Clocks, Principal},
    identity::digest,
    preauth_limits::RateLimiter,
};
use crate::error::status;

/// Limits how many invalid tokens each client address may present per second. Above the limit, an invalid token gets a
/// rate limit error.
static BAD_TOKEN_LIMITER: RateLimiter = RateLimiter::new(10);

/// Creates an invitation for a node or user to join the cluster, valid for `ttl` from now. `ca` is the CA certificate
/// that the invitation's token pins, if any.
pub fn new_invitation(
    invitee: Invitee,
    (uses, ttl): (u32, Duration),
    issuer: &str,
    ca: Option<&Blob>,
    now: Clocks,
) -> Invitation {
    let is_for_pipeline = matches!(invitee, Invitee::User { .. }) && uses > 1;
    Invitation {
        expires: Some(add_duration(now.wall, ttl)),
        pin: ca.map(|ca| Token::pin_of(&ca.0)),
        keys: is_for_pipeline.then(Vec::new),
        ..Invitation::new(invitee, add_duration(now.fleet, ttl), uses, issuer.to_owned())
    }
}

/// Makes `invitation` end no later than the pipeline's token, if any, on which the access of its creator rests.
pub(crate) fn inherit(
    fleet: &Fleet,
    creator: Option<&Principal>,
    invitation: Invitation,
) -> Result<Invitation, Status> {
    let fleet = fleet.with_origins();
    let (Some(trust), Some(Principal { caller: Caller::User { .. }, key, token, .. })) =
        (&fleet.trust, creator)
    else {
        return Ok(invitation);
    };
    // The caller's token may have been revoked since the call was authorized.
    let ended = || Status::unauthenticated("the caller's token has expired or was revoked");
    let id = match (token, key) {
        (Some(id), _) => match trust.invitations.get(id).ok_or_else(ended)? {
            Invitation { keys: Some(_), .. } => Some(id.as_str()),
            Invitation { keys: None, parent, .. } => parent.as_deref(),
        },
        (None, Some(key)) if trust.user_of(key).is_none() => return Err(ended()),
        (None, Some(key)) => trust.tokens_of(key).next().map(|(id, _)| id),
        (None, None) => None,
    };
    let Some(id) = id else { return Ok(invitation) };
    let parent = trust.invitations.get(id).ok_or_else(ended)?;
    let expires = invitation.expires.map(|own| own.min(expiry(&fleet, parent)));
    let until = invitation.until.min(parent.until);
    Ok(Invitation { until, expires, parent: Some(id.to_owned()), ..invitation })
}

/// The wall-clock time at which an invitation for a node or user to join this cluster expires.
pub fn expiry(fleet: &Fleet, invitation: &Invitation) -> Timestamp {
    invitation.expires.unwrap_or_else(|| fleet.wall_time(invitation.until))
}

pub fn is_valid(invitation: &Invitation, now: Clocks) -> bool {
    invitation.uses > 0 && is_unexpired(invitation, now)
}

pub(crate) fn is_unexpired(invitation: &Invitation, now: Clocks) -> bool {
    now.fleet < invitation.until && invitation.expires.is_none_or(|expires| now.wall < expires)
}

/// The invitations for nodes and users to join the cluster that can be used now, by id.
pub fn valid_invitations(trust: &Trust, now: Clocks) -> impl Iterator<Item = (&str, &Invitation)> {
    trust.valid_invitations(now.fleet).filter(move |(_, invitation)| is_valid(invitation, now))
}

/// Whether any unexpired token, for a node or user to join the cluster, may have been issued under an older cluster CA.
/// A token contains the fingerprint of the CA, against which its holder verifies the cluster's nodes.
pub(crate) fn any_pins_old_ca(trust: &Trust, now: Clocks) -> bool {
    let newest = trust.authorities.last().map(|newest| Token::pin_of(&newest.certificate.0));
    valid_invitations(trust, now).any(|(_, invitation)| match invitation.guest {
        Invitee::Secret(_) | Invitee::User { .. } => invitation.pin != newest,
        Invitee::Hosts(_) | Invitee::Key(_) => false,
    })
}

pub fn require_mtls(trust: Option<&Trust>) -> Result<&Trust, Status> {
    trust.filter(|trust| !trust.is_open).ok_or_else(|| {
        status(
            tonic::Code::FailedPrecondition,
            "this cluster is insecure (no mTLS): it does not authenticate callers, so it has no users, tokens or secrets",
            "E0608",
            "`flotilla cluster status` shows whether a cluster is secured",
        )
    })
}

/// Verifies the secret of a token with which a node or user joins the cluster, and returns the name of the valid
/// invitation that it belongs to.
///
/// Only attempts with an invalid secret are rate limited, so that valid clients behind a shared proxy address are not
/// locked out. An attacker can therefore keep guessing, but a secret of 128 random bits cannot be guessed.
pub fn verify_token(
    trust: &Trust,
    (secret, from): (&[u8], IpAddr),
    now: Clocks,
    matches_secret: impl Fn(&Invitee, &KeyDigest) -> bool,
) -> Result<String, Status> {
    let hash = digest(secret);
    let mut matching =
        trust.invitations.iter().filter(|(_, invitation)| matches_secret(&invitation.guest, &hash));
    if let Some((name, _)) = matching.find(|(_, invitation)| is_valid(invitation, now)) {
        return Ok(name.clone());
    }
    if BAD_TOKEN_LIMITER.is_exhausted(from) {
        return Err(status(
            tonic::Code::Unavailable,
            &format!("too many invalid tokens from {from}"),
            "E0610",
            "try again in a second",
        ));
    }
    BAD_TOKEN_LIMITER.record(from);
    Err(status(
        tonic::Code::PermissionDenied,
        "the token has expired, was used or was revoked, or is not valid for this cluster; a cluster admin can issue a new one",
        "E0610",
        "run `flotilla cluster token create` for a node, or `flotilla cluster user add` for a user",
    ))
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::KeyDigest;

    use super::*;

    #[test]
    fn a_token_expires_by_the_wall_clock_even_if_the_fleet_clock_was_stopped() {
        let at = |wall, fleet| Clocks { wall: Timestamp(wall), fleet: Timestamp(fleet) };
        let (invitee, ca) = (Invitee::Secret(KeyDigest([1; 32])), Blob(vec![1]));
        let token =
            new_invitation(invitee, (1, Duration::from_secs(1)), "ann from ::1", Some(&ca), at(5_123, 100));
        assert_eq!(token.pin, Some(Token::pin_of(&ca.0)));
        assert_eq!(expiry(&Fleet::default(), &token), Timestamp(6_123));
        assert!(is_valid(&token, at(6_122, 1_099)));
        assert!(!is_valid(&token, at(6_123, 100)), "the cluster was down");
        assert!(!is_valid(&token, at(0, 1_100)), "the wall clock was set back");
        let by_fleet_clock = Invitation { expires: None, ..token };
        assert!(is_valid(&by_fleet_clock, at(6_123, 100)));
        assert_eq!(expiry(&Fleet::default(), &by_fleet_clock), Timestamp(1_100));
    }
}
