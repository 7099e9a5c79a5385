//! What exists only for nodes of version 0.2 and their files.

use std::{fs, path::Path};

/// Removes the links to secret files that Flotilla 0.2 processes left under `secrets/PID` in the node's data directory.
pub fn remove_stale_links(data_dir: &Path) {
    let root = data_dir.join("secrets");
    for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
        // During a hot restart the old process still uses its links.
        if pid.is_some_and(|pid| pid == std::process::id() || !Path::new(&format!("/proc/{pid}")).exists()) {
            drop(fs::remove_dir_all(entry.path()));
        }
    }
    drop(fs::remove_dir(root));
}
