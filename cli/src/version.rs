//! `flotilla version`

use serde_json::json;

use crate::{
    args::GlobalArgs,
    exit::{Exit, Failure},
};

pub(crate) fn run(globals: &GlobalArgs) -> Result<Exit, Failure> {
    let version = env!("CARGO_PKG_VERSION");
    globals.output.emit("Version", || json!({ "version": version }), |_| format!("flotilla {version}"))?;
    Ok(Exit::Done)
}
