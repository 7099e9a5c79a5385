//! Formats an app's traffic pause and maintenance mode for CLI output.

use flotilla_api::v1::{App, SuspensionChanged};
use serde_json::{Value, json};

use crate::{
    ban::warn_of_unconfirmed,
    client::Client,
    exit::{Exit, Failure},
    health,
    humanize::{age, printable},
    json,
    output::Output,
    table::{TableCell, state, text},
};

/// Formats an app's state for a table, and appends whether it is paused or in maintenance mode, as in `serving,
/// maintenance`.
pub(super) fn state_cell(app: &App) -> TableCell {
    let app_state = health::app_state(app);
    let Some(suspension) = &app.suspension else { return state(&app_state) };
    let paused = suspension.pause.as_ref().map(|_| "traffic paused");
    let maintenance = suspension.maintenance.as_ref().map(|_| "maintenance");
    text([Some(app_state.as_str()), paused, maintenance].into_iter().flatten().collect::<Vec<_>>().join(", "))
}

/// Formats the client networks that an app in maintenance mode still serves, or `no clients` if there are none.
pub(super) fn allowed_clients(networks: &[String]) -> String {
    if networks.is_empty() { "no clients".to_owned() } else { networks.join(", ") }
}

/// Returns one sentence that describes an app's traffic pause and one that describes its maintenance mode, for those
/// that are in effect.
pub(super) fn describe(app: &App) -> Vec<String> {
    let (name, suspension) = (&app.name, app.suspension.clone().unwrap_or_default());
    let pause = suspension.pause.map(|pause| {
        let left = age(pause.remaining_ms);
        format!("traffic paused by {} for another {left}; to end it: flotilla app resume {name}", pause.by)
    });
    let maintenance = suspension.maintenance.map(|maintenance| {
        let allowed = allowed_clients(&maintenance.allow);
        format!(
            "maintenance turned on by {}, serving {allowed}; to end it: flotilla app maintenance {name} off",
            maintenance.by
        )
    });
    pause.into_iter().chain(maintenance).map(|sentence| printable(&sentence)).collect()
}

pub(super) fn changed_json(changed: &SuspensionChanged) -> Value {
    json!({
        "app": changed.app,
        "pause": json::pause(changed.suspension.as_ref()),
        "maintenance": json::maintenance(changed.suspension.as_ref()),
        "wasActive": changed.was_active,
        "unconfirmed": changed.unconfirmed,
    })
}

pub(super) fn print_change(
    output: &Output,
    client: &Client,
    changed: &SuspensionChanged,
    text: String,
) -> Result<Exit, Failure> {
    output.emit_change(client.has_changed(), "AppSuspension", || changed_json(changed), |_| text)?;
    warn_of_unconfirmed(output, &changed.unconfirmed);
    Ok(Exit::Done)
}
