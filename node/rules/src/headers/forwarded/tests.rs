use std::net::SocketAddr;

use flotilla_http::h1::Framing;

use super::*;
use crate::{
    headers::{RequestOptions, sanitize_request, set_forwarding_headers},
    split::AddressKind,
};

fn request(headers: &str) -> Head {
    let text = format!("GET / HTTP/1.1\r\nHost: web.test\r\n{}\r\n\r\n", headers.replace('\n', "\r\n"));
    let text = text.replace("\r\n\r\n\r\n", "\r\n\r\n");
    let mut head = Head::default();
    assert_eq!(head.parse_request(text.as_bytes(), 64 * 1024), Ok(Some(text.len())), "{text}");
    head
}

/// Derives the client's details from the forwarding headers of a test request that came from the load balancer
/// 10.0.0.1, with 10.0.0.0/8 and fd00::/8 as trusted proxies.
fn client_info_of(head: &Head) -> ClientInfo {
    let trusted = Networks::new(&["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()]);
    let mut client_info = ClientInfo::new(SocketAddr::from(([10, 0, 0, 1], 4711)), 8080, false);
    client_info.apply_forwarded_headers(head, Some(&trusted), None);
    client_info
}

#[test]
fn the_last_untrusted_address_is_the_client() {
    for (headers, client, address_kind) in [
        ("X-Forwarded-For: 203.0.113.9", "203.0.113.9", AddressKind::Forwarded),
        ("x-forwarded-for:203.0.113.9", "203.0.113.9", AddressKind::Forwarded),
        ("X-Forwarded-For: 1.2.3.4, 203.0.113.9", "203.0.113.9", AddressKind::Forwarded),
        ("X-Forwarded-For: 203.0.113.9, 10.1.2.3, 10.9.9.9", "203.0.113.9", AddressKind::Forwarded),
        ("X-Forwarded-For: 1.2.3.4\nX-Forwarded-For: 203.0.113.9", "203.0.113.9", AddressKind::Forwarded),
        ("X-Forwarded-For: 203.0.113.9\nX-Forwarded-For: 10.1.2.3", "203.0.113.9", AddressKind::Forwarded),
        // Some gateways write the port, too.
        ("X-Forwarded-For: 203.0.113.9:40123", "203.0.113.9", AddressKind::Forwarded),
        ("X-Forwarded-For: 2001:db8::9", "2001:db8::9", AddressKind::Forwarded),
        ("X-Forwarded-For: [2001:db8::9]", "2001:db8::9", AddressKind::Forwarded),
        ("X-Forwarded-For: \"[2001:db8::9]:40123\"", "2001:db8::9", AddressKind::Forwarded),
        ("X-Forwarded-For: 203.0.113.9, fd00::5", "203.0.113.9", AddressKind::Forwarded),
        ("X-Forwarded-For: ::ffff:203.0.113.9", "203.0.113.9", AddressKind::Forwarded),
        ("X-Forwarded-For: , 203.0.113.9 ,,", "203.0.113.9", AddressKind::Forwarded),
        // A client inside the trusted network.
        ("X-Forwarded-For: 10.7.7.7, 10.1.2.3", "10.7.7.7", AddressKind::Forwarded),
        // These do not identify the client.
        ("X-Forwarded-For: unknown", "10.0.0.1", AddressKind::Balancer),
        ("X-Forwarded-For: 203.0.113.9, _hidden, 10.1.2.3", "10.1.2.3", AddressKind::Balancer),
        ("X-Forwarded-For: 203.0.113.9, 300.1.1.1", "10.0.0.1", AddressKind::Balancer),
        ("X-Forwarded-For: 203.0.113.9:http", "10.0.0.1", AddressKind::Balancer),
        ("X-Forwarded-For: [203.0.113.9", "10.0.0.1", AddressKind::Balancer),
        ("X-Forwarded-For:", "10.0.0.1", AddressKind::Balancer),
        ("Accept: x", "10.0.0.1", AddressKind::Balancer),
        ("Forwarded: for=203.0.113.9", "203.0.113.9", AddressKind::Forwarded),
        ("Forwarded: proto=https;FOR=\"203.0.113.9:80\";by=_x", "203.0.113.9", AddressKind::Forwarded),
        (
            "Forwarded: for=1.2.3.4, for=203.0.113.9;host=\"a,b;c\", for=10.1.2.3",
            "203.0.113.9",
            AddressKind::Forwarded,
        ),
        (
            "Forwarded: for=1.2.3.4\nForwarded: for=\"[2001:db8::9]:_port\"",
            "2001:db8::9",
            AddressKind::Forwarded,
        ),
        ("Forwarded: for=_gazonk, for=10.1.2.3", "10.1.2.3", AddressKind::Balancer),
        ("Forwarded: for=203.0.113.9, proto=https", "10.0.0.1", AddressKind::Balancer),
        // A client left a quote unterminated, to swallow the element that the proxy appends.
        ("Forwarded: for=\"1.2.3.4, for=203.0.113.9", "203.0.113.9", AddressKind::Forwarded),
        // The proxy maintains the first header, and passes the second through from the client.
        ("X-Forwarded-For: 203.0.113.9\nForwarded: for=1.2.3.4", "203.0.113.9", AddressKind::Forwarded),
    ] {
        let client_info = client_info_of(&request(headers));
        assert_eq!((client_info.client(), client_info.address_kind), (client, address_kind), "{headers}");
        assert_eq!(client_info.ip.to_string(), client, "{headers}");
        assert_eq!(
            client_info.client_address().is_some(),
            address_kind == AddressKind::Forwarded,
            "{headers}"
        );
    }
}

#[test]
fn the_client_scheme_is_the_one_reported_by_the_first_proxy() {
    for (headers, is_secure) in [
        ("X-Forwarded-Proto: https", true),
        ("X-Forwarded-Proto: HTTPS", true),
        ("X-Forwarded-Proto: wss", true),
        ("X-Forwarded-Proto: ws", false),
        ("X-Forwarded-Proto: http", false),
        ("X-Forwarded-Proto: https, http", true),
        ("X-Forwarded-Proto: spdy", false),
        ("X-Forwarded-For: 203.0.113.9", false),
        ("Forwarded: for=203.0.113.9;proto=https, for=10.1.2.3;proto=http", true),
        ("Forwarded: for=203.0.113.9;proto=http, for=10.1.2.3;proto=https", false),
    ] {
        assert_eq!(client_info_of(&request(headers)).is_secure(), is_secure, "{headers}");
    }
}

#[test]
fn forwarding_headers_need_a_trusted_peer_and_apply_to_one_request_only() {
    let forwarded_request = request("X-Forwarded-For: 203.0.113.9\nX-Forwarded-Proto: https");
    let trusted = Networks::new(&["10.0.0.0/8".parse().unwrap()]);
    for peer in [[192, 0, 2, 1], [11, 0, 0, 1]] {
        let mut client_info = ClientInfo::new(SocketAddr::from((peer, 4711)), 8080, false);
        client_info.apply_forwarded_headers(&forwarded_request, Some(&trusted), None);
        assert_eq!(
            (client_info.ip, client_info.is_secure(), client_info.is_peer_trusted()),
            (peer.into(), false, false)
        );
    }
    let mut client_info = client_info_of(&forwarded_request);
    assert!(client_info.is_secure());
    client_info.apply_forwarded_headers(&request("X-Forwarded-For: 203.0.113.10"), Some(&trusted), None);
    assert_eq!((client_info.client(), client_info.is_secure()), ("203.0.113.10", false));
    client_info.apply_forwarded_headers(&forwarded_request, None, None);
    assert_eq!(
        (client_info.client(), client_info.address_kind, client_info.is_peer_trusted()),
        ("10.0.0.1", AddressKind::Peer, false)
    );
}

/// Returns the headers that the proxy sends upstream for a test request, except `Host`.
fn upstream_headers(headers: &str) -> Vec<String> {
    let mut head = request(headers);
    let client_info = client_info_of(&head);
    set_forwarding_headers(&mut head, &client_info);
    sanitize_request(
        &mut head,
        RequestOptions { upgrade: false, body: Framing::Length(0), default_host: "" },
    );
    let line = |header: HeaderField<'_>| {
        format!("{}: {}", String::from_utf8_lossy(header.name), String::from_utf8_lossy(header.value))
    };
    head.iter().filter(|header| header.kind != KnownHeader::Host).map(line).collect()
}

#[test]
fn forwarding_headers_are_passed_upstream_with_one_more_hop() {
    for (headers, want) in [
        (
            "X-Forwarded-For: 1.2.3.4, 203.0.113.9\nX-Forwarded-Proto: https\nX-Forwarded-Host: shop.test\n\
             X-Forwarded-Port: 8443\nX-Forwarded-Prefix: /a\nX-Forwarded-User: root\nX-Real-IP: 6.6.6.6",
            vec![
                "X-Forwarded-Prefix: /a",
                "X-Forwarded-Host: shop.test",
                "X-Forwarded-For: 1.2.3.4, 203.0.113.9, 10.0.0.1",
                "X-Forwarded-Proto: https",
                "X-Forwarded-Port: 8443",
                "X-Real-IP: 203.0.113.9",
            ],
        ),
        (
            "X-Forwarded-For: 203.0.113.9\nX-Forwarded-Proto: https",
            vec![
                "X-Forwarded-Host: web.test",
                "X-Forwarded-For: 203.0.113.9, 10.0.0.1",
                "X-Forwarded-Proto: https",
                "X-Forwarded-Port: 443",
            ],
        ),
        (
            "X-Forwarded-Host: shop.test:8443\nX-Forwarded-Proto: https\nX-Forwarded-Port: x",
            vec![
                "X-Forwarded-Host: shop.test:8443",
                "X-Forwarded-For: 10.0.0.1",
                "X-Forwarded-Proto: https",
                "X-Forwarded-Port: 8443",
            ],
        ),
        (
            "X-Forwarded-Host: not a host\nX-Forwarded-Proto: gopher",
            vec![
                "X-Forwarded-Host: web.test",
                "X-Forwarded-For: 10.0.0.1",
                "X-Forwarded-Proto: http",
                "X-Forwarded-Port: 8080",
            ],
        ),
        (
            "Forwarded: for=203.0.113.9;proto=https",
            vec![
                "X-Forwarded-Host: web.test",
                "X-Forwarded-For: 203.0.113.9, 10.0.0.1",
                "X-Forwarded-Proto: https",
                "X-Forwarded-Port: 443",
                "Forwarded: for=203.0.113.9;proto=https, for=10.0.0.1",
            ],
        ),
        (
            "X-Forwarded-For: 203.0.113.9\nForwarded: for=1.2.3.4",
            vec![
                "X-Forwarded-Host: web.test",
                "X-Forwarded-For: 203.0.113.9, 10.0.0.1",
                "X-Forwarded-Proto: http",
                "X-Forwarded-Port: 8080",
            ],
        ),
    ] {
        assert_eq!(upstream_headers(headers), want, "{headers}");
    }
}
