//! CLI output for an app whose last configuration change failed: the version that is still serving, and a warning.

use flotilla_api::v1::App;

use crate::{humanize::printable, output::Output};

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
    Some(printable(&app.failed_apply.as_ref()?.message))
}
