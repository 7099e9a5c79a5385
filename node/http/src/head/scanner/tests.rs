//! Compares the scanner with httparse.

use httparse::{EMPTY_HEADER, Error, Header, ParserConfig, Status};
use proptest::prelude::*;

use super::*;
use crate::head::slice;

const HEADERS_MAX: usize = 6;
const HEADERS: &str =
    "Host: a\r\nx:\r\ny: \r\nz:\t b\tc \r\nCookie: 0123456789abcdef0123456789abcdef\u{e9}=1\r\n\r\n";
const LINES: [&str; 4] = [
    "GET /a?b HTTP/1.1\r\n",
    "M-X http://\u{e9} HTTP/1.0\r\n",
    "HTTP/1.1 200 OK\r\n",
    "\r\nHTTP/1.0  404\r\n",
];

/// The length of a head, and the texts of its start line and headers.
type Parsed = Result<(usize, Vec<Vec<u8>>), Stop>;

fn scan(bytes: &[u8], line: impl Fn(&mut Scanner<'_>) -> Result<[Vec<u8>; 3], Stop>) -> Parsed {
    let (mut scanner, mut slots) = (Scanner::new(bytes), Vec::new());
    let mut texts = line(&mut scanner)?.to_vec();
    scanner.headers(&mut slots, HEADERS_MAX)?;
    for HeaderSlot { name, value, is_canonical, .. } in slots {
        let rest = &bytes[name.start as usize..];
        let [name, value] = [name, value].map(|span| slice(bytes, span));
        assert_eq!(is_canonical, rest.starts_with(&[name, b": ", value, b"\r\n"].concat()));
        texts.extend([name.to_vec(), value.to_vec()]);
    }
    let mut lines = bytes[..scanner.at].split_inclusive(|byte| *byte == b'\n');
    assert_eq!(scanner.has_bare_line_feed, lines.any(|line| !line.ends_with(b"\r\n")));
    Ok((scanner.at, texts))
}

fn expected(result: httparse::Result<usize>, line: [Vec<u8>; 3], headers: &[Header<'_>]) -> Parsed {
    let texts = headers.iter().flat_map(|header| [header.name.into(), header.value.to_vec()]);
    match result {
        Ok(Status::Complete(length)) => Ok((length, line.into_iter().chain(texts).collect())),
        Ok(Status::Partial) => Err(Stop::Incomplete),
        Err(Error::TooManyHeaders) => Err(Stop::TooManyHeaders),
        Err(_) => Err(Stop::Invalid),
    }
}

fn compare(bytes: &[u8]) {
    let text = |text: Option<&str>| text.unwrap_or_default().as_bytes().to_vec();
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    // The empty lines before a request are removed before the scan.
    if !matches!(bytes, [b'\r' | b'\n', ..]) {
        let mut request = httparse::Request::new(&mut headers);
        let result = request.parse(bytes);
        let line = [text(request.method), text(request.path), Vec::from_iter(request.version)];
        let own = scan(bytes, |scanner| {
            let RequestLine { method, target, is_http10 } = scanner.request_line()?;
            Ok([slice(bytes, method).into(), slice(bytes, target).into(), vec![(!is_http10).into()]])
        });
        assert_eq!(own, expected(result, line, request.headers), "{}", bytes.escape_ascii());
    }
    let mut response = httparse::Response::new(&mut headers);
    let result = ParserConfig::default()
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .parse_response(&mut response, bytes);
    let status = response.code.unwrap_or_default().to_le_bytes();
    let line = [status.into(), text(response.reason), Vec::from_iter(response.version)];
    let own = scan(bytes, |scanner| {
        let StatusLine { status, reason, is_http10 } = scanner.status_line()?;
        Ok([status.to_le_bytes().into(), slice(bytes, reason).into(), vec![(!is_http10).into()]])
    });
    assert_eq!(own, expected(result, line, response.headers), "{}", bytes.escape_ascii());
}

#[test]
fn every_byte_at_every_position_is_judged_as_by_httparse() {
    for head in LINES.map(|line| [line, HEADERS].concat().into_bytes()) {
        for (at, byte) in (0..head.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
            compare(&[&head[..at], &[byte], &head[at + 1..]].concat());
            compare(&[&head[..at], &[byte]].concat());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5_000))]

    #[test]
    fn edited_heads_are_judged_as_by_httparse(
        line in prop::sample::select(&LINES[..]),
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0..4_usize, "(\r\n|a: b\r\n|[\r\n\t :a\u{e9}\x7f]){0,3}"), 0..4),
    ) {
        let mut head = [line, HEADERS].concat().into_bytes();
        for (at, removed, added) in edits {
            let at = at.index(head.len());
            head.splice(at..head.len().min(at + removed), added.into_bytes());
        }
        compare(&head);
    }
}
