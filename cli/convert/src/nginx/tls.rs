//! Converts the `ssl_*` directives of a server.

use super::{notes::Notes, server::Server, setup::Setup, syntax::Directive};
use crate::table::Table;

const TLS_1_2_CIPHERS: [&str; 6] = [
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-CHACHA20-POLY1305",
    "ECDHE-RSA-AES128-GCM-SHA256",
    "ECDHE-RSA-AES256-GCM-SHA384",
    "ECDHE-RSA-CHACHA20-POLY1305",
];
const GROUPS: [&str; 5] = ["X25519MLKEM768", "x25519", "prime256v1", "secp256r1", "secp384r1"];

/// Whether [`table`] returns `None`.
pub(super) fn is_left_out(server: &Server<'_>) -> bool {
    table(server, &Setup::new(""), &Notes::default()).is_none()
}

/// Returns the `tls` table of the server's listeners, or `None` if they must not accept connections.
pub(super) fn table(server: &Server<'_>, setup: &Setup, notes: &Notes) -> Option<Table> {
    let scope = &server.scope;
    if let Some(reject) = scope.enabled("ssl_reject_handshake") {
        // Without an app for a name, its handshake fails.
        if server.listeners.iter().any(|listener| listener.is_default) {
            notes.difference(reject, "a client without SNI is not rejected: it gets the certificate of another app on the port, and its requests go to the app of their `Host`");
        }
        return None;
    }
    let mut tls = certificates(server, setup, notes);
    if let Some(protocols) = scope.get("ssl_protocols") {
        if protocols.args == ["TLSv1.3"] {
            tls.set("min_version", "1.3");
        } else if !protocols.has("TLSv1.2") || !protocols.has("TLSv1.3") || protocols.args.len() > 2 {
            notes.difference(protocols, "TLS 1.2 and 1.3 are accepted, and no older version");
        }
    }
    if let Some(ciphers) = scope.get("ssl_ciphers").filter(|_| tls.get("min_version").is_none()) {
        let (supported, others) = partition(ciphers, &TLS_1_2_CIPHERS);
        let is_plain_list = others.iter().all(|name| name.starts_with('!') || name.contains(['-', '_']));
        if is_plain_list && (1..TLS_1_2_CIPHERS.len()).contains(&supported.len()) {
            tls.set("ciphers", supported);
        }
        if !others.is_empty() {
            notes.difference(ciphers, "TLS 1.2 has only the ECDHE suites with AES-GCM or ChaCha20, and `tls.ciphers` takes single names");
        }
    }
    if let Some(curves) = scope.get("ssl_ecdh_curve").filter(|curves| curves.arg(0) != "auto") {
        let (supported, others) = partition(curves, &GROUPS);
        if !supported.is_empty() {
            tls.set("groups", supported);
        }
        if !others.is_empty() {
            notes.difference(curves, "the groups are X25519MLKEM768, x25519, secp256r1 and secp384r1");
        }
    }
    if scope.is_off("http2") {
        tls.set("alpn", vec!["http/1.1"]);
    } else if !scope.directives().any(|directive| directive.name == "http2" || directive.has("http2"))
        && scope.directives().all(|directive| directive.name != "proxy_pass")
    {
        notes.difference(scope.block(), "clients can use HTTP/2 too, unless you set `tls.alpn`");
    }
    let Some(verify) = scope.enabled("ssl_verify_client") else { return Some(tls) };
    let Some(ca) = scope.get("ssl_client_certificate").filter(|_| verify.arg(0) != "optional_no_ca") else {
        notes.fails_closed(
            verify,
            "client certificates are always verified, so the TLS listeners are left out. Set `tls.client_ca`",
        );
        return None;
    };
    tls.set("client_ca", setup.secret(ca.arg(0)));
    if let Some(other) = scope.get("ssl_trusted_certificate").filter(|other| other.args != ca.args) {
        notes.difference(
            other,
            "nginx also accepts the clients of these CAs. Add them to the secret of `tls.client_ca`",
        );
    }
    if verify.arg(0) == "optional" {
        tls.set("client_auth", "optional");
    }
    if let Some(crl) = scope.get("ssl_crl") {
        tls.set("client_crl", setup.secret(crl.arg(0)));
    }
    notes.difference(
        verify,
        "a client without a valid certificate fails the handshake, instead of getting a 400",
    );
    Some(tls)
}

fn certificates(server: &Server<'_>, setup: &Setup, notes: &Notes) -> Table {
    let scope = &server.scope;
    if scope.get("acme_certificate").is_some() {
        return Table::new().with("acme", true);
    }
    let (certificates, keys) = (scope.all(&["ssl_certificate"]), scope.all(&["ssl_certificate_key"]));
    let is_file = |directive: &Directive| !directive.arg(0).contains(['$', ':']);
    let mut names = Vec::new();
    for (certificate, key) in certificates.into_iter().zip(keys) {
        if is_file(certificate) && is_file(key) {
            let label = server.hosts().into_iter().next().unwrap_or("default".to_owned());
            names.push(setup.certificate(&label, certificate.arg(0), key.arg(0)));
        } else {
            notes.difference(certificate, "the certificate is chosen by SNI among those of the cluster. Add each with `flotilla cert import`");
        }
    }
    match names.as_slice() {
        [] => Table::new(),
        [name] => Table::new().with("certificate", name.as_str()),
        _ => Table::new().with("certificate", names),
    }
}

/// Splits an OpenSSL list into the supported names and the others.
fn partition<'a>(directive: &'a Directive, supported: &[&str]) -> (Vec<&'a str>, Vec<&'a str>) {
    let names = directive.arg(0).split([':', ' ', ',']).filter(|name| !name.is_empty());
    names.partition(|name| supported.iter().any(|known| known.eq_ignore_ascii_case(name)))
}
