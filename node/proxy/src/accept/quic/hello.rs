//! Selects the TLS settings of a QUIC connection by SNI.
//!
//! As on TCP, the server name in the ClientHello selects the app, and with it the certificates. However, quinn requires
//! a TLS session before the ClientHello is parsed. It is therefore given a wrapper session that selects the settings
//! once the ClientHello has arrived.

use std::{
    any::Any,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use flotilla_rules::split::SplitKey;
use quinn_proto::{
    ConnectionId, Side, TransportError, TransportErrorCode,
    crypto::{
        self, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, UnsupportedVersion,
        rustls::QuicServerConfig,
    },
    transport_parameters::TransportParameters,
};

use crate::{
    accept::client_hello::{self, PeekResult},
    port::{ListenerState, ServerName},
};

/// TLS alert for a server name that no app serves (RFC 6066 §3).
const UNRECOGNIZED_NAME: u8 = 112;
/// TLS alert for a malformed ClientHello (RFC 8446 §6.2).
const DECODE_ERROR: u8 = 50;

/// TLS alert for a server-side failure (RFC 8446 §6.2).
const INTERNAL_ERROR: u8 = 80;

/// Whether a QUIC handshake failed because no app serves the server name (SNI) that the client requested.
pub(crate) fn is_unrecognized_name(error: &TransportError) -> bool {
    error.code == TransportErrorCode::crypto(UNRECOGNIZED_NAME)
}

/// Selects the TLS settings for one QUIC connection by the server name (SNI) in its ClientHello.
pub(crate) struct ConfigSelector {
    pub(crate) listener: Arc<ListenerState>,
    pub(crate) split_key: SplitKey,
    /// The local IP address to which the QUIC client sent its packets.
    pub(crate) local: Option<IpAddr>,
    /// Random bits for choosing between two config generations in a traffic split.
    pub(crate) random: u64,
    pub(crate) initial_crypto: Arc<QuicServerConfig>,
    /// A flag that is set if the QUIC handshake resumes a TLS session. It is needed because the quinn library does not
    /// report resumption.
    pub(crate) is_resumed: Arc<AtomicBool>,
}

impl ConfigSelector {
    /// Starts the TLS session of a QUIC connection, with the settings of the app that serves the server name (SNI)
    /// `name`.
    fn select_session(
        &self,
        name: Option<&str>,
        hello: &[u8],
        version: u32,
        parameters: &TransportParameters,
    ) -> Result<Box<dyn crypto::Session>, TransportError> {
        let name = ServerName::new(name, || self.local);
        let active = self.listener.select_config(name, self.split_key, self.random);
        let active = active.ok_or_else(|| alert(UNRECOGNIZED_NAME, "no app has the name"))?;
        let tls = active.listener_filters.as_ref().and_then(|filters| filters.tls.as_ref());
        let tls = tls.ok_or_else(|| alert(UNRECOGNIZED_NAME, "the port no longer terminates TLS"))?;
        let groups = client_hello::offered_groups(hello).unwrap_or_default();
        let config = QuicServerConfig::try_from(tls.current().server(&groups, name.address()))
            .map_err(|_| alert(INTERNAL_ERROR, "no cipher suite for Initial packets"))?;
        Ok(crypto::ServerConfig::start_session(Arc::new(config), version, parameters))
    }
}

/// Whether a TLS handshake message is a ServerHello with the `pre_shared_key` extension (RFC 8446 §4.1.3, §4.2.11).
/// `None` if it is another message.
fn accepts_ticket(message: &[u8]) -> Option<bool> {
    const SERVER_HELLO: u8 = 2;
    const PRE_SHARED_KEY: [u8; 2] = [0, 41];
    let [SERVER_HELLO, _, high, low, body @ ..] = message else { return None };
    // The version and the random value precede the session id.
    let (session_id_bytes, rest) =
        body.get(2 + 32..usize::from(u16::from_be_bytes([*high, *low])))?.split_first()?;
    // The cipher suite, the compression method and the length of the extensions follow it.
    let mut extensions = rest.get(usize::from(*session_id_bytes) + 2 + 1 + 2..)?;
    while let [kind_high, kind_low, high, low, rest @ ..] = extensions {
        if [*kind_high, *kind_low] == PRE_SHARED_KEY {
            return Some(true);
        }
        extensions = rest.get(usize::from(u16::from_be_bytes([*high, *low]))..)?;
    }
    Some(false)
}

fn alert(code: u8, reason: &str) -> TransportError {
    TransportError { code: TransportErrorCode::crypto(code), frame: None, reason: reason.to_owned() }
}

impl crypto::ServerConfig for ConfigSelector {
    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.initial_crypto.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.initial_crypto.retry_tag(version, id, packet)
    }

    fn start_session(
        self: Arc<Self>,
        version: u32,
        parameters: &TransportParameters,
    ) -> Box<dyn crypto::Session> {
        Box::new(LazySession {
            selector: self,
            version,
            parameters: *parameters,
            stage: SessionStage::ReadingHello(Vec::new()),
        })
    }
}

