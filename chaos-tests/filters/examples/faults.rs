//! A WebAssembly test filter that fails on demand: it panics, loops forever or exhausts its memory.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::{Action, LogLevel},
};

proxy_wasm::main! {{
    // Setting the log level also installs the SDK's hook that logs panics.
    proxy_wasm::set_log_level(LogLevel::Info);
    proxy_wasm::set_http_context(|_, _| Box::new(Faults));
}}

struct Faults;

impl Context for Faults {}

impl Faults {
    fn fail(&self, how: &str) {
        match how {
            "/panic" => panic!("asked to"),
            "/loop" => loop {
                std::hint::black_box(how);
            },
            "/memory" => {
                let mut all = Vec::new();
                loop {
                    all.push(std::hint::black_box(vec![1_u8; 1 << 20]));
                }
            }
            _ => {}
        }
    }
}

impl HttpContext for Faults {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        self.fail(&self.get_http_request_header(":path").unwrap_or_default());
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        self.fail(&self.get_http_response_header("x-fail").unwrap_or_default());
        Action::Continue
    }
}
