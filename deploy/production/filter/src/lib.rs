//! A WebAssembly filter for the example deployment that rejects requests for `/debug` and the paths below it.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(BlockDebug));
}}

struct BlockDebug;

impl Context for BlockDebug {}

impl HttpContext for BlockDebug {
    fn on_http_request_headers(&mut self, _headers: usize, _end_of_stream: bool) -> Action {
        let path = self.get_http_request_header(":path").unwrap_or_default();
        if path.split(['/', '?']).nth(1) != Some("debug") {
            return Action::Continue;
        }
        self.send_http_response(403, Vec::new(), Some(b"blocked\n"));
        Action::Pause
    }
}
