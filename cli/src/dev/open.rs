//! Opens the dashboard in the user's browser.

use std::{env, ffi::OsString, process::Stdio};

use tokio::process::Command;

/// Returns the program that opens URLs: `$BROWSER` if set, otherwise the system's launcher.
fn browser_command() -> OsString {
    let configured = env::var_os("BROWSER").filter(|configured| !configured.is_empty());
    configured.unwrap_or_else(|| if cfg!(target_os = "macos") { "open".into() } else { "xdg-open".into() })
}

/// Opens `url` in a browser. The error is a message for the user.
pub(super) async fn open(url: &str) -> Result<(), String> {
    let program = browser_command();
    let name = program.to_string_lossy().into_owned();
    // A browser that is started directly keeps running; a launcher such as `xdg-open` exits immediately.
    let spawned = Command::new(&program)
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let mut browser = spawned.map_err(|err| format!("failed to start `{name}`: {err}"))?;
    match tokio::time::timeout(std::time::Duration::from_secs(2), browser.wait()).await {
        Ok(Ok(status)) if !status.success() => Err(format!("`{name}` failed with {status}")),
        Ok(Err(err)) => Err(format!("failed to wait for `{name}`: {err}")),
        Ok(Ok(_)) | Err(_) => Ok(()),
    }
}
