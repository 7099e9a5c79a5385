use flotilla_http::head::Head;

use super::*;

#[test]
fn paths_are_normalized() {
    for (path, expected) in [
        ("/", "/"),
        ("*", "*"),
        ("/a/b/", "/a/b/"),
        // Dot segments (RFC 3986 §5.2.4).
        ("/a/b/c/./../../g", "/a/g"),
        ("/./admin", "/admin"),
        ("/x/../admin", "/admin"),
        ("/../../admin", "/admin"),
        ("/a/.", "/a/"),
        ("/a/b/..", "/a/"),
        ("/..", "/"),
        ("/.well-known/..a/a../...", "/.well-known/..a/a../..."),
        // Escapes.
        ("/%61dmin", "/admin"),
        ("/%41%7a%30%2D%2e%5F%7e", "/Az0-._~"),
        ("/x/%2e%2E/admin", "/admin"),
        ("/x/.%2e/%2e/admin", "/admin"),
        ("/a%20b%3f%40%00", "/a%20b%3F%40%00"),
        ("/café/caf%c3%a9", "/caf%C3%A9/caf%C3%A9"),
        // Nothing is decoded twice.
        ("/%252e%252e/a", "/%252e%252e/a"),
        ("/%%32%46", "/%252F"),
        ("/100%/%4/%zz", "/100%25/%254/%25zz"),
        // Repeated slashes.
        ("//", "/"),
        ("//admin", "/admin"),
        ("/a///b//", "/a/b/"),
        ("/a//../b", "/b"),
        // Only some servers treat these as separators.
        ("/@scope%2fname", "/@scope%2Fname"),
        ("/a%5cb\\c", "/a%5Cb\\c"),
        ("/a/..%2fb", "/a/..%2Fb"),
        ("/a/..;/b;v=1", "/a/..;/b;v=1"),
        ("//x/%2e%2e//%61dmin/./a%2fb;c", "/admin/a%2Fb;c"),
    ] {
        assert_eq!(normalize(path), expected, "{path}");
        assert_eq!(normalize(expected), expected, "{path}");
    }
}

#[test]
fn the_path_of_an_absolute_form_target_is_normalized_without_its_host_and_query() {
    for (target, expected) in [
        ("http://a.test/x/../%61dmin?to=/../%61", "/admin"),
        ("HTTPS://a.test//admin", "/admin"),
        ("http://a.test/../b.test/admin", "/b.test/admin"),
        ("http://a.test?/../admin", "/"),
    ] {
        let mut head = Head::default();
        head.parse_request(format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes(), 1024).unwrap();
        assert_eq!(normalize(head.path()), expected, "{target}");
    }
}

#[test]
fn interpretations_cover_how_servers_resolve_a_path() {
    for (path, expected) in [
        ("/a/b", &["/a/b"][..]),
        ("/%61%20b", &["/a%20b"]),
        ("/a%2fb", &["/a%2Fb", "/a/b"]),
        ("/a%5cb", &["/a%5Cb", "/a/b"]),
        ("/a\\b", &["/a\\b", "/a/b"]),
        ("/a;x/b;y", &["/a;x/b;y", "/a/b"]),
        ("/a%3bx/b", &["/a%3Bx/b", "/a/b"]),
        ("/%40a", &["/%40a", "/@a"]),
        ("/a//b", &["/a/b", "/a//b"]),
        ("/a/../b", &["/b", "/a/../b"]),
        ("//a/b", &["/a/b", "//a/b", "/b"]),
        ("/a/..;/b", &["/a/..;/b", "/b", "/a/../b"]),
        ("/a/%2e%2e%2fb", &["/a/..%2Fb", "/b", "/a/../b"]),
        ("/a;x%2Fb/c", &["/a;x%2Fb/c", "/a;x/b/c", "/a/c", "/a/b/c"]),
        ("/a//../b//c", &["/b/c", "/a/../b/c", "/a/b//c", "/a//../b//c", "/a/b/c"]),
    ] {
        let mut found = Vec::new();
        for interpretation in interpretations(path).unwrap() {
            if !found.contains(&interpretation) {
                found.push(interpretation);
            }
        }
        assert_eq!(found, expected, "{path}");
    }
}

#[test]
fn the_work_for_one_path_is_bounded() {
    assert!(interpretations("//a%2F..%5Cb\\c;d%40").is_none());
    let long = "x".repeat(16_000);
    assert!(interpretations(&format!("/a%2Fb//c;d/{long}")).is_some());
    assert!(interpretations(&format!("/a%2Fb//c;d%40/{long}")).is_none());
}

#[test]
fn dot_segments_that_escape_the_root_are_found_in_every_encoding() {
    for (path, dots, escapes) in [
        ("/a/b..c/...", 0, false),
        ("/%252e%252e/a", 0, false),
        ("/a/../b", 1, false),
        ("/a/..%2Fb", 1, false),
        // These two have too many interpretations to check.
        ("/x/https%3A%2F%2Fh%2F.%2Fa;s=1", 1, false),
        ("/x/https%3A%2F%2Fh%2F..%2Fa;s=1", 1, true),
        ("/..", 1, true),
        ("/%2e%2e%2fa", 1, true),
        ("/..%5ca", 1, true),
        ("/..\\a", 1, true),
        ("/..;x/a", 1, true),
        ("/..%3Bx/a", 1, true),
        ("/a//../..", 2, true),
        ("/;x/..", 1, true),
        ("/a%2Fb/..\\..\\c", 2, true),
    ] {
        assert_eq!((count_dot_segments(path), escapes_root(path)), (dots, escapes), "{path}");
    }
}

#[test]
fn a_character_in_a_prefix_equals_its_escape() {
    for (path, prefix, rest) in [
        ("/%761/a%2fb", "/v1", Some("/a%2fb")),
        ("/%40admin/x", "/@admin", Some("/x")),
        ("/café/x", "/caf%C3%A9", Some("/x")),
        ("/a%2fb", "/a%2Fb", Some("")),
        ("/a%2Fb", "/a/b", None),
        ("/a/b", "/a%2Fb", None),
        ("/é", "/%C3", None),
        ("/a", "/ab", None),
    ] {
        assert_eq!(strip_prefix(path, prefix), rest, "{path} {prefix}");
    }
}
