//! The written forms of `check` and its `type`.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{
        self, MapAccess, Visitor,
        value::{MapAccessDeserializer, StrDeserializer},
    },
};

use crate::{Check, CheckKind, CheckProtocol};

/// The values of `type`: those of two enums, because [`CheckKind`] is released and cannot grow.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CheckType {
    Auto,
    Tcp,
    Udp,
    Http,
    Grpc,
    None,
    Postgres,
    Mysql,
    Redis,
    Smtp,
}

pub(crate) fn read_type<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<(CheckKind, Option<CheckProtocol>), D::Error> {
    Ok(match CheckType::deserialize(deserializer)? {
        CheckType::Auto => (CheckKind::Auto, None),
        CheckType::Tcp => (CheckKind::Tcp, None),
        CheckType::Udp => (CheckKind::Udp, None),
        CheckType::Http => (CheckKind::Http, None),
        CheckType::Grpc => (CheckKind::Grpc, None),
        CheckType::None => (CheckKind::None, None),
        CheckType::Postgres => (CheckKind::Tcp, Some(CheckProtocol::Postgres)),
        CheckType::Mysql => (CheckKind::Tcp, Some(CheckProtocol::Mysql)),
        CheckType::Redis => (CheckKind::Tcp, Some(CheckProtocol::Redis)),
        CheckType::Smtp => (CheckKind::Tcp, Some(CheckProtocol::Smtp)),
    })
}

pub(crate) fn write_type(kind: &CheckKind, protocol: &Option<CheckProtocol>) -> CheckType {
    match (kind, protocol) {
        (_, Some(CheckProtocol::Postgres)) => CheckType::Postgres,
        (_, Some(CheckProtocol::Mysql)) => CheckType::Mysql,
        (_, Some(CheckProtocol::Redis)) => CheckType::Redis,
        (_, Some(CheckProtocol::Smtp)) => CheckType::Smtp,
        (CheckKind::Auto, None) => CheckType::Auto,
        (CheckKind::Tcp, None) => CheckType::Tcp,
        (CheckKind::Udp, None) => CheckType::Udp,
        (CheckKind::Http, None) => CheckType::Http,
        (CheckKind::Grpc, None) => CheckType::Grpc,
        (CheckKind::None, None) => CheckType::None,
    }
}

impl Serialize for Check {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { kind, protocol, ref path, .. } = *self;
        let short = Self { kind, protocol, ..Self::default() };
        match kind == CheckKind::Http {
            false if *self == short => write_type(&kind, &protocol).serialize(serializer),
            true if *self == (Self { path: path.clone(), ..short }) && path.starts_with('/') => {
                serializer.serialize_str(path)
            }
            _ => self.serialize_table(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Check {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CheckVisitor;
        impl<'de> Visitor<'de> for CheckVisitor {
            type Value = Check;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("\"/path\", a type such as \"tcp\" or \"none\", or a table")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Check, E> {
                const WORDS: &[&str] =
                    &["/path", "tcp", "udp", "grpc", "postgres", "mysql", "redis", "smtp", "none"];
                if text.starts_with('/') {
                    return Ok(Check { kind: CheckKind::Http, path: text.to_owned(), ..Check::default() });
                }
                match read_type(StrDeserializer::<E>::new(text)) {
                    Ok((CheckKind::Http, _)) | Err(_) => Err(E::unknown_variant(text, WORDS)),
                    Ok((kind, protocol)) => Ok(Check { kind, protocol, ..Check::default() }),
                }
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Check, A::Error> {
                Check::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(CheckVisitor)
    }
}
