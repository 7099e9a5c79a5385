//! Fuzz targets: properties that the parsers must satisfy for any untrusted input. `chaos-tests/fuzz` runs them for
//! minutes, and the tests here replay its corpus. Compiled only for tests and fuzzing.
//!
//! Each target takes arbitrary bytes, and panics if a property is violated. Where possible, it compares the result with
//! an independent reference parser. The targets for HTTP/2 and HTTP/3 are next to the private code that they test.

pub(crate) mod body;
mod flood;
mod head;
mod listener_filters;
mod path;
pub(crate) mod reference;
mod route;

pub use body::chunked_body;
pub use flood::h2_meter;
pub use head::http_head;
pub use listener_filters::{client_hello, proxy_header};
pub use path::http_path;
pub use route::{http_route, route_rule};

pub use crate::http::{
    h2::fuzz::{h2_client, h2_differential, h2_frames, h2_server, hpack},
    h3::fuzz::{h3_frames, qpack},
};

/// Derives choices from the bytes of a fuzz input. Yields zeroes once the input is exhausted.
pub(crate) struct Choices<'a>(pub(crate) &'a [u8]);

impl<'a> Choices<'a> {
    pub(crate) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        usize::from(self.byte()) % limit
    }

    pub(crate) fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    /// Returns true once in `n` times.
    pub(crate) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == n - 1
    }

    /// Returns the next `length` bytes, or all that are left.
    pub(crate) fn bytes(&mut self, length: usize) -> &'a [u8] {
        let (bytes, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        bytes
    }

    /// Consumes up to 47 bytes as text; empty if they are not valid UTF-8.
    fn text(&mut self) -> &'a str {
        let length = self.below(48);
        std::str::from_utf8(self.bytes(length)).unwrap_or_default()
    }
}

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
    fn any_route_rule_is_rejected_or_can_be_evaluated() {
        replay("route_rule", 3_000, route_rule);
    }

    #[test]
    fn http2_frames_are_decoded_as_by_the_reference() {
        replay("h2_frames", 3_000, h2_frames);
    }

    #[test]
    fn hpack_is_decoded_as_by_the_reference() {
        replay("hpack", 1_000, hpack);
    }

    #[test]
    fn http2_server_connections_keep_their_invariants() {
        replay("h2_server", 300, h2_server);
    }

    #[test]
    fn http2_client_connections_keep_their_invariants() {
        replay("h2_client", 300, h2_client);
    }

    #[test]
    fn http2_requests_are_read_as_by_the_h2_crate() {
        replay("h2_differential", 500, h2_differential);
    }

    #[test]
    fn http3_frames_are_the_same_in_chunks_of_any_size() {
        replay("h3_frames", 3_000, h3_frames);
    }

    #[test]
    fn qpack_is_decoded_as_by_the_reference() {
        replay("qpack", 3_000, qpack);
    }

    #[test]
    fn http2_frames_are_counted_the_same_for_any_read_size() {
        replay("h2_meter", 3_000, h2_meter);
    }
}
