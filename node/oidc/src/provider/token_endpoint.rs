//! The requests and responses of the provider's token endpoint (RFC 6749 §4.1.3, §5 and §6). Performs no I/O.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{Request, Response, StatusCode, header};
use serde_json::Value;
use url::{Url, form_urlencoded};

use super::{Authorization, transport::parse_json};
use crate::session::Tokens;

/// The OAuth 2.0 grant that the proxy sends to the OpenID provider's token endpoint to get tokens: an authorization
/// code or a refresh token.
pub(super) enum Grant<'a> {
    Code(&'a str, &'a Authorization<'a>),
    RefreshToken(&'a str),
}

/// Where a token request carries the client's credentials (RFC 6749 §2.3.1).
#[derive(Clone, Copy)]
pub(super) enum ClientAuth {
    /// In the `Authorization` header: `client_secret_basic`.
    Basic,
    /// In the body: `client_secret_post`.
    Post,
}

/// Why a token request failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TokenError {
    /// The OAuth error code (RFC 6749 §5.2); `None` if there was no error response.
    pub(super) code: Option<String>,
    /// Whether the status is a 4xx that waiting does not resolve.
    is_client_error: bool,
    /// Whether the token endpoint itself has rejected the request. Anything else is an outage.
    pub(super) is_rejection: bool,
    pub(super) message: String,
}

impl Grant<'_> {
    pub(super) fn request(
        &self,
        endpoint: &Url,
        auth: ClientAuth,
        client_id: &str,
        client_secret: &str,
    ) -> Result<Request<Vec<u8>>, String> {
        let mut fields = match self {
            Grant::Code(code, Authorization { redirect_uri, pkce_verifier, nonce: _ }) => vec![
                ("grant_type", "authorization_code"),
                ("code", code),
                ("code_verifier", pkce_verifier),
                ("redirect_uri", redirect_uri),
            ],
            Grant::RefreshToken(token) => vec![("grant_type", "refresh_token"), ("refresh_token", token)],
        };
        let mut request = Request::post(endpoint.as_str())
            .header(header::ACCEPT, "application/json")
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        match auth {
            ClientAuth::Basic => {
                // Unlike plain Basic authentication, OAuth form-encodes both parts first.
                let encode =
                    |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
                let credentials = STANDARD.encode(format!("{}:{}", encode(client_id), encode(client_secret)));
                request = request.header(header::AUTHORIZATION, format!("Basic {credentials}"));
            }
            ClientAuth::Post => fields.extend([("client_id", client_id), ("client_secret", client_secret)]),
        }
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        request.body(body.into_bytes()).map_err(|error| error.to_string())
    }

    /// Whether this authorization code or refresh token is spent. Providers report a revoked refresh token with all kinds
    /// of codes, or with none.
    pub(super) fn is_rejected_by(&self, error: &TokenError) -> bool {
        match self {
            Grant::Code(..) => error.is_invalid_grant(),
            Grant::RefreshToken(_) => error.is_rejection,
        }
    }
}

impl TokenError {
    pub(super) fn is_invalid_grant(&self) -> bool {
        self.code.as_deref() == Some("invalid_grant")
    }

    /// Whether the provider may expect the client's credentials in another place.
    pub(super) fn may_reject_client(&self) -> bool {
        self.is_client_error && !self.is_invalid_grant()
    }
}

impl From<String> for TokenError {
    fn from(message: String) -> Self {
        TokenError { code: None, is_client_error: false, is_rejection: false, message }
    }
}

/// Parses a token response. Its ID token is not verified here.
pub(super) fn parse_response(response: &Response<Vec<u8>>) -> Result<Tokens, TokenError> {
    let text = |fields: &Value, name: &str| fields[name].as_str().map(str::to_owned);
    let fields: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if response.status() != StatusCode::OK || fields["error"].is_string() && fields["access_token"].is_null()
    {
        let (code, status) = (text(&fields, "error"), format!("the provider returned {}", response.status()));
        let parts = [Some(status), code.clone(), text(&fields, "error_description")];
        let is_client_error =
            response.status().is_client_error() && !matches!(response.status().as_u16(), 408 | 429);
        return Err(TokenError {
            is_rejection: is_rejection(response, code.as_deref()),
            code,
            is_client_error,
            message: parts.into_iter().flatten().collect::<Vec<_>>().join(": "),
        });
    }
    let fields: Value = parse_json(response)?;
    // Some providers send the lifetime as a string.
    let expires_in = fields["expires_in"].as_f64().or_else(|| fields["expires_in"].as_str()?.parse().ok());
    Ok(Tokens {
        id_token: text(&fields, "id_token"),
        access_token: text(&fields, "access_token").ok_or("the response has no access token".to_owned())?,
        refresh_token: text(&fields, "refresh_token").filter(|token| !token.is_empty()),
        expires_in: expires_in.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
        userinfo: None,
    })
}

