//! Serde implementations for short forms such as `9000`, `"http:8080"`, `"/healthz"` and `"all"`.
//!
//! Deserialization is strict: unknown keys are rejected. It never uses `untagged`, which would lose the location and
//! the cause of an error inside a table.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};

use crate::{decode::STRING_NEWTYPE, spec::*, wasm};

mod balance;
mod check;
pub(crate) mod jwt;
mod listen;
mod log;
mod overrides;
mod rollout;
mod route;

pub(crate) use self::overrides::one_or_more;

/// Deserializes a type whose string values may be written as bare numbers in an app spec, as in `certificate: 2027`.
/// Only this crate's own deserializer converts such numbers to strings.
fn deserialize_numbers_as_strings<'de, D: Deserializer<'de>, V: Visitor<'de>>(
    deserializer: D,
    visitor: V,
) -> Result<V::Value, D::Error> {
    struct Inner<V>(V);
    impl<'de, V: Visitor<'de>> Visitor<'de> for Inner<V> {
        type Value = V::Value;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            self.0.expecting(f)
        }
        fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
            inner.deserialize_any(self.0)
        }
    }
    deserializer.deserialize_newtype_struct(STRING_NEWTYPE, Inner(visitor))
}

impl Serialize for Listen {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let short = Self { port: self.port, protocol: self.protocol, ..Self::default() };
        let secure = Self { tls: Some(Tls::default()), ..short.clone() };
        match self.protocol {
            Protocol::Http if *self == secure => serializer.collect_str(&format_args!("https:{}", self.port)),
            _ if *self != short => self.serialize_table(serializer),
            Protocol::Tcp => serializer.serialize_u16(self.port),
            Protocol::Http => serializer.collect_str(&format_args!("http:{}", self.port)),
            Protocol::Udp => serializer.collect_str(&format_args!("udp:{}", self.port)),
        }
    }
}

impl<'de> Deserialize<'de> for Listen {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ListenVisitor;
        impl<'de> Visitor<'de> for ListenVisitor {
            type Value = Listen;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a port (0 to 65535), \"protocol:port\" or a table")
            }
            fn visit_u64<E: de::Error>(self, port: u64) -> Result<Listen, E> {
                match u16::try_from(port) {
                    Ok(port) => Ok(Listen { port, ..Listen::default() }),
                    Err(_) => Err(E::custom(format!("{port} is not a port (0 to 65535)"))),
                }
            }
            fn visit_i64<E: de::Error>(self, port: i64) -> Result<Listen, E> {
                match u64::try_from(port) {
                    Ok(port) => self.visit_u64(port),
                    Err(_) => Err(E::custom(format!("{port} is not a port (0 to 65535)"))),
                }
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Listen, E> {
                listen::parse(text)
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Listen, A::Error> {
                Listen::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(ListenVisitor)
    }
}

/// A list of one item is written as that item alone.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum OneOrList<'a, T> {
    One(&'a T),
    List(Vec<&'a T>),
}

pub(crate) fn one_or_list<'a, T>(items: impl IntoIterator<Item = &'a T>) -> OneOrList<'a, T> {
    match Vec::from_iter(items) {
        items if items.len() == 1 => OneOrList::One(items[0]),
        items => OneOrList::List(items),
    }
}

pub(crate) fn one_or_many<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Certificate>, D::Error> {
    struct CertificatesVisitor;
    impl<'de> Visitor<'de> for CertificatesVisitor {
        type Value = Vec<Certificate>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a certificate name, a table with `cert` and `key`, or a list of these")
        }
        fn visit_str<E: de::Error>(self, name: &str) -> Result<Vec<Certificate>, E> {
            Ok(vec![Certificate::Named(name.to_owned())])
        }
        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Vec<Certificate>, A::Error> {
            let files = CertificateFiles::deserialize(MapAccessDeserializer::new(map))?;
            Ok(vec![Certificate::Files(files)])
        }
        fn visit_seq<A: de::SeqAccess<'de>>(self, seq: A) -> Result<Vec<Certificate>, A::Error> {
            Vec::deserialize(de::value::SeqAccessDeserializer::new(seq))
        }
    }
    deserialize_numbers_as_strings(deserializer, CertificatesVisitor)
}

