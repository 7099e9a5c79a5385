//! A test Wasm filter that sets the HTTP message framing headers, and tries to read the response before it has arrived.
//! The Proxy-Wasm SDK panics if the host returns an error for either.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::<Framing>::default());
}}

const BODY: &str = "replaced";

#[derive(Default)]
struct Framing {
    path: String,
}

impl Context for Framing {}

impl HttpContext for Framing {
    fn on_http_request_headers(&mut self, count: usize, _: bool) -> Action {
        assert_eq!(count, self.get_http_request_headers().len());
        assert!(self.get_http_response_headers().is_empty());
        self.path = self.get_http_request_header(":path").unwrap_or_default();
        match self.path.as_str() {
            "/length" => self.set_http_request_header("content-length", Some(&BODY.len().to_string())),
            "/copy" => {
                let headers = self.get_http_request_headers();
                self.set_http_request_headers(
                    headers.iter().map(|(name, value)| (&**name, &**value)).collect(),
                );
            }
            _ => {}
        }
        Action::Continue
    }

    fn on_http_request_body(&mut self, size: usize, is_last: bool) -> Action {
        if self.path != "/length" {
            return Action::Continue;
        }
        if !is_last {
            return Action::Pause;
        }
        self.set_http_request_body(0, size, BODY.as_bytes());
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        match self.path.as_str() {
            "/length" => self.set_http_response_header("content-length", Some(&BODY.len().to_string())),
            "/no-length" => self.set_http_response_header("content-length", None),
            _ => {}
        }
        Action::Continue
    }

    fn on_http_response_body(&mut self, size: usize, is_last: bool) -> Action {
        if self.path != "/length" {
            return Action::Continue;
        }
        if !is_last {
            return Action::Pause;
        }
        self.set_http_response_body(0, size, BODY.as_bytes());
        Action::Continue
    }
}
