//! Counts and logs failed TLS handshakes with clients, by reason.

use std::{cell::Cell, fmt, io, net::SocketAddr, sync::Arc};

use flotilla_net::metrics::{self, families::HANDSHAKE_FAILURE_REASONS};
use rustls::{AlertDescription, CertificateError, Error, PeerIncompatible};

/// Minimum time between two TLS handshake failure logs with the same reason on one worker, in milliseconds. Scanners
/// cause failures constantly.
const LOG_INTERVAL_MS: u64 = 1_000;

/// The reason why a TLS handshake with a client failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureReason {
    NotTls,
    UnknownServerName,
    NoCertificate,
    ProtocolVersion,
    NoCommonCipher,
    NoCommonAlpn,
    ClientCertificateMissing,
    ClientCertificateUntrusted,
    ClientCertificateExpired,
    ClientCertificateRevoked,
    ClientCertificateInvalid,
    RejectedByClient,
    Closed,
    Timeout,
    Other,
}

/// A failed TLS handshake with a client.
pub(crate) struct HandshakeFailure<'a> {
    /// `None` if the client of a shared port has not selected one.
    pub(crate) app: Option<&'a Arc<str>>,
    pub(crate) port: u16,
    pub(crate) client: SocketAddr,
    pub(crate) server_name: Option<&'a str>,
    pub(crate) reason: FailureReason,
    pub(crate) error: &'a dyn fmt::Display,
}

/// Rate limits one worker's handshake failure logs. For each reason, holds the next time to log and the number of
/// suppressed lines.
#[derive(Default)]
pub(crate) struct FailureLog([Cell<(u64, u64)>; HANDSHAKE_FAILURE_REASONS.len()]);

impl FailureLog {
    /// Counts a TLS handshake failure, and logs it at info level unless the log is rate limited. `now` is the time of
    /// the worker's clock.
    pub(crate) fn record(&self, now: u64, failure: &HandshakeFailure<'_>) {
        let HandshakeFailure { app, port, client, server_name, reason, error } = *failure;
        let (state, label) = (&self.0[reason as usize], HANDSHAKE_FAILURE_REASONS[reason as usize]);
        metrics::tls_handshake_failed(app, label);
        if app.is_none() {
            metrics::port_rejected(port, "tls");
        }
        let ((next, suppressed), app) = (state.get(), app.map(tracing::field::display));
        // Health checks connect and close all the time.
        if reason == FailureReason::Closed || now < next {
            state.set((next, suppressed + 1));
            return tracing::debug!(app, port, %client, server_name, reason = label, %error, "TLS handshake failed");
        }
        state.set((now + LOG_INTERVAL_MS, 0));
        tracing::info!(app, port, %client, server_name, reason = label, %error, suppressed, "TLS handshake failed");
    }
}

impl FailureReason {
    pub(crate) fn from_error(error: &io::Error) -> FailureReason {
        let Some(error) = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) else {
            return FailureReason::Closed;
        };
        match error {
            Error::InvalidMessage(_) => FailureReason::NotTls,
            Error::General(message) if message.contains("no server certificate") => {
                FailureReason::NoCertificate
            }
            Error::PeerIncompatible(
                PeerIncompatible::Tls12NotOffered
                | PeerIncompatible::Tls12NotOfferedOrEnabled
                | PeerIncompatible::SupportedVersionsExtensionRequired
                | PeerIncompatible::SignatureAlgorithmsExtensionRequired,
            ) => FailureReason::ProtocolVersion,
            Error::PeerIncompatible(_) => FailureReason::NoCommonCipher,
            Error::NoApplicationProtocol => FailureReason::NoCommonAlpn,
            Error::NoCertificatesPresented => FailureReason::ClientCertificateMissing,
            Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                FailureReason::ClientCertificateUntrusted
            }
            Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => FailureReason::ClientCertificateExpired,
            Error::InvalidCertificate(CertificateError::Revoked) => FailureReason::ClientCertificateRevoked,
            Error::InvalidCertificate(_) => FailureReason::ClientCertificateInvalid,
            Error::AlertReceived(_) => FailureReason::RejectedByClient,
            _ => FailureReason::Other,
        }
    }

    /// Returns the handshake failure reason that corresponds to a TLS alert sent to a client. With QUIC, the alert is
    /// all that is known about the error.
    pub(crate) fn from_alert(alert: u8) -> FailureReason {
        match AlertDescription::from(alert) {
            AlertDescription::UnrecognisedName => FailureReason::UnknownServerName,
            AlertDescription::AccessDenied => FailureReason::NoCertificate,
            AlertDescription::ProtocolVersion => FailureReason::ProtocolVersion,
            AlertDescription::HandshakeFailure => FailureReason::NoCommonCipher,
            AlertDescription::NoApplicationProtocol => FailureReason::NoCommonAlpn,
            AlertDescription::CertificateRequired => FailureReason::ClientCertificateMissing,
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                FailureReason::ClientCertificateUntrusted
            }
            AlertDescription::CertificateExpired => FailureReason::ClientCertificateExpired,
            AlertDescription::CertificateRevoked => FailureReason::ClientCertificateRevoked,
            AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateUnknown => FailureReason::ClientCertificateInvalid,
            _ => FailureReason::Other,
        }
    }
}
