//! TLS inside QUIC, whose settings depend on what the client asks for.
//!
//! As on TCP, the hello of a client is read first. Its server name tells the app, and the app has the certificates.
//! quinn wants the settings before it has the hello, so what it gets is a session that chooses them later.

use std::{any::Any, net::IpAddr, sync::Arc};

use quinn_proto::{
    ConnectionId, Side, TransportError, TransportErrorCode,
    crypto::{
        self, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, UnsupportedVersion,
        rustls::QuicServerConfig,
    },
    transport_parameters::TransportParameters,
};
use rustls::{ServerConfig, server::ResolvesServerCertUsingSni};

use crate::{
    accept::client_hello::{self, Peeked},
    port::{ServerName, Slot},
    serving::split::Asker,
    tls,
};

/// TLS alert that a client gets if no app has the name it asks for (RFC 6066 §3).
const UNRECOGNIZED_NAME: u8 = 112;
/// TLS alert for a hello that cannot be read (RFC 8446 §6.2).
const DECODE_ERROR: u8 = 50;

/// TLS alert for what is not the client's fault (RFC 8446 §6.2).
const INTERNAL_ERROR: u8 = 80;

/// Whether a handshake failed because no app has the name.
pub(crate) fn is_unclaimed(error: &TransportError) -> bool {
    error.code == TransportErrorCode::crypto(UNRECOGNIZED_NAME)
}

/// Returns settings that are good for the first packets of every connection. Their keys are no secret (RFC 9001 §5.2).
pub(crate) fn first_packets() -> Arc<QuicServerConfig> {
    let config = ServerConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider knows TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
    Arc::new(QuicServerConfig::try_from(config).expect("the provider has the cipher of the first packets"))
}

/// The choice of TLS settings for one client.
pub(crate) struct Greeter {
    pub(crate) slot: Arc<Slot>,
    pub(crate) asker: Asker,
    /// The address that the client has sent its packets to.
    pub(crate) local: Option<IpAddr>,
    /// Random bits for the choice between two generations.
    pub(crate) random: u64,
    pub(crate) first_packets: Arc<QuicServerConfig>,
}

impl Greeter {
    /// Begins the session for a client that asks for `name`.
    fn greet(
        &self,
        name: Option<&str>,
        version: u32,
        parameters: &TransportParameters,
    ) -> Result<Box<dyn crypto::Session>, TransportError> {
        let name = ServerName::new(name, || self.local);
        let serving = self.slot.serving(name, self.asker, self.random);
        let serving = serving.ok_or_else(|| alert(UNRECOGNIZED_NAME, "no app has the name"))?;
        let tls = serving.edge.as_ref().and_then(|edge| edge.tls.as_ref());
        let tls = tls.ok_or_else(|| alert(UNRECOGNIZED_NAME, "the port no longer ends TLS"))?;
        let config = QuicServerConfig::try_from(tls.current().server(name.address()))
            .map_err(|_| alert(INTERNAL_ERROR, "no cipher for the first packets"))?;
        Ok(crypto::ServerConfig::start_session(Arc::new(config), version, parameters))
    }
}

fn alert(code: u8, reason: &str) -> TransportError {
    TransportError { code: TransportErrorCode::crypto(code), frame: None, reason: reason.to_owned() }
}

impl crypto::ServerConfig for Greeter {
    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.first_packets.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.first_packets.retry_tag(version, id, packet)
    }

    fn start_session(
        self: Arc<Self>,
        version: u32,
        parameters: &TransportParameters,
    ) -> Box<dyn crypto::Session> {
        Box::new(Session { greeter: self, version, parameters: *parameters, stage: Stage::Hello(Vec::new()) })
    }
}

/// A TLS session that begins once the hello is there.
struct Session {
    greeter: Arc<Greeter>,
    version: u32,
    parameters: TransportParameters,
    stage: Stage,
}

enum Stage {
    /// The part of the hello that has come.
    Hello(Vec<u8>),
    Begun(Box<dyn crypto::Session>),
}

impl Session {
    fn begun(&self) -> Option<&dyn crypto::Session> {
        match &self.stage {
            Stage::Hello(_) => None,
            Stage::Begun(session) => Some(&**session),
        }
    }

    fn begun_mut(&mut self) -> Option<&mut dyn crypto::Session> {
        match &mut self.stage {
            Stage::Hello(_) => None,
            Stage::Begun(session) => Some(&mut **session),
        }
    }
}

impl crypto::Session for Session {
    fn initial_keys(&self, id: &ConnectionId, _: Side) -> Keys {
        let keys = crypto::ServerConfig::initial_keys(&*self.greeter, self.version, id);
        keys.expect("the version was accepted with the first packet")
    }

    fn read_handshake(&mut self, bytes: &[u8]) -> Result<bool, TransportError> {
        let hello = match &mut self.stage {
            Stage::Begun(session) => return session.read_handshake(bytes),
            Stage::Hello(hello) => hello,
        };
        hello.extend_from_slice(bytes);
        let name = match client_hello::peek_message(hello) {
            Ok(Peeked::Incomplete) => return Ok(false),
            Ok(Peeked::Name(name)) => name,
            Err(error) => return Err(alert(DECODE_ERROR, &error.to_string())),
        };
        let mut session = self.greeter.greet(name.as_deref(), self.version, &self.parameters)?;
        let is_known = session.read_handshake(hello);
        self.stage = Stage::Begun(session);
        is_known
    }

    fn write_handshake(&mut self, buffer: &mut Vec<u8>) -> Option<Keys> {
        self.begun_mut()?.write_handshake(buffer)
    }

    fn is_handshaking(&self) -> bool {
        self.begun().is_none_or(|session| session.is_handshaking())
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.begun()?.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.begun()?.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.begun()?.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.begun()?.early_data_accepted()
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.begun().map_or(Ok(None), |session| session.transport_parameters())
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.begun_mut()?.next_1rtt_keys()
    }

    fn is_valid_retry(&self, id: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.begun().is_some_and(|session| session.is_valid_retry(id, header, payload))
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        let session = self.begun().ok_or(ExportKeyingMaterialError)?;
        session.export_keying_material(output, label, context)
    }
}
