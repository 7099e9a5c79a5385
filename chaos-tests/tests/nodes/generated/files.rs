//! The certificates, passwords and filter modules that generated specs refer to.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::{Arc, LazyLock},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_chaos_tests::wasm::noop_filter;
use flotilla_test_tls::{Cert, client_config, provider, roots, server_config};
use jsonwebtoken::{EncodingKey, Header};
use rustls::{ClientConfig, server::WebPkiClientVerifier};
use serde_json::json;
use tokio_rustls::TlsAcceptor;

use super::lab::{HOST, OTHER_HOST};
use crate::oidc::provider::CLIENT_SECRET;

/// The files that `app apply` reads from the directory of a spec.
pub(super) static BESIDE_SPEC: LazyLock<BTreeMap<&str, Vec<u8>>> = LazyLock::new(|| {
    BTreeMap::from([
        ("sorry.html", b"<h1>Sorry</h1>".to_vec()),
        ("www/index.html", b"<h1>A bundle</h1>".to_vec()),
        ("idle.wasm", noop_filter(&[])),
        ("copy.wasm", filter(COPY)),
        ("trap.wasm", filter(TRAP)),
    ])
});

/// Reads each piece of a body, and writes it back unchanged.
const COPY: &str = r#"
    (func $copy (param $body i32) (param $size i32) (result i32)
      (if (local.get $size) (then
        (drop (call $get (local.get $body) (i32.const 0) (local.get $size) (i32.const 0) (i32.const 4)))
        (drop (call $set (local.get $body) (i32.const 0) (local.get $size) (i32.load (i32.const 0)) (i32.load (i32.const 4))))))
      (i32.const 0))
    (func (export "proxy_on_request_body") (param i32 i32 i32) (result i32) (call $copy (i32.const 0) (local.get 1)))
    (func (export "proxy_on_response_body") (param i32 i32 i32) (result i32) (call $copy (i32.const 1) (local.get 1)))"#;
const TRAP: &str =
    r#"(func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) unreachable)"#;

pub(super) struct Keys {
    pub acceptor: TlsAcceptor,
    pub with_certificate: ClientConfig,
    pub without_certificate: ClientConfig,
    /// Offers only TLS 1.2.
    pub old_client: ClientConfig,
    pub token: String,
}

pub(super) fn create(directory: &Path) -> Keys {
    let write = |name: &str, content: &str| fs::write(directory.join(name), content).unwrap();
    let ca = Cert::ca("generated tests");
    let (server, client) = (ca.issue(&[HOST, OTHER_HOST, "localhost", "127.0.0.1"]), ca.issue(&["ann"]));
    let token_key = [7; 32];
    write("ca.pem", &ca.pem());
    fs::create_dir(directory.join("www")).unwrap();
    write("www/index.html", "<h1>A file</h1>");
    write("server.pem", &server.pem_with_key());
    write("client.pem", &client.pem_with_key());
    write("users", &format!("ann:{}\n", bcrypt::hash("sesame", 4).unwrap()));
    write("keys", "sesame-0123456789abcdef\n");
    write("client-secret", CLIENT_SECRET);
    write(
        "jwks.json",
        &json!({ "keys": [{ "kty": "oct", "k": URL_SAFE_NO_PAD.encode(token_key) }] }).to_string(),
    );

    let roots = roots(&ca.pem());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).allow_unauthenticated();
    let mut target = server_config(&server, verifier.build().unwrap());
    // HTTP/1.1 comes first, so that a feature decides whether the proxy uses HTTP/2.
    target.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    let old =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&rustls::ALL_VERSIONS[1..]);
    let claims = json!({ "sub": "ann", "aud": "shop", "exp": u32::MAX });
    Keys {
        acceptor: Arc::new(target).into(),
        with_certificate: client_config(roots.clone(), Some(&client)),
        without_certificate: client_config(roots.clone(), None),
        old_client: old.unwrap().with_root_certificates(roots).with_no_client_auth(),
        token: jsonwebtoken::encode(
            &Header::default(),
            &claims,
            &EncodingKey::from_secret(&token_key).unwrap(),
        )
        .unwrap(),
    }
}

/// Returns a proxy-wasm module whose allocator grows the memory to fit one buffer at a time.
fn filter(functions: &str) -> Vec<u8> {
    let module = format!(
        r#"(module
        (import "env" "proxy_get_buffer_bytes" (func $get (param i32 i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_set_buffer_bytes" (func $set (param i32 i32 i32 i32 i32) (result i32)))
        (memory (export "memory") 1)
        (func (export "proxy_abi_version_0_2_1"))
        (func (export "proxy_on_memory_allocate") (param $size i32) (result i32) (local $missing i32)
          (local.set $missing (i32.sub (i32.add (i32.shr_u (local.get $size) (i32.const 16)) (i32.const 2)) (memory.size)))
          (if (i32.gt_s (local.get $missing) (i32.const 0)) (then
            (if (i32.lt_s (memory.grow (local.get $missing)) (i32.const 0)) (then unreachable))))
          (i32.const 1024))
        {functions})"#
    );
    wat::parse_str(module).unwrap()
}
