//! Properties that must hold for the parsers whatever a stranger sends. They are the fuzz targets that
//! `chaos-tests/fuzz` runs for minutes, and the tests here run them over its corpus. Not compiled otherwise.
//!
//! Each target takes any bytes, and panics if something is wrong. Where possible, it compares the result with a second
//! parser that shares no code with the first. The targets for HTTP/2 and HTTP/3 are beside the private code that they test.

pub(crate) mod body;
mod edge;
mod head;
mod meter;
mod path;
pub(crate) mod reference;
mod route;

pub use body::chunked_body;
pub use edge::{client_hello, proxy_header};
pub use head::http_head;
pub use meter::h2_meter;
pub use path::http_path;
pub use route::{http_route, route_rule};

pub use crate::http::{
    h2::fuzz::{h2_client, h2_differential, h2_frames, h2_server, hpack},
    h3::fuzz::{h3_frames, qpack},
};

/// Choices that are made from the bytes of an input; zeroes once there are no more.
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

    /// Returns some of the bytes as text, as far as they are valid.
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
    fn proxy_headers_are_read_alike_however_they_arrive() {
        replay("proxy_header", 3_000, proxy_header);
    }

    #[test]
    fn the_name_in_a_hello_is_the_one_that_a_server_would_see() {
        replay("client_hello", 3_000, client_hello);
    }

    #[test]
    fn what_goes_on_is_the_message_that_came() {
        replay("http_head", 3_000, http_head);
    }

    #[test]
    fn a_body_in_chunks_is_the_same_for_a_slower_reader() {
        replay("chunked_body", 3_000, chunked_body);
    }

    #[test]
    fn a_route_is_the_one_that_trying_all_of_them_finds() {
        replay("http_route", 3_000, http_route);
    }

    #[test]
    fn no_path_gets_past_a_route_or_out_of_a_prefix() {
        replay("http_path", 3_000, http_path);
    }

    #[test]
    fn any_rule_is_refused_or_can_be_asked() {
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
    fn frames_are_counted_alike_in_any_pieces() {
        replay("h2_meter", 3_000, h2_meter);
    }
}
