//! The TLS parameters of the benchmarks. They are fixed, because a system's OpenSSL configuration may prefer a key
//! exchange that costs several times as much, which would burden only the proxies that use OpenSSL.

use std::{
    fs,
    process::{Command, Stdio},
};

use tempfile::NamedTempFile;

pub(crate) const KEY_EXCHANGE: &str = "X25519";
pub(crate) const CIPHER: &str = "TLS_AES_128_GCM_SHA256";

/// Writes a file for `OPENSSL_CONF` that allows only the benchmark's key exchange and cipher.
pub(crate) fn openssl_config() -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    let sections =
        "openssl_conf = init\n[init]\nssl_conf = ssl\n[ssl]\nsystem_default = defaults\n[defaults]";
    fs::write(&file, format!("{sections}\nGroups = {KEY_EXCHANGE}\nCiphersuites = {CIPHER}\n")).unwrap();
    file
}

/// Performs a TLS handshake with a proxy, and panics unless it negotiates the benchmark's key exchange and cipher.
pub(crate) fn assert_parameters(port: u16) {
    let arguments = ["s_client", "-brief", "-connect", &format!("127.0.0.1:{port}")];
    let output = Command::new("openssl").args(arguments).stdin(Stdio::null()).output().unwrap();
    let summary = String::from_utf8_lossy(&output.stderr);
    let is_expected = summary.contains(&format!("Temp Key: {KEY_EXCHANGE},")) && summary.contains(CIPHER);
    assert!(is_expected, "expected {KEY_EXCHANGE} and {CIPHER}, but the handshake gave:\n{summary}");
}
