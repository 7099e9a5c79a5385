//! Recognises authentication schemes that authenticate a connection instead of a request: NTLM, Negotiate (RFC 4559)
//! and related schemes. Performs no I/O.

use flotilla_http::head::{Head, KnownHeader};

/// Name prefixes of the HTTP authentication schemes that authenticate a connection rather than a request. `Nego` covers
/// `Negotiate` and `Nego2`; WinRM also uses `Kerberos` and `CredSSP`.
const SCHEMES: [&[u8]; 4] = [b"NTLM", b"Nego", b"Kerberos", b"CredSSP"];

const AUTHORIZATION: &[u8] = b"authorization";

/// The step of an NTLM or Negotiate handshake that a request's credentials belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// The first message of an NTLM or Negotiate handshake, which may be sent on any connection.
    Initial,
    /// A message after the first in an NTLM or Negotiate handshake. It must be sent on the connection that its
    /// challenge came from.
    Continuation,
}

/// Returns the request's credentials for a connection-based authentication scheme, such as NTLM or Negotiate, from
/// `Authorization` or `Proxy-Authorization`.
#[inline]
pub fn credentials(request: &Head) -> Option<Credentials> {
    let has_header =
        request.get_all_named(AUTHORIZATION).next().is_some() || request.has(KnownHeader::ProxyAuthorization);
    if has_header { parse_credentials(request) } else { None }
}

#[inline(never)]
fn parse_credentials(request: &Head) -> Option<Credentials> {
    let token = request
        .iter()
        .filter(|header| {
            header.kind == KnownHeader::ProxyAuthorization || header.name.eq_ignore_ascii_case(AUTHORIZATION)
        })
        .find_map(|header| token(header.value))?;
    // In Base64: NTLM's signature and message type 1, or the tag 0x60 of an initial GSS-API token (RFC 2743 §3.1).
    let is_initial = token.starts_with(b"TlRMTVNTUAAB") || matches!(token, [b'Y', b'A'..=b'P', ..]);
    Some(if is_initial { Credentials::Initial } else { Credentials::Continuation })
}

/// Whether a response is a challenge within an authentication handshake, to which the client replies on the same
/// connection.
pub fn is_challenge(response: &Head) -> bool {
    let name: &[u8] = match response.status() {
        401 => b"www-authenticate",
        407 => b"proxy-authenticate",
        _ => return false,
    };
    let headers = response.iter().filter(|header| header.name.eq_ignore_ascii_case(name));
    let mut challenges = headers.flat_map(|header| flotilla_http::head::tokens(header.value));
    challenges.any(|challenge| token(challenge).is_some_and(|token| !token.is_empty()))
}

/// Whether the value of an authentication header starts with a scheme that authenticates the connection rather than the
/// request, such as NTLM or Negotiate.
pub fn is_connection_based(value: &[u8]) -> bool {
    let starts_with =
        |scheme: &&[u8]| value.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme));
    SCHEMES.iter().any(starts_with)
}

/// Returns the token in an authentication header with a connection-based scheme, such as NTLM or Negotiate; `None` for
/// other schemes.
fn token(value: &[u8]) -> Option<&[u8]> {
    let value = value.trim_ascii_start();
    is_connection_based(value).then(|| {
        let end = value.iter().position(u8::is_ascii_whitespace).unwrap_or(value.len());
        value[end..].trim_ascii_start()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_recognised_in_any_case_and_in_either_header() {
        use Credentials::{Continuation, Initial};
        for (headers, expected) in [
            ("Authorization: NTLM TlRMTVNTUAABAAAA", Some(Initial)),
            ("AUTHORIZATION: ntlm\t TlRMTVNTUAADAAAA", Some(Continuation)),
            ("proxy-authorization: NEGOTIATE YIIGhgYGKwYBBQUC", Some(Initial)),
            ("Authorization: Negotiate oYIB", Some(Continuation)),
            ("Authorization: Basic YTpi\r\nAuthorization: Kerberos YIIG", Some(Initial)),
            ("Authorization: NTLM", Some(Continuation)),
            ("Authorization: Bearer NTLM", None),
            ("Cache-Control: NTLM", None),
        ] {
            let mut head = Head::default();
            let text = format!("GET / HTTP/1.1\r\n{headers}\r\n\r\n");
            head.parse_request(text.as_bytes(), usize::MAX).unwrap().unwrap();
            assert_eq!(credentials(&head), expected, "{headers}");
        }
    }

    #[test]
    fn a_challenge_has_a_token() {
        for (response, expected) in [
            ("401 x\r\nWWW-Authenticate: NTLM TlRMTVNTUAAC", true),
            ("401 x\r\nWWW-Authenticate: Basic realm=a, negotiate oYIB", true),
            ("407 x\r\nProxy-Authenticate: NTLM TlRMTVNTUAAC", true),
            ("401 x\r\nWWW-Authenticate: Negotiate, NTLM", false),
            ("200 x\r\nWWW-Authenticate: Negotiate oYIB", false),
        ] {
            let mut head = Head::default();
            head.parse_response(format!("HTTP/1.1 {response}\r\n\r\n").as_bytes(), usize::MAX)
                .unwrap()
                .unwrap();
            assert_eq!(is_challenge(&head), expected, "{response}");
        }
    }
}
