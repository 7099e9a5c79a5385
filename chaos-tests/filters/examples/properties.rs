//! An example WebAssembly filter that replaces the upstream response body with the Proxy-Wasm properties of the request
//! and the response.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::<Properties>::default());
}}

/// How the test filter prints a Proxy-Wasm property: as text, as a 64-bit number, or only as being present.
enum Form {
    Text,
    Number,
    Some,
}
use Form::{Number, Some as Any, Text};

const OF_REQUEST: &[(&str, Form)] = &[
    ("request.path", Text),
    ("request.url_path", Text),
    ("request.query", Text),
    ("request.host", Text),
    ("request.scheme", Text),
    ("request.method", Text),
    ("request.headers.x-a", Text),
    ("request.headers.x-none", Text),
    ("request.referer", Text),
    ("request.useragent", Text),
    ("request.protocol", Text),
    ("request.id", Any),
    ("request.time", Any),
    ("source.address", Text),
    ("source.port", Any),
    ("request.size", Number),
    ("request.total_size", Any),
    ("request.headers", Any),
    ("connection.id", Any),
    ("connection.mtls", Any),
    ("connection.tls_version", Text),
    ("connection.subject_peer_certificate", Text),
    ("destination.address", Text),
    ("destination.port", Number),
    ("plugin_name", Text),
    ("plugin_root_id", Text),
    ("plugin_vm_id", Text),
    ("xds.cluster_name", Text),
    ("node.id", Text),
    ("response.code", Number),
    ("no.such", Text),
];

const OF_RESPONSE: &[(&str, Form)] = &[
    ("response.code", Number),
    ("response.headers.x-answer", Text),
    ("response.size", Any),
    ("response.total_size", Any),
    ("upstream.address", Text),
    ("upstream.port", Number),
    ("xds.cluster_name", Text),
    ("a word", Text),
];

#[derive(Default)]
struct Properties {
    said: String,
}

impl Properties {
    fn tell(&mut self, properties: &[(&str, Form)]) {
        for (name, form) in properties {
            let value = self.get_property(name.splitn(3, '.').collect());
            let value = value.map(|value| match form {
                Text => String::from_utf8_lossy(&value).into_owned(),
                Number => value
                    .try_into()
                    .map_or("no number".to_owned(), |value| i64::from_le_bytes(value).to_string()),
                Any => "something".to_owned(),
            });
            self.said += &format!("{name}: {}\n", value.as_deref().unwrap_or("-"));
        }
    }
}

impl Context for Properties {}

impl HttpContext for Properties {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        self.tell(OF_REQUEST);
        self.set_property(vec!["a word"], Some(b"kept for later"));
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        self.said += "-- response\n";
        self.tell(OF_RESPONSE);
        self.remove_response_length();
        Action::Continue
    }

    fn on_http_response_body(&mut self, size: usize, is_last: bool) -> Action {
        let said = if is_last { std::mem::take(&mut self.said) } else { String::new() };
        self.set_http_response_body(0, size, said.as_bytes());
        Action::Continue
    }
}

impl Properties {
    fn remove_response_length(&self) {
        self.set_http_response_header("content-length", None);
    }
}