impl Serialize for Certificate {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Named(name) => serializer.serialize_str(name),
            Self::Files(files) => files.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Certificate {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CertificateVisitor;
        impl<'de> Visitor<'de> for CertificateVisitor {
            type Value = Certificate;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a certificate name or a table with `cert` and `key`")
            }
            fn visit_str<E: de::Error>(self, name: &str) -> Result<Certificate, E> {
                Ok(Certificate::Named(name.to_owned()))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Certificate, A::Error> {
                CertificateFiles::deserialize(MapAccessDeserializer::new(map)).map(Certificate::Files)
            }
        }
        deserialize_numbers_as_strings(deserializer, CertificateVisitor)
    }
}

impl Serialize for Wasm {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::File(name) => serializer.serialize_str(name),
            Self::Module(digest) => serializer.collect_str(digest),
        }
    }
}

impl<'de> Deserialize<'de> for Wasm {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct WasmVisitor;
        impl Visitor<'_> for WasmVisitor {
            type Value = Wasm;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a file name, or `sha256:` followed by a digest")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Wasm, E> {
                match text.starts_with(wasm::DIGEST_PREFIX) {
                    true => text.parse().map(Wasm::Module).map_err(E::custom),
                    false => Ok(Wasm::File(text.to_owned())),
                }
            }
        }
        deserializer.deserialize_str(WasmVisitor)
    }
}

impl Serialize for Target {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self == Self::new(self.address.as_str(), Self::default_weight()) {
            true => serializer.serialize_str(&self.address),
            false => self.serialize_table(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Target {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TargetVisitor;
        impl<'de> Visitor<'de> for TargetVisitor {
            type Value = Target;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"host:port\" or a table")
            }
            fn visit_str<E: de::Error>(self, address: &str) -> Result<Target, E> {
                Ok(Target::new(address, Target::default_weight()))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Target, A::Error> {
                Target::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(TargetVisitor)
    }
}

impl Serialize for StickyCookie {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self == Self::new(self.name.as_str()) {
            true => serializer.serialize_str(&self.name),
            false => self.serialize_table(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for StickyCookie {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CookieVisitor;
        impl<'de> Visitor<'de> for CookieVisitor {
            type Value = StickyCookie;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the name of a cookie or a table")
            }
            fn visit_str<E: de::Error>(self, name: &str) -> Result<StickyCookie, E> {
                Ok(StickyCookie::new(name))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<StickyCookie, A::Error> {
                StickyCookie::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(CookieVisitor)
    }
}

impl Serialize for RetryOn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self, Self::WORDS.iter().find(|(_, on)| on == self)) {
            (Self::Status(status), _) => serializer.serialize_u16(*status),
            (_, name) => serializer.serialize_str(name.map_or("", |(name, _)| name)),
        }
    }
}

impl<'de> Deserialize<'de> for RetryOn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RetryOnVisitor;
        impl Visitor<'_> for RetryOnVisitor {
            type Value = RetryOn;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a retry condition such as \"connect\" or a status code")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<RetryOn, E> {
                const WORDS: [&str; 6] =
                    ["connect", "refused_stream", "reset", "timeout", "gateway_error", "server_error"];
                if let Ok(code) = text.parse() {
                    return self.visit_u64(code);
                }
                let known = RetryOn::WORDS.iter().find(|(name, _)| *name == text);
                known.map(|(_, on)| *on).ok_or_else(|| E::unknown_variant(text, &WORDS))
            }
            fn visit_u64<E: de::Error>(self, code: u64) -> Result<RetryOn, E> {
                let status =
                    u16::try_from(code).map_err(|_| E::custom(format!("{code} is not a status code")))?;
                Ok(RetryOn::Status(status))
            }
            fn visit_i64<E: de::Error>(self, code: i64) -> Result<RetryOn, E> {
                match u64::try_from(code) {
                    Ok(code) => self.visit_u64(code),
                    Err(_) => Err(E::custom(format!("{code} is not a status code"))),
                }
            }
        }
        deserializer.deserialize_any(RetryOnVisitor)
    }
}

