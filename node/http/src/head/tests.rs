use super::*;

const MAX: usize = 64 * 1024;

/// Parses `text` as an HTTP request head and checks the result. Also parses its prefixes: none may parse as complete,
/// and none may be rejected if the whole head is valid.
#[track_caller]
fn check(text: &str, want: Option<MalformedHead>) {
    let mut head = Head::default();
    let bytes = text.as_bytes();
    match want {
        None => assert_eq!(head.parse_request(bytes, MAX), Ok(Some(bytes.len())), "{text:?}"),
        Some(malformed) => assert_eq!(head.parse_request(bytes, MAX), Err(malformed), "{text:?}"),
    }
    for end in (0..bytes.len()).take(300) {
        match head.parse_request(&bytes[..end], MAX) {
            Ok(used) => assert_eq!(used, None, "{:?}", &text[..end]),
            Err(_) => assert!(want.is_some(), "{:?}", &text[..end]),
        }
    }
}

#[test]
fn an_ambiguous_head_is_rejected() {
    use MalformedHead::*;
    let head = |headers: &str| format!("POST / HTTP/1.1\r\nHost: a\r\n{headers}\r\n");
    for (headers, want) in [
        ("", None),
        ("x:\r\n", None),
        ("x: \"\u{e9}\"\t \r\n", None),
        ("x : 1\r\n", Some(Syntax)),
        ("x\u{e9}: 1\r\n", Some(Syntax)),
        ("x y: 1\r\n", Some(Syntax)),
        ("x\r\n", Some(Syntax)),
        (": 1\r\n", Some(Syntax)),
        ("x: 1\r\n y: 2\r\n", Some(Syntax)),
        ("x: 1\r\n\ttransfer-encoding: chunked\r\n", Some(Syntax)),
        ("x: 1\ny: 2\r\n", Some(BareLineFeed)),
        ("x: 1\n", Some(BareLineFeed)),
        ("x: 1\ry: 2\r\n", Some(Syntax)),
        ("x: 1\r\r\n", Some(Syntax)),
        ("x: 1\0\r\n", Some(Syntax)),
        ("x: 1\x0b\r\n", Some(Syntax)),
        ("x: 1\x7f\r\n", Some(Syntax)),
    ] {
        check(&head(headers), want);
    }
    for (line, want) in [
        ("GET / HTTP/1.0", None),
        ("GET /\u{e9}\"{}|\\^[]<>`?\u{e9}\"{}|\\^[]<>` HTTP/1.1", None),
        ("GET  / HTTP/1.1", Some(Syntax)),
        ("GET /  HTTP/1.1", Some(Syntax)),
        ("GET\t/ HTTP/1.1", Some(Syntax)),
        (" GET / HTTP/1.1", Some(Syntax)),
        ("G(T / HTTP/1.1", Some(Syntax)),
        ("GET / HTTP/1.2", Some(Syntax)),
        ("GET / HTTP/2.0", Some(Syntax)),
        ("GET / http/1.1", Some(Syntax)),
        ("GET /", Some(Syntax)),
        ("GET /a#b HTTP/1.1", Some(InvalidTarget)),
        ("GET /?a#b HTTP/1.1", Some(InvalidTarget)),
        ("GET /a\x7fb HTTP/1.1", Some(Syntax)),
        ("GET http://a/b#c HTTP/1.1", Some(InvalidTarget)),
    ] {
        check(&format!("{line}\r\nhost: a\r\n\r\n"), want);
    }
    check("GET / HTTP/1.1\nhost: a\r\n\r\n", Some(BareLineFeed));
    check("GET / HTTP/1.1\r\nhost: a\r\n\n", Some(BareLineFeed));
    check("GET / HTTP/1.1\n\n", Some(BareLineFeed));
    check("\r\n\r\nGET / HTTP/1.1\r\nhost: a\r\n\r\n", None);
    check("\r\n\r\n\r\nGET", Some(TooManyEmptyLines));
    check("\nGET / HTTP/1.1\r\n\r\n", Some(BareLineFeed));
    let bytes = b"GET /\xff HTTP/1.1\r\n\r\n";
    assert_eq!(Head::default().parse_request(bytes, MAX), Err(MalformedHead::Syntax), "invalid UTF-8");
}

#[test]
fn request_line_header_count_and_head_size_are_limited() {
    let line = |bytes: usize| format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(bytes - 14));
    check(&line(REQUEST_LINE_MAX), None);
    check(&line(REQUEST_LINE_MAX + 1), Some(MalformedHead::RequestLineTooLong));
    let endless = "x".repeat(REQUEST_LINE_MAX);
    check(&endless, Some(MalformedHead::RequestLineTooLong));
    let headers = "a: b\r\n".repeat(HEADER_COUNT_MAX);
    check(&format!("GET / HTTP/1.1\r\n{headers}\r\n"), None);
    check(&format!("GET / HTTP/1.1\r\n{headers}a: b\r\n\r\n"), Some(MalformedHead::TooManyHeaders));
    let huge = "y".repeat(MAX);
    check(&format!("GET / HTTP/1.1\r\nx: {huge}\r\n\r\n"), Some(MalformedHead::HeadTooLarge));
    check(&format!("GET / HTTP/1.1\r\nx: {huge}"), Some(MalformedHead::HeadTooLarge));
}

