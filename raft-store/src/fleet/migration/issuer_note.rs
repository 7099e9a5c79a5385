//! Up to level 4, the wall-clock expiry and the CA pin of an invitation follow the name in [`Invitation::by`]: `ann from
//! 10.0.0.9 (until 2027-01-31T12:00:00.000Z, CA 1f3a9c07)`. Version 0.2 stored only the name.
//!
//! Log entries and snapshots have that form until the cluster is finalized. The state in memory never has it.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use crate::{Change, Fleet, Invitation, Timestamp, Trust, TrustChange};

const UNTIL: &str = " (until ";
const PIN: &str = ", CA ";
/// RFC 3339 ends with the year 9999.
const LATEST_MS: u64 = 253_402_300_799_999;

impl Fleet {
    /// Moves the notes of the stored invitations to their fields. It does so at any level, because an entry in the old
    /// form may follow [`Change::Finalize`] in the log.
    pub(in crate::fleet) fn read_issuer_notes(&mut self) {
        let Some(trust) = &mut self.trust else { return };
        let read = trust.invitations.iter().filter_map(|(id, stored)| Some((id.clone(), read(stored)?)));
        for (id, invitation) in Vec::from_iter(read) {
            Arc::make_mut(trust).invitations.insert(id, invitation);
        }
    }
}

/// Returns `change` in the old form, if it creates an invitation.
pub(super) fn write_change(change: &Change) -> Option<Change> {
    if let Change::By { who, change } = change {
        return Some(Change::By { who: who.clone(), change: Box::new(write_change(change)?) });
    }
    let Change::Trust(TrustChange::Invite { name, invitation }) = change else { return None };
    Some(Change::Trust(TrustChange::Invite { name: name.clone(), invitation: write(invitation) }))
}

pub(super) fn write_trust(trust: &Trust) -> Trust {
    let invitations = trust.invitations.iter().map(|(id, invitation)| (id.clone(), write(invitation)));
    Trust { invitations: invitations.collect(), ..trust.clone() }
}

fn write(invitation: &Invitation) -> Invitation {
    let mut old = invitation.clone();
    let pin = old.pin.take().map(|pin| format!("{PIN}{pin}")).unwrap_or_default();
    if let Some(expires) = old.expires.take() {
        let expires = UNIX_EPOCH + Duration::from_millis(expires.0.min(LATEST_MS));
        old.by += &format!("{UNTIL}{}{pin})", humantime::format_rfc3339_millis(expires));
    }
    old
}

/// Returns `None` if the invitation has no note.
fn read(old: &Invitation) -> Option<Invitation> {
    if old.expires.is_some() {
        return None;
    }
    let (by, note) = old.by.strip_suffix(')')?.rsplit_once(UNTIL)?;
    let (time, pin) = note.split_once(PIN).map_or((note, None), |(time, pin)| (time, Some(pin.to_owned())));
    let since_epoch = humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?;
    let expires = Some(Timestamp(since_epoch.as_millis().try_into().ok()?));
    Some(Invitation { by: by.to_owned(), expires, pin, ..old.clone() })
}
