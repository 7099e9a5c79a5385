//! Opens the dashboard in the user's browser.

use std::{env, ffi::OsString, process::Stdio};

use tokio::process::Command;

/// Returns the program that opens URLs: `$BROWSER` if set, otherwise the desktop's launcher; `None` without a desktop.
fn program() -> Option<OsString> {
    let set = |name| env::var_os(name).filter(|value| !value.is_empty());
    set("BROWSER").or_else(|| set("DISPLAY").or_else(|| set("WAYLAND_DISPLAY")).map(|_| "xdg-open".into()))
}

/// Opens `url` in a browser. The error is a message for the user.
pub(super) async fn open(url: &str) -> Result<(), String> {
    let program = program().ok_or("there is no desktop, and BROWSER is not set")?;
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
