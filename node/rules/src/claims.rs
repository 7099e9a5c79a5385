//! The claims of a verified JWT, for `require` rules and `{claim.NAME}` placeholders. Pure.

use std::{borrow::Cow, cell::OnceCell, collections::BTreeMap, sync::Arc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Map, Value, from_slice};

/// The claims of a request's verified JWT; none by default. The payload is parsed only if a claim is looked up.
#[derive(Clone, Default)]
pub struct Claims {
    token: String,
    payload: OnceCell<Value>,
    /// If these are the claims of a route's check: those of the app's, and the headers that read them.
    of_app: Option<(Box<Claims>, Arc<[String]>)>,
}

impl Claims {
    pub fn of_verified(token: String) -> Claims {
        Claims { token, ..Claims::default() }
    }

    pub fn of_login(payload: Value) -> Claims {
        Claims { payload: OnceCell::from(payload), ..Claims::default() }
    }

    /// Replaces the claims of an earlier check, except in `app_headers`.
    pub fn after(self, earlier: Option<Claims>, app_headers: &Arc<[String]>) -> Claims {
        let earlier = earlier.filter(|_| !app_headers.is_empty());
        Claims { of_app: earlier.map(|earlier| (Box::new(earlier), Arc::clone(app_headers))), ..self }
    }

    pub fn of_app(&self) -> Option<&Claims> {
        self.of_app.as_ref().map(|(claims, _)| &**claims)
    }

    pub(crate) fn for_header(&self, name: &str) -> &Claims {
        match &self.of_app {
            Some((claims, headers)) if headers.iter().any(|header| header == name) => claims.for_header(name),
            Some(_) | None => self,
        }
    }

    /// Whether each JWT claim named in `required` has one of the values accepted for it. `scope` and `scp` are treated
    /// as space-separated lists (RFC 8693 §4.2).
    pub fn satisfy(&self, required: &BTreeMap<String, Vec<String>>) -> bool {
        required.iter().all(|(name, accepted)| {
            let is_accepted = |value: &str| accepted.iter().any(|accepted| accepted == value);
            self.values(name).any(|value| match name.as_str() {
                "scope" | "scp" => value.split(' ').any(is_accepted),
                _ => is_accepted(&value),
            })
        })
    }

    /// Returns a claim as a header value, with commas between the items of a list. It is empty if the claim is missing
    /// or has control characters, which could start another header.
    pub fn header_value(&self, name: &str) -> String {
        let is_list = self.claim(name).is_some_and(Value::is_array);
        // The target would read the group `a,admin` as two groups.
        let escape =
            |value: Cow<'_, str>| if is_list { value.replace(',', "%2C") } else { value.into_owned() };
        // It would also read `admin ` as `admin`.
        let exact = self.values(name).filter(|value| value.trim_ascii().len() == value.len());
        let value = exact.map(escape).collect::<Vec<_>>().join(",");
        if value.chars().any(char::is_control) { String::new() } else { value }
    }

    fn claim(&self, name: &str) -> Option<&Value> {
        let payload = self.payload.get_or_init(|| {
            let json = self.token.split('.').nth(1).and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
            Value::Object(flotilla_oidc::without_unverified_email(parse_members(&json.unwrap_or_default())))
        });
        flotilla_oidc::find_claim(payload, name)
    }

    /// Returns the text of a JWT claim, or of each of its items if it is a list.
    fn values(&self, name: &str) -> impl Iterator<Item = Cow<'_, str>> {
        let items = self
            .claim(name)
            .map_or(&[][..], |claim| claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice));
        items.iter().filter_map(|item| match item {
            Value::String(text) => Some(text.as_str().into()),
            // An integer beyond 64 bits has been rounded, and may now equal that of another user.
            Value::Number(number) if number.is_f64() && number.as_f64()?.abs() >= 2_f64.powi(53) => None,
            Value::Bool(_) | Value::Number(_) => Some(item.to_string().into()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        })
    }
}

