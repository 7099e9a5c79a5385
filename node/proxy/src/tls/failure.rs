//! Counts and logs failed TLS handshakes with clients, by reason.

use std::{cell::Cell, fmt, io, net::SocketAddr, sync::Arc};

use rustls::{AlertDescription, CertificateError, Error, PeerIncompatible};

use crate::metrics;

/// Shortest time between two log lines of one worker for one reason, in milliseconds. Scanners fail all day.
const LOG_INTERVAL_MS: u64 = 1_000;

/// Why a handshake failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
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

/// The values of the label `reason`, in the order of [`Reason`].
pub(crate) const REASONS: [&str; 15] = [
    "not_tls",
    "unknown_server_name",
    "no_certificate",
    "protocol_version",
    "no_common_cipher",
    "no_common_alpn",
    "client_certificate_missing",
    "client_certificate_untrusted",
    "client_certificate_expired",
    "client_certificate_revoked",
    "client_certificate_invalid",
    "rejected_by_client",
    "closed",
    "timeout",
    "other",
];

/// A handshake that has failed.
pub(crate) struct Failure<'a> {
    pub(crate) app: &'a Arc<str>,
    pub(crate) client: SocketAddr,
    pub(crate) server_name: Option<&'a str>,
    pub(crate) reason: Reason,
    pub(crate) error: &'a dyn fmt::Display,
}

/// For each reason: when one worker may log it again, and how many failures it has not logged since.
#[derive(Default)]
pub(crate) struct FailureLog([Cell<(u64, u64)>; REASONS.len()]);

impl FailureLog {
    /// `now` is the time of the worker's clock.
    pub(crate) fn record(&self, now: u64, failure: &Failure<'_>) {
        let Failure { app, client, server_name, reason, error } = *failure;
        let (state, label) = (&self.0[reason as usize], REASONS[reason as usize]);
        metrics::tls_handshake_failed(app, label);
        let (next, suppressed) = state.get();
        // Health checks connect and close all the time.
        if reason == Reason::Closed || now < next {
            state.set((next, suppressed + 1));
            return tracing::debug!(%app, %client, server_name, reason = label, %error, "TLS handshake failed");
        }
        state.set((now + LOG_INTERVAL_MS, 0));
        tracing::info!(%app, %client, server_name, reason = label, %error, suppressed, "TLS handshake failed");
    }
}

impl Reason {
    pub(crate) fn of(error: &io::Error) -> Reason {
        let Some(error) = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) else {
            return Reason::Closed;
        };
        match error {
            Error::InvalidMessage(_) => Reason::NotTls,
            Error::General(why) if why.contains("no server certificate") => Reason::NoCertificate,
            Error::PeerIncompatible(
                PeerIncompatible::Tls12NotOffered
                | PeerIncompatible::Tls12NotOfferedOrEnabled
                | PeerIncompatible::SupportedVersionsExtensionRequired
                | PeerIncompatible::SignatureAlgorithmsExtensionRequired,
            ) => Reason::ProtocolVersion,
            Error::PeerIncompatible(_) => Reason::NoCommonCipher,
            Error::NoApplicationProtocol => Reason::NoCommonAlpn,
            Error::NoCertificatesPresented => Reason::ClientCertificateMissing,
            Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                Reason::ClientCertificateUntrusted
            }
            Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => Reason::ClientCertificateExpired,
            Error::InvalidCertificate(CertificateError::Revoked) => Reason::ClientCertificateRevoked,
            Error::InvalidCertificate(_) => Reason::ClientCertificateInvalid,
            Error::AlertReceived(_) => Reason::RejectedByClient,
            _ => Reason::Other,
        }
    }

    /// The reason for an alert that was sent to a client. QUIC reports nothing else of an error.
    pub(crate) fn of_alert(alert: u8) -> Reason {
        match AlertDescription::from(alert) {
            AlertDescription::UnrecognisedName => Reason::UnknownServerName,
            AlertDescription::AccessDenied => Reason::NoCertificate,
            AlertDescription::ProtocolVersion => Reason::ProtocolVersion,
            AlertDescription::HandshakeFailure => Reason::NoCommonCipher,
            AlertDescription::NoApplicationProtocol => Reason::NoCommonAlpn,
            AlertDescription::CertificateRequired => Reason::ClientCertificateMissing,
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                Reason::ClientCertificateUntrusted
            }
            AlertDescription::CertificateExpired => Reason::ClientCertificateExpired,
            AlertDescription::CertificateRevoked => Reason::ClientCertificateRevoked,
            AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateUnknown => Reason::ClientCertificateInvalid,
            _ => Reason::Other,
        }
    }
}
