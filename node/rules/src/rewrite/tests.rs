use flotilla_spec as spec;
use proptest::prelude::*;

use super::*;
use crate::headers::ClientInfo;

fn request(target: &str, headers: &str) -> Head {
    let mut head = Head::default();
    let text = format!("GET {target} HTTP/1.1\r\nHost: h\r\n{headers}\r\n");
    assert_eq!(head.parse_request(text.as_bytes(), 99_999), Ok(Some(text.len())), "{text}");
    head
}

fn serialize(head: &Head) -> String {
    let mut out = Vec::new();
    head.write_request_line(&mut out);
    head.write_headers(&mut out);
    out.extend_from_slice(b"\r\n");
    String::from_utf8(out).unwrap()
}

fn rewrite(strip: &str, add: &str) -> Rewrite {
    let some = |text: &str| (text != "-").then(|| text.to_owned());
    Rewrite::compile(&spec::Rewrite {
        strip_prefix: some(strip),
        add_prefix: some(add),
        ..Default::default()
    })
    .unwrap()
}

#[test]
fn a_prefix_is_stripped_at_segment_boundaries_and_another_is_added() {
    for (strip, add, target, expected) in [
        ("/v1", "-", "/v1/x", "/x"),
        ("/v1", "-", "/v1", "/"),
        ("/v1/", "-", "/v1", "/"),
        ("/v1", "-", "/v1/", "/"),
        ("/v1", "-", "/v1?a=/v1/b", "/?a=/v1/b"),
        ("/v1", "-", "/v1/?a", "/?a"),
        ("/v1", "-", "/v10/x", "/v10/x"),
        ("/v1", "-", "/a/v1/x", "/a/v1/x"),
        ("/v1", "-", "/V1/x", "/V1/x"),
        ("/v1", "-", "/%761/x", "/%761/x"),
        ("/v1", "-", "/v1//x", "//x"),
        ("-", "/app", "/", "/app/"),
        ("-", "/app/", "/x?q", "/app/x?q"),
        ("/v1", "/app", "/v1/x", "/app/x"),
        ("/v1", "/app", "/v1", "/app/"),
        ("/v1", "/app", "/v1?q", "/app/?q"),
        ("/v1", "/app", "/other", "/app/other"),
        ("/", "/", "/x", "/x"),
        ("/v1", "/app", "http://h/v1/x", "/app/x"),
        ("/v1", "/app", "http://h?q", "/app/?q"),
    ] {
        let mut head = request(target, "");
        rewrite(strip, add).apply(&mut head);
        assert_eq!(head.path_and_query(), expected, "-{strip} +{add} {target}");
        assert!(serialize(&head).starts_with(&format!("GET {expected} HTTP/1.1\r\n")));
    }
    let mut head = Head::default();
    head.parse_request(b"OPTIONS * HTTP/1.1\r\nHost: h\r\n\r\n", 999).unwrap();
    rewrite("/v1", "/app").apply(&mut head);
    assert_eq!(head.path_and_query(), "*");
}

#[test]
fn a_regex_rewrites_the_path_and_preserves_the_query() {
    for (pattern, text, target, expected) in [
        ("^/old/([a-z]+)", "/new/$1", "/old/shop/1?a=/old/b", "/new/shop/1?a=/old/b"),
        ("^/old/([a-z]+)", "/new/$1", "/other", "/other"),
        ("^/v[0-9]+/", "", "/v12/x", "/x"),
        ("/$", "", "/", "/"),
        ("\\.php$", "", "/a.php?x", "/a?x"),
    ] {
        let config = spec::Rewrite {
            regex: Some(pattern.to_owned()),
            replace: text.to_owned(),
            ..spec::Rewrite::default()
        };
        let mut head = request(target, "");
        Rewrite::compile(&config).unwrap().apply(&mut head);
        assert_eq!(head.path_and_query(), expected, "{pattern} {target}");
    }
    for (pattern, text) in [("(", "/x"), ("a", "/a b"), ("a", "?q=1"), ("a", "a\r\nb: c")] {
        let config = spec::Rewrite {
            regex: Some(pattern.to_owned()),
            replace: text.to_owned(),
            ..spec::Rewrite::default()
        };
        assert!(Rewrite::compile(&config).is_err(), "{pattern} {text}");
    }
}

#[test]
fn a_header_that_lacks_a_part_of_an_identity_is_left_out() {
    let client_info = ClientInfo::new("192.0.2.7:1234".parse().unwrap(), 80, false);
    let claims = crate::claims::Claims::of_login(serde_json::json!({ "sub": "ann" }));
    let input = TemplateInput { claims: Some(&claims), ..TemplateInput::new(&client_info) };
    let present = ["sso", "{claim.sub}", "{tls_sni}"];
    let parts = || present.into_iter().chain(["{claim.org}"]).chain(flotilla_spec::CLIENT_CERT_PLACEHOLDERS);
    for pair in parts().flat_map(|first| parts().map(move |second| [first, second])) {
        let config = EditConfig { set: vec![("x-user".to_owned(), pair.join("/"))], ..EditConfig::default() };
        let mut head = request("/", "x-user: root\r\n");
        HeaderEdits::compile_for_requests(&config, None).unwrap().apply_to_request(&mut head, input);
        let is_sent = pair.iter().all(|part| present.contains(part));
        assert_eq!(head.get_all_named(b"x-user").count(), usize::from(is_sent), "{pair:?}");
    }
}

