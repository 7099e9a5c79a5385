use aws_lc_rs::hmac;
use serde_json::{Value, json};

use super::*;

pub(crate) const SECRET: &str = "s3cret: +/&é";

/// Signs a token with HMAC-SHA-256, whatever its header says.
pub(crate) fn sign(header: &Value, claims: &Value, secret: &str) -> String {
    let [header, claims] = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let message = format!("{header}.{claims}");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), message.as_bytes());
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
}

/// Returns a valid ID token and its key, from the output of `testdata/tokens.mjs`.
pub(crate) fn example(name: &str) -> (String, Value) {
    let examples: Value = serde_json::from_str(include_str!("../../testdata/tokens.json")).unwrap();
    (examples[name]["token"].as_str().unwrap().to_owned(), examples[name]["key"].clone())
}

#[test]
fn a_token_has_three_parts_of_which_two_are_objects() {
    let object = URL_SAFE_NO_PAD.encode(r#"{"alg":"HS256"}"#);
    let array = URL_SAFE_NO_PAD.encode(r#"["HS256",null,null,null,null,null]"#);
    let claims = |token: &str| {
        let token = token.replace("{}", &object).replace("[]", &array);
        Jwt::parse_lenient(&token).ok()?.claims::<Value>()
    };
    assert!(claims("{}.{}.").is_some());
    for token in ["", "{}.{}", "{}.{}.{}.", "{}.{}.{}.{}.{}", "[].{}.", "{}.[].", "{}.!.", "{}.{}.!"] {
        assert_eq!(claims(token), None, "{token}");
    }
}

#[test]
fn only_a_provider_may_pad_a_token() {
    let token = example("HS256").0 + "=";
    assert_eq!(Jwt::parse(&token).err(), Some(ParseError::Malformed));
    assert_eq!(KeySet::of_secret(SECRET).verify(&Jwt::parse_lenient(&token).unwrap()), Ok(()));
}

#[test]
fn a_token_without_a_key_id_is_tried_with_a_limited_number_of_keys() {
    let key = |number: u8| json!({ "kty": "oct", "k": URL_SAFE_NO_PAD.encode(number.to_string()) });
    let document = json!({ "keys": (1..=17).map(key).collect::<Vec<_>>() });
    let keys = KeySet::parse(document.to_string().as_bytes()).unwrap();
    let verify =
        |secret| keys.verify(&Jwt::parse(&sign(&json!({ "alg": "HS256" }), &json!({}), secret)).unwrap());
    assert_eq!(["16", "17"].map(verify), [Ok(()), Err(SignatureError::UnknownKey)]);
}
