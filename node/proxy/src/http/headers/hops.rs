//! How many proxies a request passes.
//!
//! `Max-Forwards` says how many more there may be (RFC 9110 §7.6.2). With it, somebody can find out what each proxy on the
//! way does. `CDN-Loop` says who they were (RFC 8586), so that a request ends which comes back here again and again.

use std::sync::Arc;

use bytes::Bytes;

use super::super::{
    head::{Field, Head, Tag, tokens},
    reply::Answer,
};

const NAME: &str = "Max-Forwards";

/// The field that names the proxies on the way. `Via` would do as well, but nginx compresses nothing for a request with it.
const PASSED: &str = "CDN-Loop";
/// The name of this proxy in it: that of all fleets, because a way back leads through any of them.
const OWN_NAME: &[u8] = b"flotilla";
/// How many of those before this one a request may have passed. Nobody has ten proxies of this kind in a row.
const PASSED_MAX: usize = 10;

/// Whether a request comes back here again and again, because a target leads to the app that has it. Otherwise this notes
/// that it has been here. Requests that come from clients themselves stay as they are.
pub(crate) fn goes_in_circles(request: &mut Head) -> bool {
    if !request.has(Tag::XForwarded) {
        return false;
    }
    let lines = request.iter().filter(|field| field.name.eq_ignore_ascii_case(PASSED.as_bytes()));
    let own = lines.flat_map(|line| tokens(line.value)).filter(|name| name.eq_ignore_ascii_case(OWN_NAME));
    if own.count() >= PASSED_MAX {
        return true;
    }
    request.add(PASSED, &[OWN_NAME]);
    false
}

/// Lowers the count of a request by one. Returns an answer if the request may go no further. Only OPTIONS and TRACE
/// have this count.
pub(crate) fn count(request: &mut Head) -> Option<Arc<Answer>> {
    let is_trace = match request.method() {
        b"OPTIONS" => false,
        b"TRACE" => true,
        _ => return None,
    };
    let is_counter = |field: &Field<'_>| field.name.eq_ignore_ascii_case(NAME.as_bytes());
    let value = request.iter().find(is_counter)?.value;
    // A value that is no number, or too large, limits nothing.
    let left = std::str::from_utf8(value).ok()?.parse::<u64>().ok()?;
    if let Some(left) = left.checked_sub(1) {
        request.retain(|field| !is_counter(&field));
        request.add(NAME, &[left.to_string().as_bytes()]);
        return None;
    }
    Some(Arc::new(if is_trace { reflect(request) } else { answer() }))
}

fn answer() -> Answer {
    let body = Bytes::from_static(b"a proxy answers for itself: Max-Forwards is 0\n");
    Answer { status: 200, fields: b"Content-Type: text/plain\r\n".to_vec(), body }
}

/// The request as it came, without the fields that prove who its sender is (RFC 9110 §9.3.8).
fn reflect(request: &Head) -> Answer {
    let mut seen = request.clone();
    seen.retain(|field| {
        let is_secret =
            [&b"cookie"[..], b"authorization"].iter().any(|name| field.name.eq_ignore_ascii_case(name));
        !is_secret && field.tag != Tag::ProxyAuthorization
    });
    let mut body = Vec::new();
    seen.write_request_line(&mut body);
    seen.write_fields(&mut body);
    body.extend_from_slice(b"\r\n");
    Answer { status: 200, fields: b"Content-Type: message/http\r\n".to_vec(), body: body.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(text: &str) -> (Head, Option<Arc<Answer>>) {
        let text = format!("{}\r\n\r\n", text.replace('\n', "\r\n"));
        let mut head = Head::default();
        assert_eq!(head.parse_request(text.as_bytes(), 4_096), Ok(Some(text.len())));
        let answer = count(&mut head);
        (head, answer)
    }

    #[test]
    fn each_proxy_counts_itself_and_the_last_one_answers() {
        for (request, left) in [
            ("OPTIONS / HTTP/1.1\nMax-Forwards: 2", Some("1")),
            ("TRACE / HTTP/1.1\nmax-forwards: 1", Some("0")),
            ("OPTIONS * HTTP/1.1\nMax-Forwards: many", Some("many")),
            ("OPTIONS * HTTP/1.1\nMax-Forwards: -1", Some("-1")),
            ("GET / HTTP/1.1\nMax-Forwards: 0", Some("0")),
            ("OPTIONS / HTTP/1.1", None),
        ] {
            let (head, answer) = counted(request);
            assert!(answer.is_none(), "{request}");
            let value = head.iter().next().map(|field| String::from_utf8(field.value.to_vec()).unwrap());
            assert_eq!(value.as_deref(), left, "{request}");
        }
        let (_, answer) = counted("OPTIONS / HTTP/1.1\nMax-Forwards: 0");
        assert_eq!(answer.unwrap().status, 200);
    }

    #[test]
    fn a_request_that_comes_back_for_ever_is_found_out() {
        let request = |text: &str| counted(&format!("GET / HTTP/1.1\nHost: a{text}")).0;
        let mut from_client = request("\nCDN-Loop: flotilla");
        assert!(!goes_in_circles(&mut from_client));
        assert_eq!(from_client.iter().count(), 2, "nothing is added");
        let mut behind_another = request("\nX-Forwarded-For: 192.0.2.1\nCDN-Loop: other; loops=90, Flotilla");
        let passes = std::iter::from_fn(|| (!goes_in_circles(&mut behind_another)).then_some(()));
        assert_eq!(passes.count(), PASSED_MAX - 1);
    }

    #[test]
    fn a_trace_shows_what_came_without_its_secrets() {
        let request =
            "TRACE /a HTTP/1.1\nHost: a\nCookie: s=1\nAuthorization: Basic x\nMax-Forwards: 0\nVia: 1.1 b";
        let answer = counted(request).1.unwrap();
        assert_eq!(answer.body, "TRACE /a HTTP/1.1\r\nHost: a\r\nMax-Forwards: 0\r\nVia: 1.1 b\r\n\r\n");
        assert_eq!(answer.fields, b"Content-Type: message/http\r\n");
    }
}
