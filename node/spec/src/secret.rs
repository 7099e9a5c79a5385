//! Detects and masks secrets in text. A spec is replicated, stored, printed and logged, so its contents are widely
//! visible. A private key in a spec is therefore rejected, and no message echoes it.

use std::{borrow::Cow, sync::LazyLock};

use regex::Regex;
use serde_json::Value;

use crate::{Diagnostic, diagnostic::WRONG_VALUE, validate::Violation};

mod redact;
mod references;

pub use redact::redact;
pub(crate) use references::is_reference;
pub use references::{header_secrets, secrets};

/// Matches a private key in PEM (RFC 7468), complete or truncated, or as bare base64. A bare key is recognised by its
/// first bytes: keys, unlike certificates, are an ASN.1 sequence that begins with a version (PKCS #1, PKCS #8, SEC 1).
/// Repeating the Unicode class `\w` would make the pattern slow to compile, which every command does.
const PRIVATE_KEY: &str = r"(?s:BEGIN [A-Z0-9 ]*PRIVATE KEY.*?(?:END [A-Z0-9 ]*PRIVATE KEY|\z))|M(?:II[[:word:]+/]{2}[AQgw]IBA[A-D]|I[E-H][[:word:]+/]AgE[AB]|[A-H][[:word:]+/]CAQ[AE])(?:[[:word:]+/=]|\s|\\[nr]){16,}";
/// Matches a password hash as crypt(3), `htpasswd` and LDAP write it.
const HASH: &str = r#"\$(?:2[abxy]|apr1|[1567y]|argon2\w*)\$[^\s"',:]{8,}|\{S?SHA\}[[:word:]+/=]{20,}"#;
/// Names of the free-text fields of an app spec, in which PEM certificates and signatures are allowed.
const FREE_TEXT_FIELDS: [&str; 3] = ["body", "description", "labels"];

static PRIVATE_KEY_REGEX: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(PRIVATE_KEY).expect("the pattern is valid"));
static SECRET_REGEX: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(&format!("{PRIVATE_KEY}|{HASH}")).expect("the patterns are valid"));

/// Replaces every byte of private keys and password hashes in a text by an asterisk. Lines and lengths stay the same.
pub fn mask(text: &str) -> Cow<'_, str> {
    SECRET_REGEX.replace_all(text, |found: &regex::Captures<'_>| {
        let hidden =
            |letter: char| if letter == '\n' { "\n".to_owned() } else { "*".repeat(letter.len_utf8()) };
        found[0].chars().map(hidden).collect::<String>()
    })
}

/// Matches credentials other than keys and hashes: HTTP authorization values, user info in URLs, JWTs, cluster tokens,
/// values of fields and parameters with names like `password`, and query strings.
const CREDENTIAL: &str = r#"(?i:\b(?:bearer|basic)\s+)[\w.~+/=-]{6,}|\beyJ[\w-]{6,}\.[\w-]+\.[\w-]*|\bflotilla-[0-9a-f]{8,}-[0-9a-f]{8,}|://[^/\s"@]+@|\?[\w%.~+-]+=[^\s"']*|(?i:["']?[\w-]*(?:authorization|cookie|password|passwd|secret|api[-_]?key|token)[\w-]*["']?\s*[:=]\s*)"[^"]+""#;

static CREDENTIAL_REGEX: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&format!("{PRIVATE_KEY}|{HASH}|{CREDENTIAL}")).expect("the patterns are valid")
});

/// Replaces everything that might be a credential with asterisks, in text that is shared with third parties. It may
/// also replace harmless text, such as a file name in a field named `secret`.
pub fn scrub(text: &str) -> Cow<'_, str> {
    CREDENTIAL_REGEX.replace_all(text, "***")
}

/// Searches a spec in canonical JSON for a private key, or for PEM data outside the free-text fields.
pub(crate) fn find_inline_pem(spec: &[u8]) -> Option<Violation> {
    let text = std::str::from_utf8(spec).ok()?;
    if !text.contains("-----BEGIN ") && !PRIVATE_KEY_REGEX.is_match(text) {
        return None;
    }
    let (mut path, root) = (String::new(), serde_json::from_slice(spec).ok()?);
    let is_key = find(&root, &mut path, false)?;
    Some(if is_key { private_key_violation(path) } else { inline_pem_violation(path) })
}

/// Finds the first private key or misplaced PEM data in a JSON value, and stores its location in `path`. Returns
/// `Some(true)` for a private key, `Some(false)` for other PEM data, and `None` if there is neither.
fn find(value: &Value, path: &mut String, is_free_text: bool) -> Option<bool> {
    let length = path.len();
    match value {
        Value::String(text) if PRIVATE_KEY_REGEX.is_match(text) => return Some(true),
        Value::String(text) if !is_free_text && text.contains("-----BEGIN ") => return Some(false),
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                *path += &format!("[{index}]");
                if let Some(found) = find(item, path, is_free_text) {
                    return Some(found);
                }
                path.truncate(length);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                if PRIVATE_KEY_REGEX.is_match(name) {
                    return Some(true);
                }
                *path += if length == 0 { "" } else { "." };
                *path += name;
                if let Some(found) =
                    find(field, path, is_free_text || FREE_TEXT_FIELDS.contains(&name.as_str()))
                {
                    return Some(found);
                }
                path.truncate(length);
            }
        }
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
    None
}