/// Parses each member of a verified JSON object on its own. A value that [`Value`] cannot hold, such as half of a surrogate
/// pair, becomes an empty object, which matches no rule and fills no header.
fn parse_members(mut json: &[u8]) -> Map<String, Value> {
    let mut next = move || {
        let after_separator = json.trim_ascii_start().get(1..)?;
        let mut values = Deserializer::from_slice(after_separator).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        json = &after_separator[values.byte_offset()..];
        Some(from_slice(&after_separator[..values.byte_offset()]).unwrap_or(Value::Object(Map::new())))
    };
    std::iter::from_fn(|| Some((next()?.as_str()?.to_owned(), next()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims() -> Claims {
        let payload = r#"{"sub": "ann", "name": "Ann Admin", "scope": "read write", "verified": true, "level": 3,
            "email": "a@b", "email_verified": false,
            "realm": {"roles": ["staff", "ops"]}, "groups": ["cn=a,admin", "b"], "https://a.example/team": "shop", "note": "a\r\nx-admin: 1"}"#;
        Claims::of_verified(format!("header.{}.signature", URL_SAFE_NO_PAD.encode(payload)))
    }

    #[test]
    fn a_rule_needs_one_of_its_values() {
        for (name, accepted, is_satisfied) in [
            ("sub", "bob,ann", true),
            ("scope", "write", true),
            ("realm.roles", "ops", true),
            ("https://a.example/team", "shop", true),
            ("verified", "true", true),
            ("level", "3", true),
            ("email", "a@b", false),
            ("sub", "an", false),
            ("name", "Admin", false),
            ("realm", "staff", false),
            ("missing", "", false),
        ] {
            let required =
                BTreeMap::from([(name.to_owned(), accepted.split(',').map(str::to_owned).collect())]);
            assert_eq!(claims().satisfy(&required), is_satisfied, "{name} = {accepted}");
        }
    }

    #[test]
    fn different_claims_never_reach_a_target_as_the_same_value() {
        let numbers = (50..80).flat_map(|bits| [0, 1, -1].map(|step| (1_i128 << bits) + step));
        let numbers = numbers.flat_map(|number| [number, -number]).map(|number| number.to_string());
        let texts = ["a", "a ", " a", "a\t", "a b"].map(|text| format!("{text:?}"));
        let mut received = std::collections::BTreeSet::new();
        for sub in numbers.chain(texts) {
            let value = Claims::of_login(format!(r#"{{"sub": {sub}}}"#).parse().unwrap()).header_value("sub");
            assert!(value.is_empty() || received.insert(value.trim().to_owned()), "{sub}");
        }
        assert!(received.contains("a b") && received.contains(&u64::MAX.to_string()));
    }

    #[test]
    fn no_claim_affects_another() {
        let deep = "[".repeat(200) + &"]".repeat(200);
        for odd in [r#""\ud83d""#, r#"["\udc00"]"#, "1e999", &deep, "false", r#""\",\"a\":2""#, r#"{"a":2}"#]
        {
            for space in ["", " \n"] {
                let json =
                    format!(r#" {{ "a" : 1 , "email_verified" : {odd} , "email" : "e" , "z" : true }} "#);
                let claims =
                    Claims::of_verified(format!(".{}.", URL_SAFE_NO_PAD.encode(json.replace(' ', space))));
                assert_eq!(
                    ["a", "email", "z"].map(|name| claims.header_value(name)),
                    ["1", "", "true"],
                    "{odd}"
                );
            }
        }
    }

    #[test]
    fn a_header_value_is_one_line() {
        for (name, value) in [
            ("sub", "ann"),
            ("realm.roles", "staff,ops"),
            ("groups", "cn=a%2Cadmin,b"),
            ("note", ""),
            ("missing", ""),
        ] {
            assert_eq!(claims().header_value(name), value);
        }
        assert_eq!(Claims::default().header_value("sub"), "");
    }
}
