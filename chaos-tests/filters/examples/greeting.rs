//! An example WebAssembly filter that reads a greeting from its configuration, and rejects any other configuration.

use proxy_wasm::{
    traits::{Context, HttpContext, RootContext},
    types::{Action, ContextType, LogLevel},
};

proxy_wasm::main! {{
    proxy_wasm::set_log_level(LogLevel::Info);
    proxy_wasm::set_root_context(|_| Box::<Root>::default());
}}

#[derive(Default)]
struct Root {
    vm_settings: Option<usize>,
    word: String,
}

impl Context for Root {}

impl RootContext for Root {
    fn on_vm_start(&mut self, size: usize) -> bool {
        self.vm_settings = Some(size);
        true
    }

    fn on_configure(&mut self, _: usize) -> bool {
        let settings = self.get_plugin_configuration().unwrap_or_default();
        let settings = String::from_utf8(settings).unwrap_or_default();
        match settings.trim().strip_prefix("greeting = ") {
            Some(word) => self.word = word.to_owned(),
            None => log::error!("`{settings}` is no greeting"),
        }
        !self.word.is_empty()
    }

    fn get_type(&self) -> Option<ContextType> {
        Some(ContextType::HttpContext)
    }

    fn create_http_context(&self, _: u32) -> Option<Box<dyn HttpContext>> {
        let vm = self.vm_settings.map_or("not started".to_owned(), |size| format!("{size} bytes"));
        Some(Box::new(Greeting { word: self.word.clone(), vm }))
    }
}

struct Greeting {
    word: String,
    vm: String,
}

impl Context for Greeting {}

impl HttpContext for Greeting {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        self.add_http_request_header("x-greeting", &self.word);
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        self.add_http_response_header("x-greeting", &self.word);
        self.set_http_response_header("x-vm-settings", Some(&self.vm));
        Action::Continue
    }
}
