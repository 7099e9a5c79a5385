//! The written forms of `balance` and its `policy`.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{
        self, MapAccess, Visitor,
        value::{MapAccessDeserializer, StrDeserializer},
    },
};

use crate::{Balance, Policy};

impl Serialize for Balance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self == (Self { policy: self.policy.clone(), ..Self::default() }) {
            true => self.policy.serialize(serializer),
            false => self.serialize_table(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Balance {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BalanceVisitor;
        impl<'de> Visitor<'de> for BalanceVisitor {
            type Value = Balance;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a policy such as \"p2c\" or a table")
            }
            fn visit_str<E: de::Error>(self, policy: &str) -> Result<Balance, E> {
                let policy = Policy::deserialize(StrDeserializer::new(policy))?;
                Ok(Balance { policy, ..Balance::default() })
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Balance, A::Error> {
                Balance::deserialize(MapAccessDeserializer::new(map))
            }
        }
        deserializer.deserialize_any(BalanceVisitor)
    }
}

impl Serialize for Policy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Custom(name) => serializer.collect_str(&format_args!("custom:{name}")),
            policy => serializer.serialize_str(policy.name()),
        }
    }
}

impl<'de> Deserialize<'de> for Policy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PolicyVisitor;
        impl Visitor<'_> for PolicyVisitor {
            type Value = Policy;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a policy such as \"p2c\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Policy, E> {
                Policy::parse(text).ok_or_else(|| E::unknown_variant(text, &Policy::WORDS))
            }
        }
        deserializer.deserialize_any(PolicyVisitor)
    }
}
