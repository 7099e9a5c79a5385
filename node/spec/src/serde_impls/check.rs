//! The written forms of `check`.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{
        self, MapAccess, Visitor,
        value::{MapAccessDeserializer, StrDeserializer},
    },
};

use crate::{Check, CheckKind};

impl Serialize for Check {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { kind, ref path, .. } = *self;
        let short = Self { kind, ..Self::default() };
        match kind == CheckKind::Http {
            false if *self == short => kind.serialize(serializer),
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
                match CheckKind::deserialize(StrDeserializer::<E>::new(text)) {
                    Ok(CheckKind::Http) | Err(_) => Err(E::unknown_variant(text, WORDS)),
                    Ok(kind) => Ok(Check { kind, ..Check::default() }),
                }
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Check, A::Error> {
                Check::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(CheckVisitor)
    }
}
