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
        let Self { policy, is_failover, .. } = self;
        match *self == (Self { policy: policy.clone(), is_failover: *is_failover, ..Self::default() }) {
            true => serializer.serialize_str(&write_policy(policy, is_failover)),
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
                let (policy, is_failover) = read_policy(StrDeserializer::new(policy))?;
                Ok(Balance { policy, is_failover, ..Balance::default() })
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
        serializer.serialize_str(&write_policy(self, &false))
    }
}

impl<'de> Deserialize<'de> for Policy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match read_policy(deserializer)? {
            (policy, false) => Ok(policy),
            (_, true) => Err(de::Error::custom("only a `Balance` can hold the policy `failover`")),
        }
    }
}

pub(crate) fn read_policy<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(Policy, bool), D::Error> {
    struct PolicyVisitor;
    impl Visitor<'_> for PolicyVisitor {
        type Value = (Policy, bool);
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a policy such as \"p2c\"")
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
            match Policy::parse(text) {
                Some(policy) => Ok((policy, false)),
                None if text == Balance::FAILOVER => Ok((Policy::default(), true)),
                None => Err(E::unknown_variant(text, &Policy::WORDS)),
            }
        }
    }
    deserializer.deserialize_any(PolicyVisitor)
}

pub(crate) fn write_policy(policy: &Policy, is_failover: &bool) -> String {
    match policy {
        _ if *is_failover => Balance::FAILOVER.to_owned(),
        Policy::Custom(name) => format!("custom:{name}"),
        policy => policy.name().to_owned(),
    }
}
