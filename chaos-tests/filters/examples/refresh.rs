//! An example WebAssembly filter that periodically fetches a word from the service `words`, and adds the latest one to
//! every request as the header `x-word`. It responds with 503 until the first fetch succeeds.

use std::time::Duration;

use proxy_wasm::{
    traits::{Context, HttpContext, RootContext},
    types::{Action, ContextType},
};

proxy_wasm::main! {{
    proxy_wasm::set_root_context(|_| Box::new(Refresh));
}}

struct Refresh;

impl Context for Refresh {
    fn on_http_call_response(&mut self, _: u32, _: usize, size: usize, _: usize) {
        if self.get_http_call_response_header(":status").as_deref() == Some("200") {
            let word = self.get_http_call_response_body(0, size);
            self.set_shared_data("word", word.as_deref(), None).expect("no version is asked for");
        }
    }
}

impl RootContext for Refresh {
    fn on_configure(&mut self, _: usize) -> bool {
        self.set_tick_period(Duration::from_millis(50));
        true
    }

    fn on_tick(&mut self) {
        let fields = vec![(":method", "GET"), (":path", "/word"), (":authority", "words.test")];
        if let Err(status) = self.dispatch_http_call("words", fields, None, vec![], Duration::from_secs(1)) {
            log::warn!("nobody to ask: {status:?}");
        }
    }

    fn get_type(&self) -> Option<ContextType> {
        Some(ContextType::HttpContext)
    }

    fn create_http_context(&self, _: u32) -> Option<Box<dyn HttpContext>> {
        Some(Box::new(Request))
    }
}

struct Request;

impl Context for Request {}

impl HttpContext for Request {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let (Some(word), _) = self.get_shared_data("word") else {
            self.send_http_response(503, vec![], None);
            return Action::Pause;
        };
        self.set_http_request_header("x-word", Some(String::from_utf8_lossy(&word).trim()));
        Action::Continue
    }
}
