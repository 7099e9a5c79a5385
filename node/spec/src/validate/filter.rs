//! Validates WebAssembly filters.

use std::collections::BTreeSet;

use super::{Findings, route::is_route_name};
use crate::{
    AppSpec, Filter, Protocol, Wasm,
    diagnostic::{CONTRADICTION, DUPLICATE, MISSING, NOT_SUPPORTED, TOO_LARGE, WRONG_VALUE},
    table::Table as _,
};

/// Maximum number of WebAssembly filters per app. Every request passes through all of them, and each has its own memory
/// in every worker.
const MAX_FILTERS: usize = 16;

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    let AppSpec { filter: filters, listen, .. } = spec;
    if filters.len() > MAX_FILTERS {
        let message = format!("too many filters: {}; the limit is {MAX_FILTERS}", filters.len());
        findings.add("filter", TOO_LARGE, message);
    }
    if !filters.is_empty() && listen.iter().any(|listen| listen.protocol != Protocol::Http) {
        let message = "filters apply only to HTTP requests, but this app has a non-HTTP port";
        findings.add("filter", CONTRADICTION, message).help("listen only on \"http:80\" or \"https:443\"");
    }
    let mut names = BTreeSet::new();
    for (index, filter @ Filter { name, wasm, .. }) in filters.iter().enumerate() {
        let at = format!("filter[{index}]");
        let field = |name: &str| format!("{at}.{name}");
        if name.is_empty() {
            findings.add(&at, MISSING, "the filter has no name").help("write `name = \"guard\"`");
        } else if !is_route_name(name) {
            let message = format!("`{name}` is not a filter name: 1 to 63 of a-z, 0-9, `-` and `_`");
            findings.add(&field("name"), WRONG_VALUE, message);
        } else if !names.insert(name) {
            findings.add(&field("name"), DUPLICATE, format!("another filter is named `{name}` too"));
        }
        match wasm {
            Wasm::Module(_) => {}
            Wasm::File(file) if file.is_empty() => {
                findings
                    .add(&at, MISSING, "the filter has no module")
                    .help("specify a file relative to the spec: `wasm = \"guard.wasm\"`");
            }
            Wasm::File(_) => {
                let message = "the file was not loaded: files are read by the client that applies the spec";
                findings.add(&field("wasm"), NOT_SUPPORTED, message).help(
                    "apply it with `flotilla app apply -f`, or refer to an uploaded module as `sha256:…`",
                );
            }
        }
        filter.check_ranges(&at, findings);
    }
}
