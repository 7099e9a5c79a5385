//! Chooses among the upstream connections that are dedicated to one client for NTLM or Negotiate authentication.
//! Performs no I/O.

use flotilla_rules::connection_auth::Credentials;

/// The progress of NTLM or Negotiate authentication on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuthStatus {
    /// The upstream server has sent an NTLM or Negotiate challenge on this connection, and waits for the client's
    /// reply.
    Challenged,
    /// A multi-step NTLM or Negotiate handshake has succeeded on the upstream connection. If the connection is busy, a
    /// short wait for it is cheaper than repeating the handshake on another connection.
    LoggedIn,
    /// It is unknown whether the upstream connection is authenticated with NTLM or Negotiate. Its handshake has only
    /// just started, has failed, or consisted of a single step.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Idle,
    /// The upstream connection is in use by another request of the same client, which is expected to finish soon.
    Busy,
}

/// An upstream connection that is dedicated to one client for NTLM or Negotiate authentication: its id, its
/// authentication status and its current use.
pub(super) type Candidate = (u64, AuthStatus, Usage);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Existing(u64),
    Wait,
    /// Use a new upstream connection, and dedicate it to this client because NTLM or Negotiate authenticates the
    /// connection itself.
    New,
    /// Use an upstream connection from the pool that all clients share.
    Pooled,
}

/// Chooses the upstream connection for a request from an HTTP/1 client that may use NTLM or Negotiate. These schemes
/// authenticate a connection, so the connection must not be shared with other clients. An HTTP/1 client sends one
/// request at a time, so it always gets its one dedicated connection to the pool, authenticated or not.
pub(super) fn for_http1(candidates: &[Candidate], credentials: Option<Credentials>) -> Choice {
    candidates.first().map_or(without_connection(credentials), |&(id, _, _)| Choice::Existing(id))
}

/// Chooses one of a client's dedicated upstream connections (`candidates`, oldest first) for a request that arrived
/// over HTTP/2 or HTTP/3.
///
/// Such a client may run several NTLM or Negotiate handshakes at once, and its reply to an authentication challenge
/// does not identify the challenge. Replies are therefore paired with challenges in order. No other request may use a
/// connection between its challenge and the reply.
pub(super) fn for_stream(candidates: &[Candidate], credentials: Option<Credentials>) -> Choice {
    use AuthStatus::{Challenged, LoggedIn, Unknown};
    use Usage::{Busy, Idle};
    let preferred: &[(AuthStatus, Usage)] = match credentials {
        None => &[(LoggedIn, Idle), (LoggedIn, Busy), (Unknown, Idle)],
        Some(Credentials::Initial) => &[(Unknown, Idle), (LoggedIn, Idle)],
        Some(Credentials::Continuation) => {
            &[(Challenged, Idle), (Challenged, Busy), (LoggedIn, Idle), (Unknown, Idle)]
        }
    };
    let find = |wanted| candidates.iter().find(|&&(_, status, usage)| (status, usage) == wanted);
    match preferred.iter().copied().find_map(find) {
        Some(&(id, _, Idle)) => Choice::Existing(id),
        Some((_, _, Busy)) => Choice::Wait,
        None => without_connection(credentials),
    }
}

fn without_connection(credentials: Option<Credentials>) -> Choice {
    if credentials.is_some() { Choice::New } else { Choice::Pooled }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_challenged_connection_is_reserved_for_the_reply() {
        use AuthStatus::{Challenged, LoggedIn, Unknown};
        use Choice::{Existing, New, Pooled, Wait};
        use Usage::{Busy, Idle};
        // The choices without credentials, for a first message, and for a later one.
        for (candidates, expected) in [
            (&[][..], [Pooled, New, New]),
            (&[(1, Challenged, Idle), (2, Challenged, Idle)], [Pooled, New, Existing(1)]),
            (&[(1, Challenged, Busy), (2, LoggedIn, Idle)], [Existing(2), Existing(2), Wait]),
            (&[(1, Unknown, Idle), (2, LoggedIn, Busy)], [Wait, Existing(1), Existing(1)]),
            (&[(1, Unknown, Busy)], [Pooled, New, New]),
        ] {
            let credentials = [None, Some(Credentials::Initial), Some(Credentials::Continuation)];
            assert_eq!(credentials.map(|one| for_stream(candidates, one)), expected, "{candidates:?}");
        }
    }
}
