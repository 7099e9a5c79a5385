//! Handles the requests that pause and resume an app, and that turn its maintenance on and off.

use std::{sync::Arc, time::Duration};

use flotilla_api::v1::{PauseAppRequest, RestrictionDetails, SetMaintenanceRequest, SuspensionChanged};
use tonic::Status;

use super::{Call, invalid, parse_networks};
use crate::restrictions::{
    Transaction,
    map::{Key, NEVER},
    millis,
};

const PAUSE_DEFAULT: Duration = Duration::from_secs(30);
const PAUSE_MAX: Duration = Duration::from_secs(3_600);
const QUEUE_DEFAULT: u32 = 10_000;
const QUEUE_MAX: u32 = 100_000;
const ALLOWED_MAX: usize = 256;
const MESSAGE_BYTES_MAX: usize = 1_024;

pub(super) async fn pause(call: &Call, request: PauseAppRequest) -> Result<SuspensionChanged, Status> {
    let PauseAppRequest { app, max_ms, queue_max } = request;
    let app = call.authorize_app(&app, &format!("pause {app}"))?;
    call.check_restrictable(Some(&app))?;
    let max = if max_ms == 0 { PAUSE_DEFAULT } else { Duration::from_millis(max_ms) };
    if max > PAUSE_MAX {
        return Err(invalid("a pause may last at most 1h; use `flotilla app maintenance` for longer work"));
    }
    if queue_max > QUEUE_MAX {
        return Err(invalid(&format!("a node can hold at most {QUEUE_MAX} requests and sessions of an app")));
    }
    let queue_max = if queue_max == 0 { QUEUE_DEFAULT } else { queue_max };
    let details = RestrictionDetails { queue_max, ..call.details(Some(&app)) };
    let what = format!("pause {app} for at most {}", humantime::format_duration(max));
    Ok(write(call, Key::Pause(app), millis(max), details, what).await)
}

pub(super) async fn resume(call: &Call, app: &str) -> Result<SuspensionChanged, Status> {
    let what = format!("resume {app}");
    let app = call.authorize_app(app, &what)?;
    let details = call.details(Some(&app));
    call.shared.restrictions.announce_resume(call.fleet.clone(), app.clone()).await;
    Ok(write(call, Key::Pause(app), 0, details, what).await)
}

pub(super) async fn set_maintenance(
    call: &Call,
    request: SetMaintenanceRequest,
) -> Result<SuspensionChanged, Status> {
    let SetMaintenanceRequest { app, enabled, allow, message, retry_after_seconds } = request;
    let what = format!("turn the maintenance of {app} {}", if enabled { "on" } else { "off" });
    let app = call.authorize_app(&app, &what)?;
    let details = call.details(Some(&app));
    if !enabled {
        return Ok(write(call, Key::Maintenance(app), 0, details, what).await);
    }
    call.check_restrictable(Some(&app))?;
    if allow.len() > ALLOWED_MAX {
        return Err(invalid(&format!("at most {ALLOWED_MAX} addresses and networks can be allowed")));
    }
    if message.len() > MESSAGE_BYTES_MAX {
        return Err(invalid(&format!(
            "the message is longer than {MESSAGE_BYTES_MAX} bytes; use `error_page` in the spec for a whole page"
        )));
    }
    let allow = parse_networks(&allow)?.iter().map(ToString::to_string).collect();
    let details = RestrictionDetails { allow, message, retry_after_seconds, ..details };
    Ok(write(call, Key::Maintenance(app), NEVER, details, what).await)
}

/// Pauses an app or puts it in maintenance mode, as selected by `key`. A `duration_ms` of 0 ends the pause or
/// maintenance instead. That end is recorded even if this node has no record of the app being paused or in maintenance,
/// because other nodes may have one.
async fn write(
    call: &Call,
    key: Key,
    duration_ms: u64,
    details: RestrictionDetails,
    what: String,
) -> SuspensionChanged {
    let app = key.app().map(ToString::to_string).unwrap_or_default();
    let write = move |transaction: &mut Transaction<'_>| {
        let settings =
            |of: &RestrictionDetails| (of.allow.clone(), of.message.clone(), of.retry_after_seconds);
        let before = transaction.get(&key).map(|entry| settings(&entry.details));
        let is_changed = match duration_ms {
            0 => before.is_some(),
            NEVER => before != Some(settings(&details)),
            // The time of a pause begins again.
            _ => true,
        };
        transaction.write(key, duration_ms, &Arc::new(details));
        (before.is_some(), is_changed)
    };
    let (was_active, is_changed) = call.shared.restrictions.transact(write).await;
    call.caller.changed.record(is_changed);
    let unconfirmed = call.finish(what).await;
    SuspensionChanged { suspension: call.shared.restrictions.suspension(&app), app, was_active, unconfirmed }
}
