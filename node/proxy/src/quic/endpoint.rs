//! The QUIC settings that all HTTP/3 ports of the process share.

use std::{sync::Arc, time::Duration};

use aws_lc_rs::{
    hkdf,
    rand::{SecureRandom as _, SystemRandom},
};
use flotilla_rules::model::Http2Limits;
use quinn::{ServerConfig, TransportConfig, crypto::rustls::QuicServerConfig};
use rustls::server::ResolvesServerCertUsingSni;

use super::windows::{self, StreamWindow};
use crate::quic::connection_id::CidKey;

/// Maximum number of unidirectional streams per client: the three that HTTP/3 needs, plus some for unknown stream types.
pub(crate) const UNI_STREAMS_MAX: u32 = 16;

/// QUIC idle timeout. The HTTP/3 layer closes idle connections earlier; this covers a client that disappears in the
/// middle of a request.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum number of bytes that are buffered for incoming QUIC connections that have not been accepted yet: first the
/// limit per connection, then the total per worker. The limits can be small, because connections are accepted or
/// refused immediately.
pub(crate) const INCOMING_BUFFER_BYTES: [u64; 2] = [16 * 1024, 4 * 1024 * 1024];

/// QUIC keys and settings that all workers share.
pub(crate) struct QuicShared {
    pub(crate) cid_key: Arc<CidKey>,
    pub(crate) process: u8,
    pub(crate) server: ServerConfig,
    /// The QUIC transport settings for connections with a medium stream receive window ([`StreamWindow::Medium`]).
    /// Connections with a large one ([`StreamWindow::Large`]) have separate settings.
    pub(crate) medium_windows: Arc<TransportConfig>,
    pub(crate) large_windows: Arc<TransportConfig>,
    pub(crate) initial_crypto: Arc<QuicServerConfig>,
}

impl QuicShared {
    pub(crate) fn new(limits: &Http2Limits) -> QuicShared {
        let random = SystemRandom::new();
        let initial_crypto = initial_crypto();
        let tokens = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&random_secret::<32>(&random));
        let mut server = ServerConfig::new(Arc::clone(&initial_crypto) as _, Arc::new(tokens));
        let [per_incoming, total] = INCOMING_BUFFER_BYTES;
        server
            .transport_config(Arc::new(transport(limits, StreamWindow::Initial)))
            .incoming_buffer_size(per_incoming)
            .incoming_buffer_size_total(total);
        let [process] = random_secret(&random);
        let [medium_windows, large_windows] =
            [StreamWindow::Medium, StreamWindow::Large].map(|window| Arc::new(transport(limits, window)));
        QuicShared {
            cid_key: Arc::new(CidKey::new(random_secret(&random))),
            process,
            server,
            medium_windows,
            large_windows,
            initial_crypto,
        }
    }
}

pub(crate) fn random_secret<const N: usize>(random: &SystemRandom) -> [u8; N] {
    let mut secret = [0; N];
    random.fill(&mut secret).expect("failed to get random bytes from the system");
    secret
}

pub(crate) fn transport(limits: &Http2Limits, stream_window: StreamWindow) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(limits.streams.into())
        .max_concurrent_uni_streams(UNI_STREAMS_MAX.into())
        .stream_receive_window(stream_window.bytes(limits).into())
        .receive_window(windows::initial_receive_window(limits))
        .send_window(windows::SEND_BYTES)
        .max_idle_timeout(Some(IDLE_TIMEOUT.try_into().expect("ten minutes is a valid idle timeout")))
        // HTTP/3 needs datagrams only for extensions that are not offered.
        .datagram_receive_buffer_size(None);
    transport
}

/// Returns TLS settings for the Initial packets of any QUIC connection. Initial keys are not secret (RFC 9001 §5.2).
pub(crate) fn initial_crypto() -> Arc<QuicServerConfig> {
    let config = rustls::ServerConfig::builder_with_provider(flotilla_net::certificate::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider supports TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
    Arc::new(QuicServerConfig::try_from(config).expect("the provider has the QUIC initial cipher suite"))
}
