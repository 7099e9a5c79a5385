//! A test WebAssembly filter that sends request paths to its root context through a Proxy-Wasm shared queue. A request
//! for `/paths` lists the paths received so far.

use proxy_wasm::{
    traits::{Context, HttpContext, RootContext},
    types::{Action, ContextType},
};

proxy_wasm::main! {{
    proxy_wasm::set_root_context(|_| Box::<Root>::default());
}}

#[derive(Default)]
struct Root {
    queue: u32,
}

impl Context for Root {}

impl RootContext for Root {
    fn on_configure(&mut self, _: usize) -> bool {
        self.queue = self.register_shared_queue("paths");
        true
    }

    fn on_queue_ready(&mut self, queue: u32) {
        while let Ok(Some(path)) = self.dequeue_shared_queue(queue) {
            let (paths, _) = self.get_shared_data("paths");
            let paths = [paths.unwrap_or_default(), path, b"\n".to_vec()].concat();
            self.set_shared_data("paths", Some(&paths), None).expect("no version is asked for");
        }
    }

    fn get_type(&self) -> Option<ContextType> {
        Some(ContextType::HttpContext)
    }

    fn create_http_context(&self, _: u32) -> Option<Box<dyn HttpContext>> {
        Some(Box::new(Request { queue: self.queue }))
    }
}

struct Request {
    queue: u32,
}

impl Context for Request {}

impl HttpContext for Request {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let path = self.get_http_request_header(":path").expect("every request has a path");
        if path == "/paths" {
            self.send_http_response(200, vec![], self.get_shared_data("paths").0.as_deref());
            return Action::Pause;
        }
        self.enqueue_shared_queue(self.queue, Some(path.as_bytes())).expect("the queue is there");
        Action::Continue
    }
}
