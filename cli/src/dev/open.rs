//! Shows the dashboard in the user's browser.

use std::{env, ffi::OsString, process::Stdio};

use tokio::process::Command;

/// The program that opens an address: the user's own, or that of the system.
fn browser_command() -> OsString {
    let configured = env::var_os("BROWSER").filter(|configured| !configured.is_empty());
    configured.unwrap_or_else(|| if cfg!(target_os = "macos") { "open".into() } else { "xdg-open".into() })
}

/// Returns why nothing was opened, for people.
pub(super) async fn open(url: &str) -> Result<(), String> {
    let program = browser_command();
    let name = program.to_string_lossy().into_owned();
    // A browser of its own runs on; a helper of the system ends at once.
    let spawned = Command::new(&program)
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let mut browser = spawned.map_err(|err| format!("`{name}` does not start: {err}"))?;
    match tokio::time::timeout(std::time::Duration::from_secs(2), browser.wait()).await {
        Ok(Ok(status)) if !status.success() => Err(format!("`{name}` ended with {status}")),
        Ok(Err(err)) => Err(format!("`{name}` is lost: {err}")),
        Ok(Ok(_)) | Err(_) => Ok(()),
    }
}
