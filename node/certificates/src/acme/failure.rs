//! Classifies ACME failures. Messages include the CA's error text where there is one.

use std::time::Duration;

use instant_acme::{Error, Problem};

use super::http::HttpError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) cause: Cause,
    pub(crate) message: String,
    /// The CA's own explanation of an HTTP error.
    pub(crate) detail: String,
    /// How long the CA requires the client to wait before the next request for this host (`Retry-After`).
    pub(crate) retry_after: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A temporary ACME failure: the CA is unreachable or busy, or a local operation failed. An open order can be
    /// resumed.
    Temporary,
    RateLimited,
    /// The CA rejected the ACME order, or validation of a challenge failed.
    Rejected,
    /// The CA rejected a request as unauthorized, possibly because the account is invalid.
    Unauthorized,
    /// The ACME account is unknown to the CA, or deactivated.
    AccountInvalid,
    /// The configured `dns_command`, which sets the DNS record for an ACME challenge, failed before validation was
    /// requested.
    DnsCommand,
}

impl Failure {
    pub(crate) fn new(cause: Cause, message: impl Into<String>) -> Self {
        Self { cause, message: message.into(), detail: String::new(), retry_after: None }
    }

    pub(super) fn temporary(message: impl Into<String>) -> Self {
        Self::new(Cause::Temporary, message)
    }

    /// Turns a temporary ACME failure into a rejection, for a failure that occurred after the CA created an order but
    /// before the cluster stored that order. The next attempt must then create another order, which counts against the
    /// CA's rate limits. It therefore needs the longer backoff that follows a rejection.
    pub(crate) fn for_unstored_order(self) -> Self {
        let cause = if self.cause == Cause::Temporary { Cause::Rejected } else { self.cause };
        Self { cause, ..self }
    }

    /// Converts the error of a new order that has the `replaces` field (RFC 9773 §5). Returns `None` if the order might
    /// succeed without that field.
    pub(super) fn unless_due_to_replaces(url: &str, error: Error) -> Option<Self> {
        // The CA has ignored the field. `instant_acme` has no variant for that.
        if matches!(&error, Error::Other(other) if other.to_string().starts_with("replaces field mismatch")) {
            return None;
        }
        let failure = Self::from_acme_error(url, error);
        match failure.cause {
            Cause::Rejected | Cause::Unauthorized => failure.retry_after.is_some().then_some(failure),
            Cause::Temporary | Cause::RateLimited | Cause::AccountInvalid | Cause::DnsCommand => {
                Some(failure)
            }
        }
    }

    /// Converts an ACME problem document that reports a failed validation or issuance. `url` is the ACME resource in
    /// which it was embedded.
    pub(super) fn from_problem(url: &str, problem: &Problem) -> Self {
        let status = problem.status.map(|status| format!(", status {status}")).unwrap_or_default();
        Self::new(Cause::Rejected, format!("{} ({}{status}, at {url})", detail(problem), kind(problem)))
    }

    /// Converts an error of the `instant_acme` library to an ACME failure. `url` is the ACME resource that was being
    /// processed.
    pub(super) fn from_acme_error(url: &str, error: Error) -> Self {
        match error {
            Error::Other(other) => match other.downcast::<HttpError>() {
                Ok(error) => Self::from(*error),
                Err(other) => Self::temporary(other.to_string()),
            },
            Error::Api(problem) if kind(&problem) == "badNonce" => {
                Self { cause: Cause::Temporary, ..Self::from_problem(url, &problem) }
            }
            Error::Api(problem) => Self::from_problem(url, &problem),
            Error::Timeout(_) => Self::temporary(format!("the CA is still processing {url}")),
            Error::Unsupported(what) => {
                Self::new(Cause::Rejected, format!("the CA at {url} does not support {what}"))
            }
            error => Self::temporary(format!("invalid response from {url}: {error}")),
        }
    }
}

