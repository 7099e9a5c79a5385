//! A test Wasm filter that rewrites request bodies chunk by chunk, and response bodies once they are complete.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Rewrite));
}}

struct Rewrite;

impl Context for Rewrite {}

impl HttpContext for Rewrite {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        self.set_http_request_header("content-length", None);
        Action::Continue
    }

    fn on_http_request_body(&mut self, size: usize, _: bool) -> Action {
        if let Some(mut piece) = self.get_http_request_body(0, size) {
            piece.make_ascii_uppercase();
            self.set_http_request_body(0, size, &piece);
        }
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        self.set_http_response_header("content-length", None);
        Action::Continue
    }

    fn on_http_response_body(&mut self, size: usize, is_last: bool) -> Action {
        if !is_last {
            return Action::Pause;
        }
        let body = self.get_http_response_body(0, size).unwrap_or_default();
        let begin = String::from_utf8_lossy(&body[..body.len().min(20)]).into_owned();
        self.set_http_response_body(0, size, format!("{size} bytes: {begin}").as_bytes());
        // An offset past the end appends.
        self.set_http_response_body(usize::MAX, 0, b" (end)\n");
        Action::Continue
    }
}
