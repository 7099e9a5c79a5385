//! A test Wasm filter that makes a gRPC call to the pool named in the `x-pool` request header, and responds with the
//! result. Requests without that header are rejected with 401.

use std::time::Duration;

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Grpc));
}}

struct Grpc;

impl HttpContext for Grpc {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let Some(pool) = self.get_http_request_header("x-pool") else {
            self.send_http_response(401, vec![], Some(b"100% unknown\n"));
            return Action::Pause;
        };
        let metadata = vec![("x-text", &b"plain"[..])];
        let timeout = Duration::from_secs(20);
        if let Err(status) =
            self.dispatch_grpc_call(&pool, "test.Echo", "Say", metadata, Some(b"hi"), timeout)
        {
            self.send_http_response(500, vec![], Some(format!("{status:?}\n").as_bytes()));
        }
        Action::Pause
    }
}

impl Context for Grpc {
    fn on_grpc_call_response(&mut self, _: u32, status: u32, size: usize) {
        let message = if size > 0 { self.get_grpc_call_response_body(0, size) } else { None };
        let message = String::from_utf8_lossy(message.as_deref().unwrap_or_default());
        self.send_http_response(
            200,
            vec![],
            Some(format!("status {status}, message {message:?}\n").as_bytes()),
        );
    }
}
