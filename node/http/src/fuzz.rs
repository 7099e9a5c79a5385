//! Fuzz targets: properties that the codecs must satisfy for any untrusted input. `chaos-tests/fuzz` runs them for minutes,
//! and the tests here replay its corpus.
//!
//! Each target takes arbitrary bytes, and panics if a property is violated. Where possible, it compares the result with
//! an independent reference parser.

#[allow(dead_code, reason = "each crate uses a part of it")]
pub(crate) mod choices;
mod flood;
pub(crate) mod reference;

pub use flood::h2_meter;

pub use crate::{
    h2::fuzz::{h2_client, h2_differential, h2_frames, h2_server, hpack},
    h3::fuzz::{h3_frames, qpack},
};

#[cfg(test)]
#[path = "../../../chaos-tests/fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::{replay::replay, *};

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