#[test]
fn variables_in_header_values_are_expanded() {
    let set = [
        ("X-Client", "{client_ip}"),
        ("X-Asked", "{method} {scheme}://{host}{path} {other}"),
        ("X", "{a}"),
        ("X-None", ""),
    ];
    let config = EditConfig {
        set: set.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
        ..EditConfig::default()
    };
    let client_info = ClientInfo::new("192.0.2.7:1234".parse().unwrap(), 443, true);
    let mut head = request("/a?b=c", "x-client: forged\r\n");
    HeaderEdits::compile_for_requests(&config, None)
        .unwrap()
        .apply_to_request(&mut head, TemplateInput::new(&client_info));
    let written = serialize(&head);
    let headers = written.split_once("Host: h\r\n").unwrap().1;
    assert_eq!(headers, "X-Client: 192.0.2.7\r\nX-Asked: GET https://h/a {other}\r\nX: {a}\r\n\r\n");
}

fn edits(set: &[(&str, &str)], add: &[(&str, &str)], remove: &[&str]) -> Result<HeaderEdits, EditError> {
    let pairs =
        |list: &[(&str, &str)]| list.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
    HeaderEdits::compile_for_responses(
        &EditConfig {
            set: pairs(set),
            add: pairs(add),
            remove: remove.iter().map(|name| (*name).to_owned()).collect(),
        },
        None,
    )
}

#[test]
fn headers_are_removed_then_set_then_added() {
    let edits = edits(&[("X-Set", "new")], &[("X-Add", "more"), ("X-Gone", "back")], &["x-gone"]).unwrap();
    let mut head = request("/", "x-set: 1\r\nX-SET: 2\r\nx-add: first\r\nX-Gone: 1\r\nx-kept: 1\r\n");
    edits.apply_to_response(&mut head, &mut [].iter());
    let expected = "GET / HTTP/1.1\r\nHost: h\r\nx-add: first\r\nx-kept: 1\r\nX-Set: new\r\nX-Add: more\r\n\
        X-Gone: back\r\n\r\n";
    assert_eq!(serialize(&head), expected);
}

#[test]
fn framing_headers_and_line_breaks_are_rejected() {
    for name in [
        "Host",
        "content-length",
        "Transfer-Encoding",
        "CONNECTION",
        "keep-alive",
        "te",
        "Trailer",
        "upgrade",
        "proxy-connection",
        "proxy-authenticate",
        "proxy-authorization",
        "http2-settings",
        "expect",
    ] {
        let framing = EditError::Framing(name.to_owned());
        assert_eq!(edits(&[(name, "x")], &[], &[]).unwrap_err(), framing);
        assert_eq!(edits(&[], &[(name, "x")], &[]).unwrap_err(), framing);
        assert_eq!(edits(&[], &[], &[name]).unwrap_err(), framing);
    }
    for name in ["", "a b", "a:", ":path", "ä", "a\r\nb"] {
        assert_eq!(edits(&[(name, "x")], &[], &[]).unwrap_err(), EditError::Name(name.to_owned()));
        assert_eq!(edits(&[], &[], &[name]).unwrap_err(), EditError::Name(name.to_owned()));
    }
    let long = "x".repeat(5000);
    for value in ["a\r\nb: c", "a\nb", "a\rb", "a\0b", "\x7f", " a", "a ", "\ta", "ä", &long] {
        assert_eq!(
            edits(&[("x", value)], &[], &[]).unwrap_err(),
            EditError::Value("x".to_owned()),
            "{value:?}"
        );
    }
    for value in ["", "a b", "a\tb", "\"q\", w/\"x\""] {
        assert!(edits(&[("x", value)], &[], &[]).is_ok(), "{value:?}");
    }
    let many = vec![("x", "y"); 51];
    assert_eq!(edits(&many, &[], &[]).unwrap_err(), EditError::TooMany(51));
    for prefix in ["", "v1", "/a b", "/a?b", "/a#b", "/ä", "/a\r\nb"] {
        let config = spec::Rewrite { strip_prefix: Some(prefix.to_owned()), ..spec::Rewrite::default() };
        assert_eq!(Rewrite::compile(&config).unwrap_err(), EditError::Prefix(prefix.to_owned()));
    }
}

proptest! {
    /// For any valid set of header changes, the edited request head can be serialized and parsed back to the same head.
    #[test]
    fn an_edited_request_reparses_strictly_to_the_same_message(
        target in "/[!-~]{0,20}", name in "[!-~]{1,8}", value in "[ -~\t\u{0}-\u{2}\r\n]{0,12}",
        strip in "/[a-c]{0,2}", add in "/[!-~]{0,8}",
    ) {
        let mut head = Head::default();
        let text = format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n");
        prop_assume!(head.parse_request(text.as_bytes(), 9999).is_ok_and(|used| used == Some(text.len())));
        let config = spec::Rewrite { strip_prefix: Some(strip), add_prefix: Some(add), ..Default::default() };
        if let Ok(rewrite) = Rewrite::compile(&config) {
            rewrite.apply(&mut head);
        }
        let edits = edits(&[(&name, &value)], &[], &[]);
        let headers = 1 + usize::from(edits.is_ok());
        if let Ok(edits) = &edits {
            edits.apply_to_response(&mut head, &mut [].iter());
        }
        let text = serialize(&head);
        let mut reparsed = Head::default();
        prop_assert_eq!(reparsed.parse_request(text.as_bytes(), 9999), Ok(Some(text.len())), "{}", text);
        prop_assert_eq!(reparsed.iter().count(), headers, "{}", &text);
        prop_assert_eq!(serialize(&reparsed), text);
        prop_assert_eq!(reparsed.path_and_query(), head.path_and_query());
        if edits.is_ok() {
            let last = reparsed.iter().last().unwrap();
            prop_assert_eq!((last.name, last.value), (name.as_bytes(), value.as_bytes()));
        }
    }
}
