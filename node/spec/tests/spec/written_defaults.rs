//! A setting that is written has an effect or is reported, also if its value is the default.

use flotilla_spec::{
    AppSpec, Format, RedirectHttps, Source, Specs, Tls, file_to_toml, parse, parse_specs, warnings,
};

fn read(listen: &str, more: &str) -> Result<Specs, String> {
    let text = format!("[[app]]\nname = 'web'\nlisten = [{listen}]\ntargets = ['a:1']\n{more}");
    parse_specs(&[Source { name: "", text: &text, format: Format::Toml }])
        .map_err(|errors| errors[0][0].message.clone())
}

fn stored(listen: &str, more: &str) -> AppSpec {
    let apps = read(listen, more).unwrap().apps;
    assert_eq!(parse(&file_to_toml(&apps), Format::Toml).unwrap(), apps);
    AppSpec::from_json(&apps[0].to_json()).unwrap()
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
fn a_setting_without_effect_is_reported() {
    let own = "{ port = 443, protocol = 'http', tls.http3 = true }";
    for (listen, more, expected) in [
        (own, "tls.client_ca = 'staff'", "error: `client_ca` has no effect"),
        (own, "tls.min_version = '1.3'", "the `tls` of"),
        (&format!("{own}, 'https:444'"), "tls.client_ca = 'staff'", "the `tls` of"),
        (&format!("{own}, 'https:444'"), "tls.min_version = '1.3'", ""),
        (
            "'https:443', { port = 444, tls.min_version = '1.2' }",
            "tls.min_version = '1.3'",
            "the `tls` of `tls:444` has only default values",
        ),
        ("'https:443'", "tls.client_auth = 'require'", "error: `client_auth` has no effect"),
        ("{ port = 443, tls.client_auth = 'require' }", "", "error: `client_auth` has no effect"),
        ("'https:443'", "tls = { client_auth = 'require', client_ca = 'staff' }", ""),
        ("'http:80'", "balance.hash_on = 'client_ip'", "`p2c` does not hash"),
        ("'http:80'", "balance = { policy = 'maglev', hash_on = 'client_ip' }", ""),
        ("'http:80'", "cache.key.template = '{cookie.logged_in_*}'", "error: it has braces"),
        ("'http:80'", "cache.key.headers = ['a']\nroute = [{ cache = {} }]", "the `cache` of route"),
        (
            "'http:80'",
            "cache.key.headers = ['a']\nroute = [{ cache.key.cookies = ['b'] }]",
            "the `cache` of route",
        ),
        ("'http:80'", "cache.key.headers = ['a']\nroute = [{ cache.key.headers = ['a'] }]", ""),
        ("'http:80'", "retry.on = [503]", "`retry.on`"),
        ("'http:80'", "retry = { on = [503], attempts = 2 }", ""),
    ] {
        let found = match read(listen, more) {
            Ok(specs) => {
                specs.warnings.into_iter().map(|(_, text)| text).chain(warnings(&specs.apps[0])).collect()
            }
            Err(error) => format!("error: {error}"),
        };
        assert!(found.starts_with(expected) && found.is_empty() == expected.is_empty(), "{more}: {found}");
    }
}