impl Serialize for RateKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::ClientIp => serializer.serialize_str("client_ip"),
            Self::Route => serializer.serialize_str("route"),
            Self::Header(name) => serializer.collect_str(&format_args!("header:{name}")),
        }
    }
}

impl<'de> Deserialize<'de> for RateKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RateKeyVisitor;
        impl Visitor<'_> for RateKeyVisitor {
            type Value = RateKey;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"client_ip\", \"route\" or \"header:NAME\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<RateKey, E> {
                match (text, text.split_once(':')) {
                    ("client_ip", _) => Ok(RateKey::ClientIp),
                    ("route", _) => Ok(RateKey::Route),
                    (_, Some(("header", name))) => Ok(RateKey::Header(name.to_owned())),
                    _ => Err(E::unknown_variant(text, &["client_ip", "route", "header:NAME"])),
                }
            }
        }
        deserializer.deserialize_str(RateKeyVisitor)
    }
}

impl Serialize for HashOn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::ClientIp => serializer.serialize_str("client_ip"),
            Self::Path => serializer.serialize_str("path"),
            Self::Header(name) => serializer.collect_str(&format_args!("header:{name}")),
            Self::Cookie(name) => serializer.collect_str(&format_args!("cookie:{name}")),
        }
    }
}

impl<'de> Deserialize<'de> for HashOn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct HashOnVisitor;
        impl Visitor<'_> for HashOnVisitor {
            type Value = HashOn;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"client_ip\", \"path\", \"header:NAME\" or \"cookie:NAME\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<HashOn, E> {
                match text.split_once(':') {
                    None if text == "client_ip" => Ok(HashOn::ClientIp),
                    None if text == "path" => Ok(HashOn::Path),
                    Some(("header", name)) => Ok(HashOn::Header(name.to_owned())),
                    Some(("cookie", name)) => Ok(HashOn::Cookie(name.to_owned())),
                    _ => Err(E::unknown_variant(text, &["client_ip", "path", "header:NAME", "cookie:NAME"])),
                }
            }
        }
        deserializer.deserialize_any(HashOnVisitor)
    }
}

impl Serialize for Replicas {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::All => serializer.serialize_str("all"),
            Self::Count(nodes) => serializer.serialize_u32(*nodes),
        }
    }
}

impl<'de> Deserialize<'de> for Replicas {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ReplicasVisitor;
        impl Visitor<'_> for ReplicasVisitor {
            type Value = Replicas;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"all\" or a number of nodes")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Replicas, E> {
                match (text, text.parse()) {
                    ("all", _) => Ok(Replicas::All),
                    (_, Ok(nodes)) => Ok(Replicas::Count(nodes)),
                    _ => Err(E::invalid_value(de::Unexpected::Str(text), &self)),
                }
            }
            fn visit_u64<E: de::Error>(self, nodes: u64) -> Result<Replicas, E> {
                match u32::try_from(nodes) {
                    Ok(nodes) => Ok(Replicas::Count(nodes)),
                    Err(_) => Err(E::invalid_value(de::Unexpected::Unsigned(nodes), &self)),
                }
            }
            fn visit_i64<E: de::Error>(self, nodes: i64) -> Result<Replicas, E> {
                match u64::try_from(nodes) {
                    Ok(nodes) => self.visit_u64(nodes),
                    Err(_) => Err(E::invalid_value(de::Unexpected::Signed(nodes), &self)),
                }
            }
        }
        deserializer.deserialize_any(ReplicasVisitor)
    }
}