impl From<HttpError> for Failure {
    fn from(error: HttpError) -> Self {
        let cause = match (error.problem.as_ref().map(kind), error.status.as_u16()) {
            (Some("rateLimited"), _) | (_, 429) => Cause::RateLimited,
            (_, 408 | 500..) => Cause::Temporary,
            (Some("accountDoesNotExist"), _) => Cause::AccountInvalid,
            (Some("unauthorized"), _) => Cause::Unauthorized,
            (Some(_), _) | (None, 404) => Cause::Rejected,
            // The response came from an intermediary, not from the CA.
            (None, _) => Cause::Temporary,
        };
        let detail = error.problem.as_ref().map_or_else(|| error.excerpt.clone(), detail);
        Self { cause, message: error.to_string(), detail, retry_after: error.retry_after }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::temporary(format!("{error:#}"))
    }
}

/// Returns the last segment of an ACME problem document's type URN, such as `unauthorized`.
pub(super) fn kind(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|kind| kind.rsplit(':').next()).unwrap_or("about:blank")
}

/// Returns the `detail` texts of an ACME problem document and its subproblems as one line.
pub(super) fn detail(problem: &Problem) -> String {
    let details =
        problem.detail.iter().chain(problem.subproblems.iter().filter_map(|part| part.detail.as_ref()));
    sanitize_line(&details.map(String::as_str).collect::<Vec<_>>().join("; "))
}

/// Reduces text from another program to one line of bounded length without control characters, which is safe for the
/// Raft log and for terminals.
pub(super) fn sanitize_line(text: &str) -> String {
    const CHARACTERS_MAX: usize = 600;
    let words = text.split(|character: char| character.is_whitespace() || character.is_control());
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ").chars().take(CHARACTERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use bytes::Bytes;
    use http::Response;

    use super::*;

    fn failure(status: u16, retry_after: &str, body: &str) -> Option<Failure> {
        let content_type = if body.starts_with('<') { "text/html" } else { "application/problem+json" };
        let response = Response::builder().status(status).header("content-type", content_type);
        let response =
            response.header("retry-after", retry_after).body(Bytes::from(body.to_owned())).unwrap();
        HttpError::from_response("https://ca.example/new-order", &response, SystemTime::UNIX_EPOCH)
            .map(Failure::from)
    }

    fn problem(kind: &str) -> String {
        format!(r#"{{"type":"urn:ietf:params:acme:error:{kind}","detail":"the CA\u001b says\nno"}}"#)
    }

    #[test]
    fn a_failure_includes_the_url_the_status_and_the_message_of_the_ca() {
        for (status, body, cause, text) in [
            (403, problem("caa"), Cause::Rejected, "403 Forbidden: the CA says no (caa)"),
            (403, problem("unauthorized"), Cause::Unauthorized, "the CA says no"),
            (400, problem("accountDoesNotExist"), Cause::AccountInvalid, "the CA says no"),
            (429, problem("rateLimited"), Cause::RateLimited, "429"),
            (503, problem("rateLimited"), Cause::RateLimited, "503"),
            (500, problem("serverInternal"), Cause::Temporary, "500"),
            (
                502,
                "<h1>Bad\n<b>Gateway</b></h1>".to_owned(),
                Cause::Temporary,
                "502 Bad Gateway: Bad Gateway",
            ),
            (404, "<h1>Nothing</h1>".to_owned(), Cause::Rejected, "404 Not Found: Nothing"),
            (200, "<p>Please log in</p>".to_owned(), Cause::Temporary, "200 OK: Please log in"),
            (301, String::new(), Cause::Temporary, "301"),
        ] {
            let failure = failure(status, "", &body).unwrap();
            assert_eq!(failure.cause, cause, "{failure:?}");
            assert!(
                failure.message.contains("https://ca.example/new-order") && failure.message.contains(text),
                "{failure:?}"
            );
        }
        assert_eq!(failure(400, "", &problem("badNonce")), None, "the library retries");
        assert_eq!(failure(201, "", "{}"), None);
    }

    #[test]
    fn retry_after_is_parsed_for_every_status_in_seconds_or_as_a_date() {
        for (status, value, seconds) in [
            (500, "600", Some(600)),
            (403, " 5 ", Some(5)),
            (429, "Thu, 01 Jan 1970 01:00:00 GMT", Some(3600)),
            (503, "soon", None),
        ] {
            let failure = failure(status, value, &problem("serverInternal")).unwrap();
            assert_eq!(failure.retry_after, seconds.map(Duration::from_secs), "{value}");
        }
    }
}
