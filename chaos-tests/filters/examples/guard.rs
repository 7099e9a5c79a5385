//! A test WebAssembly filter that buffers each request body until it is complete, and rejects some requests with a
//! local response. It also replaces an upstream 500 response with a generic 502.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Guard));
}}

struct Guard;

impl Context for Guard {}

impl HttpContext for Guard {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        match self.get_http_request_header(":path").as_deref() {
            Some("/secret") => {
                self.send_http_response(401, vec![("www-authenticate", "Basic"), ("x-by", "guard")], None);
                Action::Pause
            }
            Some("/cut") => {
                self.reset_http_request();
                Action::Pause
            }
            _ => Action::Continue,
        }
    }

    fn on_http_request_body(&mut self, size: usize, is_last: bool) -> Action {
        if !is_last {
            return Action::Pause;
        }
        let body = self.get_http_request_body(0, size).unwrap_or_default();
        if !body.windows(6).any(|word| word == b"attack") {
            return Action::Continue;
        }
        let why = format!("not that, in {size} bytes\n");
        self.send_http_response(403, vec![("content-type", "text/plain")], Some(why.as_bytes()));
        Action::Pause
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        if self.get_http_response_header(":status").as_deref() != Some("500") {
            return Action::Continue;
        }
        self.send_http_response(502, vec![("x-by", "guard")], Some(b"it went wrong\n"));
        Action::Pause
    }
}
