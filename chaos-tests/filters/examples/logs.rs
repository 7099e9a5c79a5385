//! A test WebAssembly filter that logs a message at every log level, and logs the outcome of each request.

use log::{debug, error, info, trace, warn};
use proxy_wasm::{
    hostcalls,
    traits::{Context, HttpContext},
    types::{Action, LogLevel},
};

proxy_wasm::main! {{
    proxy_wasm::set_log_level(LogLevel::Trace);
    proxy_wasm::set_http_context(|_, _| Box::new(Logs));
}}

struct Logs;

impl Context for Logs {
    fn on_done(&mut self) -> bool {
        info!("says: done");
        true
    }
}

impl HttpContext for Logs {
    fn on_http_request_headers(&mut self, fields: usize, is_last: bool) -> Action {
        trace!("says: trace");
        debug!("says: debug");
        info!("says: info, {} fields or more, last: {is_last}", fields.min(3));
        warn!("says: warn");
        error!("says: error");
        hostcalls::log(LogLevel::Critical, "says: critical").expect("a level that exists");
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, is_last: bool) -> Action {
        info!("says: response, last: {is_last}");
        Action::Continue
    }

    fn on_log(&mut self) {
        let path = self.get_http_request_header(":path").unwrap_or_default();
        let status = self.get_http_response_header(":status").unwrap_or_default();
        info!("says: {path} had {status}");
    }
}
