//! A test Wasm filter that edits request and response headers, individually and by replacing the whole header map.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Headers));
}}

struct Headers;

impl Context for Headers {}

impl HttpContext for Headers {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let path = self.get_http_request_header(":path").expect("every request has a path");
        if path == "/all" {
            let had = self.get_http_request_headers();
            // Envoy sets `x-forwarded-proto` itself, and matches no route without it.
            let is_kept = |name: &str| name.starts_with(':') || name == "x-forwarded-proto";
            let kept = had.iter().filter(|(name, _)| is_kept(name));
            let mut fields: Vec<_> = kept.map(|(name, value)| (name.as_str(), value.as_str())).collect();
            fields.push(("x-only", "this"));
            self.set_http_request_headers(fields);
            return Action::Continue;
        }
        if let Some(rest) = path.strip_prefix("/old/") {
            self.set_http_request_header(":path", Some(&format!("/new/{rest}")));
            self.set_http_request_header(":authority", Some("inner.test"));
        }
        let many = self.get_http_request_header("x-many").unwrap_or_default();
        self.add_http_request_header("x-many-was", &many);
        let host = self.get_http_request_header("host").unwrap_or_default();
        self.add_http_request_header("x-host-was", &host);
        self.add_http_request_header("x-many", "added");
        self.set_http_request_header("X-Role", Some("guest"));
        self.remove_http_request_header("cookie");
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        match self.get_http_response_header(":status").as_deref() {
            Some("404") => self.set_http_response_header(":status", Some("410")),
            Some("500") => self.set_http_response_headers(vec![(":status", "500"), ("x-only", "this")]),
            _ => {
                self.add_http_response_header("set-cookie", "a=1");
                self.add_http_response_header("set-cookie", "b=2");
                self.set_http_response_header("x-answer", None);
            }
        }
        Action::Continue
    }
}
