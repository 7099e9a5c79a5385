//! A setting that is written has an effect, also if its value is the default.

use flotilla_spec::{AppSpec, CheckKind, Format, RedirectHttps, Tls, file_to_toml, parse};

fn stored(listen: &str, more: &str) -> AppSpec {
    let text = format!("[[app]]\nname = 'web'\nlisten = [{listen}]\ntargets = ['a:1']\n{more}");
    let apps = parse(&text, Format::Toml).unwrap();
    assert_eq!(parse(&file_to_toml(&apps), Format::Toml).unwrap(), apps);
    AppSpec::from_stored(&apps[0].to_stored()).unwrap()
}

#[test]
fn a_listener_can_turn_the_apps_redirect_off() {
    let listen = "'http:80', { port = 81, protocol = 'http', redirect_https = false }, 'https:443'";
    let spec = stored(listen, "redirect_https = true");
    assert_ne!(spec.listen[0].redirect_https, RedirectHttps::Off);
    assert_eq!(spec.listen[1].redirect_https, RedirectHttps::Off);
}

#[test]
fn a_tcp_port_keeps_the_alpn_list_of_http() {
    let is_set = |listen, more| stored(listen, more).listen[0].tls != Some(Tls::default());
    assert!(is_set("{ port = 443, tls.alpn = ['h2', 'http/1.1'] }", ""));
    assert!(is_set("'tls:443'", "tls.alpn = ['h2', 'http/1.1']"));
    assert!(!is_set("'tls:443'", "") && !is_set("'https:443'", "tls.alpn = ['h2', 'http/1.1']"));
}

#[test]
fn a_written_path_makes_an_http_check() {
    for (check, expected) in [
        ("{ path = '/' }", CheckKind::Http),
        ("{ path = '/', type = 'auto' }", CheckKind::Http),
        ("{ method = 'GET' }", CheckKind::Http),
        ("'/'", CheckKind::Http),
        ("{ fall = 1 }", CheckKind::Auto),
    ] {
        assert_eq!(stored("'http:80'", &format!("check = {check}")).check.kind, expected, "{check}");
        let spec = stored("'http:80'", &format!("pool.b = {{ targets = ['b:1'], check = {check} }}"));
        assert_eq!(spec.pool["b"].check.as_ref().unwrap().kind, expected, "{check}");
    }
}