/// The TLS session of a QUIC connection, which starts only once the whole ClientHello has arrived, so that its settings
/// can be selected by SNI.
struct LazySession {
    selector: Arc<ConfigSelector>,
    version: u32,
    parameters: TransportParameters,
    stage: SessionStage,
}

enum SessionStage {
    /// The QUIC handshake is still waiting for the complete ClientHello. Holds the bytes received so far.
    ReadingHello(Vec<u8>),
    Started(Box<dyn crypto::Session>),
}

impl LazySession {
    fn inner(&self) -> Option<&dyn crypto::Session> {
        match &self.stage {
            SessionStage::ReadingHello(_) => None,
            SessionStage::Started(session) => Some(&**session),
        }
    }

    fn inner_mut(&mut self) -> Option<&mut dyn crypto::Session> {
        match &mut self.stage {
            SessionStage::ReadingHello(_) => None,
            SessionStage::Started(session) => Some(&mut **session),
        }
    }
}

impl crypto::Session for LazySession {
    fn initial_keys(&self, id: &ConnectionId, _: Side) -> Keys {
        let keys = crypto::ServerConfig::initial_keys(&*self.selector, self.version, id);
        keys.expect("the version was accepted with the first packet")
    }

    fn read_handshake(&mut self, bytes: &[u8]) -> Result<bool, TransportError> {
        let hello = match &mut self.stage {
            SessionStage::Started(session) => return session.read_handshake(bytes),
            SessionStage::ReadingHello(hello) => hello,
        };
        hello.extend_from_slice(bytes);
        let name = match client_hello::peek_message(hello) {
            Ok(PeekResult::Incomplete) => return Ok(false),
            Ok(PeekResult::Complete(name)) => name,
            Err(error) => return Err(alert(DECODE_ERROR, &error.to_string())),
        };
        let mut session =
            self.selector.select_session(name.as_deref(), hello, self.version, &self.parameters)?;
        let result = session.read_handshake(hello);
        self.stage = SessionStage::Started(session);
        result
    }

    fn write_handshake(&mut self, buffer: &mut Vec<u8>) -> Option<Keys> {
        let start = buffer.len();
        let keys = self.inner_mut()?.write_handshake(buffer);
        if accepts_ticket(&buffer[start..]) == Some(true) {
            self.selector.is_resumed.store(true, Relaxed);
        }
        keys
    }

    fn is_handshaking(&self) -> bool {
        self.inner().is_none_or(|session| session.is_handshaking())
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.inner()?.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.inner()?.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.inner()?.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.inner()?.early_data_accepted()
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.inner().map_or(Ok(None), |session| session.transport_parameters())
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.inner_mut()?.next_1rtt_keys()
    }

    fn is_valid_retry(&self, id: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.inner().is_some_and(|session| session.is_valid_retry(id, header, payload))
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        let session = self.inner().ok_or(ExportKeyingMaterialError)?;
        session.export_keying_material(output, label, context)
    }
}
