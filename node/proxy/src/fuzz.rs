//! Fuzz targets: properties that the parsers must satisfy for any untrusted input. `chaos-tests/fuzz` runs them for
//! minutes, and the tests here replay its corpus. Compiled only for tests and fuzzing.
//!
//! Each target takes arbitrary bytes, and panics if a property is violated. Where possible, it compares the result with
//! an independent reference parser. The targets for HTTP/2 and HTTP/3 are in `flotilla-http`.

pub(crate) mod body;
#[path = "../../http/src/fuzz/choices.rs"]
#[allow(dead_code, reason = "each crate uses a part of it")]
mod choices;
mod head;
mod listener_filters;
mod path;
mod range;
mod route;

pub use body::chunked_body;
use choices::Choices;
pub use head::http_head;
pub use listener_filters::{client_hello, proxy_header};
pub use path::http_path;
pub use range::http_range;
pub use route::{http_route, route_rule};

#[cfg(test)]
#[path = "../../../chaos-tests/fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::{replay::replay, *};

    #[test]
    fn proxy_headers_parse_the_same_however_they_are_fragmented() {
        replay("proxy_header", 3_000, proxy_header);
    }

    #[test]
    fn sni_is_parsed_as_by_rustls() {
        replay("client_hello", 3_000, client_hello);
    }

    #[test]
    fn a_forwarded_head_is_equivalent_to_the_received_one() {
        replay("http_head", 3_000, http_head);
    }

    #[test]
    fn a_chunked_body_decodes_the_same_for_any_read_size() {
        replay("chunked_body", 3_000, chunked_body);
    }

    #[test]
    fn the_router_agrees_with_a_linear_search() {
        replay("http_route", 3_000, http_route);
    }

    #[test]
    fn no_path_bypasses_a_route_or_escapes_a_prefix() {
        replay("http_path", 3_000, http_path);
    }

    #[test]
    fn a_range_response_has_the_requested_bytes() {
        replay("http_range", 3_000, http_range);
    }

    #[test]
    fn any_route_rule_is_rejected_or_can_be_evaluated() {
        replay("route_rule", 3_000, route_rule);
    }
}
