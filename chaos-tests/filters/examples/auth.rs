//! An example WebAssembly filter that authorizes each request with an HTTP call to another service, and pauses the
//! request until the response arrives. The `x-ask` header names the service's Envoy cluster or Flotilla pool.

use std::time::Duration;

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Auth));
}}

struct Auth;

impl Context for Auth {
    fn on_http_call_response(&mut self, _: u32, fields: usize, size: usize, _: usize) {
        if fields == 0 {
            return self.send_http_response(503, vec![], Some(b"no answer\n"));
        }
        let status = self.get_http_call_response_header(":status").unwrap_or_default();
        if status.starts_with('5') {
            return self.send_http_response(
                503,
                vec![],
                Some(format!("nobody to ask: {status}\n").as_bytes()),
            );
        }
        if status != "200" {
            let why = self.get_http_call_response_body(0, size).unwrap_or_default();
            return self.send_http_response(403, vec![], Some(&why));
        }
        let user = self.get_http_call_response_header("x-user");
        self.set_http_request_header("x-user", user.as_deref());
        self.resume_http_request();
    }
}

impl HttpContext for Auth {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let service = self.get_http_request_header("x-ask").unwrap_or_default();
        let key = self.get_http_request_header("x-key").unwrap_or_default();
        let fields = vec![
            (":method", "POST"),
            (":path", "/check?by=filter"),
            (":authority", "auth.test"),
            ("x-key", &key),
        ];
        let timeout = Duration::from_millis(if key == "slow" { 1_000 } else { 20_000 });
        let call = self.dispatch_http_call(&service, fields, Some(b"who?"), vec![], timeout);
        if let Err(status) = call {
            self.send_http_response(500, vec![], Some(format!("{status:?}\n").as_bytes()));
        }
        Action::Pause
    }
}
