use flotilla_test_tls::Cert;

use super::*;

/// Generates a self-signed test certificate and its key, in PEM as openssl writes them.
fn pair() -> (String, String) {
    let cert = Cert::self_signed(&["shop.test"]);
    (cert.pem(), cert.key_pem())
}

/// Returns the type and starting line number of each object in a PEM or DER file, or the parse error.
fn parse_kinds(text: impl AsRef<[u8]>) -> Result<Vec<(Kind, usize)>, String> {
    let found = parse_items(&watch::strip_bom(text.as_ref().to_vec())).map_err(|error| error.to_string())?;
    Ok(found.iter().map(|item| (item.kind, item.line)).collect())
}

#[test]
fn the_whole_file_is_parsed_in_any_encoding_or_layout() {
    let ((a, key), (b, _)) = (pair(), pair());
    let plain = format!("{a}{b}{key}");
    let expected: Vec<_> =
        parse_items(plain.as_bytes()).unwrap().into_iter().map(|item| (item.kind, item.der)).collect();
    assert_eq!(
        expected.iter().map(|one| one.0).collect::<Vec<_>>(),
        [Kind::Certificate, Kind::Certificate, Kind::Key]
    );
    let utf16 = |begin: [u8; 2], unit: fn(u16) -> [u8; 2]| {
        begin.into_iter().chain(plain.encode_utf16().flat_map(unit)).collect::<Vec<u8>>()
    };
    let indented: String = plain.lines().map(|line| format!("   \t{line}  \n")).collect();
    let described = format!(
        "Certificate:\n  Data: - the one of END users\n{a}\n\nBag Attributes\n  a: b\n{b}# key\n{key}\nthe end"
    );
    for (case, text) in [
        ("a byte-order mark", format!("\u{feff}{plain}").into_bytes()),
        ("UTF-16", utf16([0xff, 0xfe], u16::to_le_bytes)),
        ("UTF-16, big-endian", utf16([0xfe, 0xff], u16::to_be_bytes)),
        ("CRLF", plain.replace('\n', "\r\n").into_bytes()),
        ("CR", plain.replace('\n', "\r").into_bytes()),
        ("one line", plain.replace('\n', " ").into_bytes()),
        ("one line with escaped line breaks", plain.replace('\n', "\\n").into_bytes()),
        ("nothing between its lines", plain.replace('\n', "").into_bytes()),
        ("no line end between two files", format!("{}{}{key}", a.trim_end(), b.trim_end()).into_bytes()),
        ("indented", indented.into_bytes()),
        ("text around it", described.into_bytes()),
        ("without padding", plain.replace('=', "").into_bytes()),
        (
            "legacy labels",
            plain
                .replace("N CERTIFICATE", "N X509 CERTIFICATE")
                .replace("D CERT", "D X509 CERT")
                .into_bytes(),
        ),
        ("wrong labels", plain.replace("CERTIFICATE", "PRIVATE KEY").into_bytes()),
    ] {
        let read = parse_items(&watch::strip_bom(text)).unwrap_or_else(|error| panic!("{case}: {error}"));
        let read: Vec<_> = read.into_iter().map(|item| (item.kind, item.der)).collect();
        assert!(read == expected, "{case}");
    }
    let der = expected[2].1.reveal();
    assert_eq!(parse_kinds(der), Ok(vec![(Kind::Key, 1)]), "a file in DER");
    assert_eq!(parse_kinds(expected[0].1.reveal()), Ok(vec![(Kind::Certificate, 1)]));
}

#[test]
fn a_malformed_block_is_reported_with_its_line_and_never_skipped() {
    let ((a, key), (b, _)) = (pair(), pair());
    let second = a.lines().count() + 1;
    let error_at = |line: usize, cause: &str| Err(format!("line {line}: {cause}"));
    let line = |text: &str, number: usize| text.lines().nth(number).unwrap().to_owned();
    let without = |text: &str, number: usize| text.replacen(&format!("{}\n", line(text, number)), "", 1);
    let last = b.lines().count() - 1;
    const NO_END: &str = "PEM block has no END line: the file is truncated or corrupt";
    const MISSING: &str = "PEM block is incomplete";
    const DASHES: &str = "malformed BEGIN or END line: expected five ASCII dashes at each end";
    for (case, text, expected) in [
        ("truncated", format!("{a}{}", &b[..200]), error_at(second, NO_END)),
        ("an END line missing", format!("{a}{}{key}", without(&b, last)), error_at(second, NO_END)),
        ("a line missing", format!("{a}{}", without(&b, 3)), error_at(second, MISSING)),
        (
            "a BEGIN line missing",
            format!("{a}{}", without(&b, 0)),
            error_at(second + last - 1, "END line without a BEGIN line: the PEM block is incomplete"),
        ),
        (
            "another END line",
            format!("{a}{}", b.replace("END CERT", "END PRIVATE KEY")),
            error_at(second, "the END line of this PEM block has a different label or is truncated"),
        ),
        ("a dash missing", format!("{a}{}", &b[1..]), error_at(second, DASHES)),
        ("dashes of a word processor", b.replace("-----", "\u{2014}\u{2014}-"), error_at(1, DASHES)),
        (
            "an invalid character",
            format!("{a}{}", b.replacen(&line(&b, 2), "&quot;", 1)),
            error_at(second + 2, "invalid base64 character in PEM block"),
        ),
        ("empty", " \n".to_owned(), error_at(1, "the file is empty")),
        (
            "something else",
            "<html>".to_owned(),
            error_at(1, "not a PEM file: expected a `-----BEGIN CERTIFICATE-----` line or a private key"),
        ),
    ] {
        assert_eq!(parse_kinds(text), expected, "{case}");
    }
}

#[test]
fn errors_name_the_content_that_was_found_and_give_a_hint() {
    let (certificate, key) = pair();
    let armoured = |label: &str| format!("-----BEGIN {label}-----\nMAA=\n-----END {label}-----\n");
    let legacy = String::from(
        "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----\n",
    );
    for (text, no_certificate, no_key) in [
        (key.clone(), "are the two files swapped?", ""),
        (certificate, "", "found a certificate but no private key"),
        (armoured("ENCRYPTED PRIVATE KEY"), "no certificate", "is encrypted"),
        (legacy, "no certificate", "`openssl pkey -in web.pem -out FILE`"),
        (armoured("OPENSSH PRIVATE KEY"), "no certificate", "ssh-keygen"),
        (armoured("CERTIFICATE REQUEST"), "a certificate signing request", "no private key"),
        (armoured("PKCS7"), "openssl pkcs7 -print_certs", "openssl pkcs12"),
        (armoured("PUBLIC KEY"), "no certificate", "found a public key"),
        // The parameters that openssl writes before an EC key.
        (format!("{}{key}", armoured("EC PARAMETERS")), "found a private key", ""),
    ] {
        let pem = Pem::parse(Path::new("web.pem"), &Secret::new(text.into_bytes())).unwrap();
        for (result, expected) in
            [(pem.certificates().map(drop), no_certificate), (pem.keys().map(drop), no_key)]
        {
            match result {
                Ok(()) => assert_eq!(expected, ""),
                Err(error) => assert!(!expected.is_empty() && error.contains(expected), "{error}"),
            }
        }
    }
}
