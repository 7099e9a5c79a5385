//! `flotilla version` prints version information.

use serde_json::json;

use crate::{
    exit::{Exit, Failure},
    globals::GlobalArgs,
};

pub(crate) fn run(globals: &GlobalArgs) -> Result<Exit, Failure> {
    let version = env!("CARGO_PKG_VERSION");
    globals.output.emit("Version", || json!({ "version": version }), |_| format!("flotilla {version}"))?;
    Ok(Exit::Done)
}