/// Whether this is an error response of the token endpoint (RFC 6749 §5.2). The error page of a proxy or firewall in
/// front of it says nothing about the grant.
fn is_rejection(response: &Response<Vec<u8>>, code: Option<&str>) -> bool {
    let body = response.body().trim_ascii();
    match (response.status().as_u16(), code) {
        (408 | 429, _) | (_, Some("temporarily_unavailable" | "server_error")) => false,
        (_, Some("invalid_grant")) | (400 | 401 | 403, Some(_)) => true,
        // Dex reports in this way that its connector has refused the user.
        (500, Some("invalid_request")) => true,
        // Some providers send no error code.
        (400, None) => !body.starts_with(b"<"),
        (401 | 403, None) => body.is_empty(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_of_the_token_endpoint_itself_ends_a_refresh_token() {
        for (status, body, is_rejected) in [
            (400, "", true),
            (400, "token revoked", true),
            (400, r#"{"error":"invalid_request"}"#, true),
            (401, "", true),
            (403, "", true),
            (403, r#"{"error":"access_denied"}"#, true),
            (404, r#"{"error":"invalid_grant"}"#, true),
            (200, r#"{"error":"invalid_grant"}"#, true),
            (500, r#"{"error":"invalid_grant"}"#, true),
            (500, r#"{"error":"unknown_error"}"#, false),
            (429, r#"{"error":"invalid_grant"}"#, false),
            (302, "", false),
            (400, "<html>", false),
            (400, r#"{"error":"temporarily_unavailable"}"#, false),
            (401, "<html>", false),
            (403, "RBAC: access denied", false),
            (403, r#"{"message":"Forbidden"}"#, false),
            (404, "", false),
            (404, "404 page not found", false),
            (404, r#"{"error":"Not Found"}"#, false),
            (405, "", false),
            (408, "", false),
            (421, "", false),
            (429, "", false),
        ] {
            let error = parse_response(&Response::builder().status(status).body(body.into()).unwrap()).err();
            assert_eq!(
                Grant::RefreshToken("").is_rejected_by(&error.unwrap()),
                is_rejected,
                "{status} {body}"
            );
        }
    }

    #[test]
    fn credentials_are_form_encoded_and_sent_in_one_place() {
        let endpoint = Url::parse("https://id.example/token").unwrap();
        let request = |auth| Grant::RefreshToken("r&").request(&endpoint, auth, "a:b", "c +%").unwrap();
        let (basic, post) = (request(ClientAuth::Basic), request(ClientAuth::Post));
        assert_eq!(basic.headers()["authorization"], format!("Basic {}", STANDARD.encode("a%3Ab:c+%2B%25")));
        assert_eq!(basic.body(), b"grant_type=refresh_token&refresh_token=r%26");
        assert!(!post.headers().contains_key("authorization"));
        assert_eq!(post.body()[basic.body().len()..], *b"&client_id=a%3Ab&client_secret=c+%2B%25");
    }

    #[test]
    fn a_response_yields_a_token_lifetime_or_an_error_code() {
        let json = "application/json; charset=utf-8";
        for (status, content_type, body, expected) in [
            (200, json, r#"{"access_token":"a","expires_in":3599}"#, Ok(Some(3599))),
            (200, json, r#"{"access_token":"a","expires_in":"3599"}"#, Ok(Some(3599))),
            (200, json, r#"{"access_token":"a","scope":["openid"]}"#, Ok(None)),
            (200, json, r#"{"error":"invalid_grant"}"#, Err(Some("invalid_grant"))),
            (200, json, "", Err(None)),
            (200, "text/html", r#"{"access_token":"a"}"#, Err(None)),
            (302, json, r#"{"access_token":"a"}"#, Err(None)),
            (400, "text/plain", r#"{"error":"invalid_grant"}"#, Err(Some("invalid_grant"))),
            (403, "text/html", "<html>", Err(None)),
        ] {
            let response = Response::builder().status(status).header("content-type", content_type);
            let result = parse_response(&response.body(body.into()).unwrap());
            let lifetime = result.as_ref().map(|tokens| tokens.expires_in.map(|time| time.as_secs()));
            assert_eq!(lifetime.map_err(|error| error.code.as_deref()), expected, "{status} {body}");
        }
    }
}
