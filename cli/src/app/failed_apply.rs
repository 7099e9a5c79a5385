//! CLI output for an app whose last configuration change failed: the version that is still serving, and a warning.

use flotilla_api::v1::{App, AppDescription, HistoryEntry};

use crate::{
    humanize::{printable, with_versions},
    output::Output,
};

/// Formats an app's version for display: `12`, or `11 (12 failed)` if applying version 12 failed and version 11 is
/// serving.
pub(super) fn format_version(app: &App) -> String {
    match (&app.failed_apply, app.serving_version) {
        (None, _) => app.version.to_string(),
        (Some(failed), 0) => format!("- ({} failed)", failed.version),
        (Some(failed), serving) => format!("{serving} ({} failed)", failed.version),
    }
}

/// Prints a warning for each app whose last apply failed.
pub(crate) fn warn_of_failed_applies<'a>(output: &Output, apps: impl IntoIterator<Item = &'a App>) {
    for message in apps.into_iter().filter_map(failure_message) {
        output.note(format!("{} {message}", output.stderr.yellow("!")));
    }
}

/// Returns why the app's last apply failed, or `None` if it did not.
pub(super) fn failure_message(app: &App) -> Option<String> {
    let versions = [(app.wanted, app.version), (app.serving, app.serving_version)];
    let version =
        |generation| versions.iter().find(|(known, _)| *known == generation).map(|(_, version)| *version);
    Some(printable(&with_versions(&app.failed_apply.as_ref()?.message, version)))
}

/// If the rollout of an app's newest version failed or was rolled back, returns the older version that is serving, with
/// an explanatory note for the user. Returns `None` if the newest version is serving or still rolling out.
///
/// The CLI needs this for nodes older than 0.3, which report an app's newest spec even if its rollout failed.
pub(super) fn serving_fallback(description: &AppDescription) -> Option<(&HistoryEntry, String)> {
    let app = description.app.as_ref()?;
    // Versions restored from a backup have no generation.
    let entry_of = |generation| {
        description.history.iter().find(|entry| generation != 0 && entry.generation == generation)
    };
    let (newest, serving) = (entry_of(app.wanted)?, entry_of(app.serving)?);
    let is_reverted = matches!(newest.outcome.as_str(), "rolled back" | "failed");
    (is_reverted && newest.version != serving.version).then(|| {
        let (new, old, name) = (newest.version, serving.version, &app.name);
        let how = if newest.outcome == "failed" { "failed" } else { "was rolled back" };
        let note = format!(
            "version {new} of {name} {how}: showing version {old}, which is serving. For the newer one: \
             flotilla app get {name} --version {new}"
        );
        (serving, note)
    })
}

#[cfg(test)]
mod tests {
    use flotilla_api::v1::App;

    use super::*;

    #[test]
    fn the_serving_version_is_shown_if_the_newest_was_rolled_back() {
        for (outcomes, serving, expected) in [
            (&["completed"][..], 1, None),
            (&["completed", "in progress"], 1, None),
            (&["completed", "rolled back"], 1, Some(1)),
            (&["completed", "rolled back", "failed"], 1, Some(1)),
            (&["completed", "rolled back", "completed"], 3, None),
            // The first version failed, so nothing is serving.
            (&["failed"], 0, None),
        ] {
            let entry = |(version, outcome): (u64, &&str)| HistoryEntry {
                version,
                generation: version,
                outcome: (*outcome).to_owned(),
                ..HistoryEntry::default()
            };
            let wanted = outcomes.len() as u64;
            let description = AppDescription {
                app: Some(App { name: "web".to_owned(), wanted, serving, ..App::default() }),
                history: (1..).zip(outcomes).map(entry).collect(),
                ..AppDescription::default()
            };
            let found = serving_fallback(&description);
            assert_eq!(found.as_ref().map(|(entry, _)| entry.version), expected, "{outcomes:?}");
            if let Some((_, note)) = found {
                assert!(note.contains(&format!("version {wanted} of web")), "{note}");
            }
        }
    }
}