#[test]
fn the_end_of_a_head_is_found_at_any_read_boundary() {
    for text in ["GET / HTTP/1.1\r\nhost: a\r\n\r\n", "GET / HTTP/1.1\nhost: a\n\n"] {
        for scanned in 1..text.len() {
            assert!(may_be_complete(text.as_bytes(), scanned), "{scanned} of {text:?}");
            assert!(!may_be_complete(&text.as_bytes()[..text.len() - 1], scanned), "{scanned} of {text:?}");
        }
    }
}

#[test]
fn a_content_length_is_only_digits_and_fits_in_63_bits() {
    for (value, want) in [
        ("0", Some(0)),
        ("007", Some(7)),
        ("9223372036854775807", Some(u64::MAX / 2)),
        ("9223372036854775808", None),
        ("18446744073709551617", None),
        ("", None),
        ("+1", None),
        ("-1", None),
        ("1 ", None),
        ("1,1", None),
        ("0x1", None),
    ] {
        assert_eq!(parse_content_length(value.as_bytes()), want, "{value}");
    }
}

#[test]
fn only_known_header_names_are_recognised_ignoring_case() {
    let known = [
        ("Host", KnownHeader::Host),
        ("Content-Length", KnownHeader::ContentLength),
        ("Transfer-Encoding", KnownHeader::TransferEncoding),
        ("Connection", KnownHeader::Connection),
        ("Keep-Alive", KnownHeader::KeepAlive),
        ("Proxy-Connection", KnownHeader::ProxyConnection),
        ("Proxy-Authenticate", KnownHeader::ProxyAuthenticate),
        ("Proxy-Authorization", KnownHeader::ProxyAuthorization),
        ("TE", KnownHeader::Te),
        ("Upgrade", KnownHeader::Upgrade),
        ("HTTP2-Settings", KnownHeader::Http2Settings),
        ("Expect", KnownHeader::Expect),
        ("Date", KnownHeader::Date),
        ("X-Forwarded-For", KnownHeader::XForwarded),
        ("X-Forwarded-Anything-Else-At-All", KnownHeader::XForwarded),
        ("Forwarded", KnownHeader::Forwarded),
        ("X-Real-IP", KnownHeader::XRealIp),
        ("Client-Cert", KnownHeader::ClientCert),
        ("Client-Cert-Chain", KnownHeader::ClientCert),
    ];
    for (name, want) in known {
        for name in [name.to_owned(), name.to_ascii_lowercase(), name.to_ascii_uppercase()] {
            assert_eq!(header_kind(name.as_bytes()), want, "{name}");
            assert_eq!(header_kind(&name.as_bytes()[1..]), KnownHeader::Other, "{name}");
        }
        let compared = if want == KnownHeader::XForwarded { "x-forwarded-".len() } else { name.len() };
        for (index, byte) in (0..compared).flat_map(|index| (0..=u8::MAX).map(move |byte| (index, byte))) {
            let mut changed = name.as_bytes().to_vec();
            changed[index] = byte;
            let expected =
                if changed.eq_ignore_ascii_case(name.as_bytes()) { want } else { KnownHeader::Other };
            assert_eq!(header_kind(&changed), expected, "{name} with {byte} at {index}");
        }
    }
}

#[test]
fn cookies_are_found_by_their_whole_name() {
    for (headers, expected) in [
        (&["sid=1"][..], &["1"][..]),
        (&["a=b; sid=1; c=d"], &["1"]),
        (&["a=b;sid = 1 ;c=d"], &["1"]),
        (&["a=b", "c=d; sid=1"], &["1"]),
        (&["sid=1; sid=2", "sid=3"], &["1", "2", "3"]),
        (&["sid="], &[""]),
        (&["xsid=1; sidx=2; sid"], &[]),
        (&["a=sid=1"], &[]),
        (&[], &[]),
    ] {
        let mut head = Head::default();
        headers.iter().for_each(|header| head.add("Cookie", &[header.as_bytes()]));
        assert_eq!(
            head.cookies("sid").map(String::from_utf8_lossy).collect::<Vec<_>>(),
            expected,
            "{headers:?}"
        );
    }
}

#[test]
fn a_header_is_found_however_it_was_added() {
    for length in 1..140 {
        let (name, upper) = ("x".repeat(length), "X".repeat(length));
        let adders: [&dyn Fn(&mut Head); 6] = [
            &|head| {
                assert!(
                    head.parse_request(format!("GET / HTTP/1.1\r\n{name}: a\r\n\r\n").as_bytes(), MAX)
                        .is_ok()
                )
            },
            &|head| {
                assert!(
                    head.parse_response(format!("HTTP/1.1 200 OK\r\n{name}:a \n\n").as_bytes(), MAX).is_ok()
                )
            },
            &|head| head.add(&name, &[b"a"]),
            &|head| head.add_line(&HeaderLine::new(&name, "a")),
            &|head| head.append_header(name.as_bytes(), b"a").unwrap(),
            &|head| {
                head.add("Host", &[b"a"]);
                head.add_copy(&name, KnownHeader::Host);
                head.remove_named(b"host");
            },
        ];
        for add in adders {
            let (mut head, mut copy, mut out) = (Head::default(), Head::default(), Vec::new());
            add(&mut head);
            copy.copy_from(&head);
            assert_eq!(Vec::from_iter(copy.get_all_named(upper.as_bytes())), [b"a"]);
            copy.write_headers(&mut out);
            assert_eq!(out, format!("{name}: a\r\n").as_bytes());
            copy.remove_named(upper.as_bytes());
            assert_eq!(copy.iter().count(), 0);
        }
    }
}