/// Message for a value that is not a bcrypt hash. Such a value is most likely the plaintext password.
pub(crate) const NOT_BCRYPT_MESSAGE: &str = "this is not a bcrypt hash of 60 characters";
const PRIVATE_KEY_MESSAGE: &str =
    "the spec contains a private key, which would be visible to every node and every user who can read it";
const PRIVATE_KEY_HELP: &str = "store it in a file on each node and refer to that: `{ cert = \"/etc/tls/web.pem\", key = \"/etc/tls/web.key\" }`";

fn private_key_violation(path: String) -> Violation {
    Violation {
        path,
        code: WRONG_VALUE,
        message: PRIVATE_KEY_MESSAGE.to_owned(),
        help: Some(PRIVATE_KEY_HELP.to_owned()),
    }
}

fn inline_pem_violation(path: String) -> Violation {
    let message = "expected a file name, found the contents of a file".to_owned();
    let help = "store it in a file on each node, and write the path of that file".to_owned();
    Violation { path, code: WRONG_VALUE, message, help: Some(help) }
}

/// Removes secrets from the error messages for an app spec file before they are shown. If the file's `text` contains a
/// private key, the only error returned is one about that key. Source lines that contain a secret, or a plaintext
/// password in place of a hash, are not quoted.
pub(crate) fn redact_diagnostics(text: &str, diagnostics: Vec<Diagnostic>) -> Vec<Diagnostic> {
    if diagnostics.is_empty() {
        return diagnostics;
    }
    if let Some(key) = PRIVATE_KEY_REGEX.find(text) {
        let before = &text[..key.start()];
        let line_start = before.rfind('\n').map_or(0, |end| end + 1);
        return vec![Diagnostic {
            code: WRONG_VALUE,
            message: PRIVATE_KEY_MESSAGE.to_owned(),
            help: Some(PRIVATE_KEY_HELP.to_owned()),
            span: None,
            line: before.matches('\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
        }];
    }
    let line_of = |at: usize| {
        let begin = text[..at].rfind('\n').map_or(0, |end| end + 1);
        begin..text[at..].find('\n').map_or(text.len(), |end| at + end)
    };
    let secrets: Vec<_> = SECRET_REGEX.find_iter(text).map(|secret| line_of(secret.start())).collect();
    let is_secret = |at: usize| {
        let next = secrets.partition_point(|line| line.end < at);
        secrets.get(next).is_some_and(|line| line.start <= at)
    };
    let masked = |text: String| mask(&text).into_owned();
    let hidden = |diagnostic: Diagnostic| Diagnostic {
        span: diagnostic
            .span
            .filter(|span| diagnostic.message != NOT_BCRYPT_MESSAGE && !is_secret(span.start)),
        message: masked(diagnostic.message),
        help: diagnostic.help.map(masked),
        ..diagnostic
    };
    diagnostics.into_iter().map(hidden).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AppSpec, Format, parse, validate};

    /// Private keys generated only for this test: a P-256 key in PKCS #8 and in SEC 1 format, and the beginning of an
    /// RSA key.
    const TEST_KEYS: [&str; 3] = [
        "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgVcB/UNPxalR9zDYAjQIfjojUDiQuGnSFrFEEzZPT/92hRANCAASc7UJtgnF/abqWM60T3XNJEzBv5ez9TdwKH0M6xpM2q+53wmsN/eYLdgtjgBd3DBmHtPilCkiFICXyaA8z9LkJ",
        "MHcCAQEEIFXAf1DT8WpUfcw2AI0CH46I1A4kLhp0haxRBM2T0//doAoGCCqGSM49AwEHoUQDQgAEnO1CbYJxf2m6ljOtE91zSRMwb+Xs/U3cCh9DOsaTNqvud8JrDf3mC3YLY4AXdwwZh7T4pQpIhSAl8mgPM/S5CQ==",
        "MIIEvQIBADANBgkqhkiG9w0BAQEFAASCBKcwggSjAgEAAoIBAQC7VJTUt9Us8cKj",
    ];

    #[test]
    fn a_private_key_in_a_spec_is_rejected_and_not_echoed() {
        for key in TEST_KEYS {
            let armoured = format!("-----BEGIN PRIVATE KEY-----\\n{key}\\n-----END PRIVATE KEY-----\\n");
            let truncated = format!("-----BEGIN PRIVATE KEY-----\\n{key}");
            for written in [key, &armoured, &truncated] {
                for field in [
                    format!("listen = [{{ port = 1, tls = {{ certificate = \"{written}\" }} }}]"),
                    format!(
                        "listen = [{{ port = 1, tls = {{ certificate = {{ cert = \"a\", key = \"{written}\" }} }} }}]"
                    ),
                    format!("listen = [1]\naccess = {{ basic = {{ file = \"{written}\" }} }}"),
                    format!("listen = [1]\naccess = {{ jwt = {{ jwks = \"{written}\" }} }}"),
                    format!("listen = [1]\ndescription = \"{written}\""),
                    format!("listen = [1]\nlabels = {{ \"{written}\" = \"a\" }}"),
                    // These have the wrong type, or are not even valid TOML.
                    format!("listen = \"{written}\""),
                    format!("balance = \"{written}\""),
                    format!("listen = [1]\nroute = \"\n{}\"", written.replace("\\n", "\n")),
                ] {
                    let text = format!("[[app]]\nname = \"web\"\ntargets = [\"a:1\"]\n{field}\n");
                    let diagnostics = parse(&text, Format::Toml).unwrap_err();
                    let shown = format!("{diagnostics:?}");
                    assert!(shown.contains("the spec contains a private key"), "{field}: {shown}");
                    assert!(diagnostics.iter().all(|one| one.span.is_none() && one.line >= 4), "{shown}");
                    assert!(!shown.contains(&key[12..40]), "{shown}");
                }
            }
            // The same keys in a spec that is submitted through the API.
            let spec =
                format!(r#"{{"name":"web","listen":[1],"access":{{"basic":{{"file":"{armoured}"}}}}}}"#);
            let violations = validate(&AppSpec::from_json(spec.as_bytes()).unwrap());
            assert_eq!((violations.len(), violations[0].path.as_str()), (1, "access.basic.file"));
            let error =
                AppSpec::from_json(format!(r#"{{"name":"web","listen":"{key}"}}"#).as_bytes()).unwrap_err();
            assert!(!error.to_string().contains(&key[12..40]), "{error}");
        }
    }

    #[test]
    fn a_line_with_a_password_is_not_shown() {
        let text = "[[app]]\nname = \"web\"\nlisten = [\"http:1\"]\ntargets = [\"a:1\"]\n[app.access.basic]\nrealm = \"\\\"\"\n\
                    [app.access.basic.users]\nann = \"hunter2\"\nbob = \"$2y$05$abcdefghijklmnop\"\n";
        let found = parse(text, Format::Toml).unwrap_err();
        let shown: Vec<_> = found.iter().map(|one| (one.line, one.span.is_some())).collect();
        assert_eq!(shown, [(6, true), (8, false), (9, false)]);
        assert!(!format!("{found:?}").contains("hunter2"));
    }

    #[test]
    fn a_certificate_is_allowed_in_free_text_but_not_as_a_file_name() {
        let certificate = r"-----BEGIN CERTIFICATE-----\nMIIBszCCAVmgAwIBAgIUQ\n-----END CERTIFICATE-----";
        let app = |more: &str| {
            parse(
                &format!("[[app]]\nname = \"web\"\nlisten = [1]\ntargets = [\"a:1\"]\n{more}\n"),
                Format::Toml,
            )
        };
        assert!(app(&format!("description = \"{certificate}\"")).is_ok());
        let diagnostics =
            app(&format!("access = {{ jwt = {{ jwks = \"a\", ca = \"{certificate}\" }} }}")).unwrap_err();
        assert_eq!(diagnostics[0].message, "expected a file name, found the contents of a file");
    }

    #[test]
    fn credentials_are_scrubbed_and_other_text_is_kept() {
        for (text, scrubbed) in [
            ("GET /cart?session=abc 200", "GET /cart*** 200"),
            (r#""Authorization": "Bearer abcdef123""#, "***"),
            ("sent Basic YW5uOmh1bnRlcjI= to b:1", "sent *** to b:1"),
            ("eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.c2ln is a token", "*** is a token"),
            ("flotilla-1f3a9c07aabbccdd-9c071f3a00112233", "***"),
            ("http://ann:hunter2@10.0.0.1/x", "http***10.0.0.1/x"),
            (r#"x-api-key = "s3cr3t", port = 80"#, "***, port = 80"),
            ("ann:$2y$05$abcdefghij", "ann:***"),
            (
                "app web serves on n1: 3 of 3, digest 0123456789ab",
                "app web serves on n1: 3 of 3, digest 0123456789ab",
            ),
        ] {
            assert_eq!(scrub(text), scrubbed);
        }
        for key in TEST_KEYS {
            assert!(!scrub(&format!("key: {key}")).contains(&key[12..40]));
        }
    }

    #[test]
    fn a_masked_text_keeps_its_lines_and_lengths() {
        for (text, masked) in [
            ("nothing to hide", "nothing to hide"),
            ("ann:$2y$05$abcdefghij\nbob", "ann:*****************\nbob"),
            ("{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=", "*********************************"),
            (
                "a BEGIN RSA PRIVATE KEY-\nü\n-END RSA PRIVATE KEY-",
                "a **********************\n**\n********************-",
            ),
            (
                "MIIBszCCAVmgAwIBAgIUQabcdefghij a certificate",
                "MIIBszCCAVmgAwIBAgIUQabcdefghij a certificate",
            ),
        ] {
            assert_eq!(mask(text), masked);
        }
    }
}
