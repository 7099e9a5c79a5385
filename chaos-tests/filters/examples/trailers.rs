//! An example WebAssembly filter that edits trailers, and rejects calls to one gRPC method.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::{Action, GrpcStatusCode},
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Trailers));
}}

struct Trailers;

impl Context for Trailers {}

impl HttpContext for Trailers {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        if self.get_http_request_header(":path").as_deref() != Some("/test.Echo/Refuse") {
            return Action::Continue;
        }
        self.send_grpc_response(GrpcStatusCode::PermissionDenied, Some("not you"), vec![("x-by", b"filter")]);
        Action::Pause
    }

    fn on_http_request_trailers(&mut self, count: usize) -> Action {
        let had = self.get_http_request_trailers().len();
        self.add_http_request_trailer("x-count", &format!("{count} {had}"));
        self.remove_http_request_trailer("x-old");
        Action::Continue
    }

    fn on_http_response_trailers(&mut self, _: usize) -> Action {
        let status = self.get_http_response_trailer("grpc-status").unwrap_or_default();
        self.set_http_response_trailer("x-status-was", Some(&status));
        self.set_http_response_trailer("grpc-message", Some("rewritten"));
        Action::Continue
    }
}
