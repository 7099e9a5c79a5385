//! Translates what earlier releases have stored, and refuses what their nodes or clients would misread.

use flotilla_api::v1::AppChange;
use flotilla_raft_store::Fleet;
use flotilla_spec::{AppName, AppSpec, migration::had_another_meaning};
use tonic::{Code, Status};

use super::context::NodeContext;
use crate::error::{ApiError, status};

/// Refuses an apply while versions are mixed, before a leader of 0.5 could read its specs by its own rules.
pub(super) fn check_may_apply(shared: &NodeContext) -> Result<(), Status> {
    Ok(shared.replica()?.fleet().check_may_apply().map_err(ApiError::from)?)
}

/// Refuses `spec` if the client that has sent it as `change` may have meant another one.
pub(super) fn check_meaning(change: &AppChange, spec: &AppSpec) -> Result<(), Status> {
    if change.merges_tables || !had_another_meaning(&change.spec, spec) {
        return Ok(());
    }
    let message =
        format!("app `{}` has a table that inherits fields, which a client of 0.5 cannot decline", spec.name);
    let help = "upgrade the CLI, and look at `flotilla app plan`; another gRPC client sets `merges_tables`";
    Err(status(Code::FailedPrecondition, &message, "E0310", help))
}

/// Up to 0.5, events and the reasons of rollouts named generations. Replaces each with its version, if the app's history
/// still has it.
pub(crate) fn with_versions(fleet: &Fleet, app: &AppName, message: &str) -> String {
    let history = || fleet.apps.get(app).into_iter().flat_map(|app| &app.history);
    replace_generations(message, |id| history().find(|it| it.generation.0 == id).map(|it| it.version))
}

fn replace_generations(message: &str, version: impl Fn(u64) -> Option<u64>) -> String {
    // This event named its second generation by the number alone.
    let message = match message.starts_with("generation ") && !message.contains("back to generation ") {
        true => &message.replacen(" is rolling back to ", " is rolling back to generation ", 1),
        false => message,
    };
    let mut parts = message.split("generation ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|character: char| character.is_ascii_digit());
        let generation = part[..part.len() - rest.len()].parse().ok();
        // In `; with generation 5 0.9 % of 1000`, two numbers would touch.
        let is_comparison = text.ends_with("; with ") && rest.contains(" % of ");
        text += &match generation.and_then(&version) {
            Some(version) if is_comparison => format!("version {version}:{rest}"),
            Some(version) => format!("version {version}{rest}"),
            None => format!("generation {part}"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_generations_in_old_messages_become_versions() {
        for (old, expected) in [
            (
                "generation 20: worse than generation 25, or a generation ago",
                "version 2: worse than generation 25, or a generation ago",
            ),
            ("generation 20 is rolling back to 10: slow", "version 2 is rolling back to version 1: slow"),
            (
                "1.0 % of 100 failed; with generation 10 0.9 % of 1000",
                "1.0 % of 100 failed; with version 1: 0.9 % of 1000",
            ),
            ("version 2 is rolling back to version 1: slow", "version 2 is rolling back to version 1: slow"),
        ] {
            assert_eq!(replace_generations(old, |id| (id % 10 == 0).then_some(id / 10)), expected);
        }
    }
}
