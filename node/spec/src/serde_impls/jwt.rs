//! Serde implementations for `access.jwt`, whose one list of algorithms is two lists in [`Jwt`].

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser::SerializeMap as _};

use crate::{
    Jwt, JwtAlgorithm, OtherJwtAlgorithm,
    units::{self, DurationText},
};

const NAMES: [&str; 10] =
    ["rs256", "es256", "eddsa", "hs256", "rs384", "rs512", "ps256", "ps384", "ps512", "es384"];
/// In the order of [`NAMES`].
const ALGORITHMS: [Algorithm; NAMES.len()] = [
    Algorithm::Released(JwtAlgorithm::Rs256),
    Algorithm::Released(JwtAlgorithm::Es256),
    Algorithm::Released(JwtAlgorithm::EdDsa),
    Algorithm::Released(JwtAlgorithm::Hs256),
    Algorithm::Other(OtherJwtAlgorithm::Rs384),
    Algorithm::Other(OtherJwtAlgorithm::Rs512),
    Algorithm::Other(OtherJwtAlgorithm::Ps256),
    Algorithm::Other(OtherJwtAlgorithm::Ps384),
    Algorithm::Other(OtherJwtAlgorithm::Ps512),
    Algorithm::Other(OtherJwtAlgorithm::Es384),
];

#[derive(Deserialize)]
#[serde(rename = "Jwt", default, deny_unknown_fields)]
pub(crate) struct JwtTable {
    jwks: String,
    ca: Option<String>,
    issuer: Option<String>,
    audience: Vec<String>,
    algorithms: Vec<Algorithm>,
    header: String,
    #[serde(deserialize_with = "units::duration")]
    leeway: Duration,
    #[serde(deserialize_with = "units::duration")]
    refresh: Duration,
    #[serde(deserialize_with = "units::duration")]
    refresh_floor: Duration,
    #[serde(deserialize_with = "units::duration")]
    timeout: Duration,
    cookie: Option<String>,
    require: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Algorithm {
    Released(JwtAlgorithm),
    Other(OtherJwtAlgorithm),
}

table!(JwtTable {
    jwks; ca, issuer, audience, algorithms, header, leeway: DurationText, refresh: DurationText,
    refresh_floor: DurationText, timeout: DurationText, cookie, require
} _this => Self::default());

impl Default for JwtTable {
    fn default() -> Self {
        Jwt::default().into()
    }
}

impl From<Jwt> for JwtTable {
    fn from(jwt: Jwt) -> Self {
        let Jwt {
            jwks,
            ca,
            issuer,
            audience,
            algorithms,
            header,
            leeway,
            refresh,
            refresh_floor,
            timeout,
            cookie,
            require,
            other_algorithms,
        } = jwt;
        let others = other_algorithms.into_iter().map(Algorithm::Other);
        let algorithms = algorithms.into_iter().map(Algorithm::Released).chain(others).collect();
        Self {
            jwks,
            ca,
            issuer,
            audience,
            algorithms,
            header,
            leeway,
            refresh,
            refresh_floor,
            timeout,
            cookie,
            require,
        }
    }
}

impl From<JwtTable> for Jwt {
    fn from(table: JwtTable) -> Self {
        let (mut algorithms, mut other_algorithms) = (Vec::new(), Vec::new());
        for algorithm in table.algorithms {
            match algorithm {
                Algorithm::Released(algorithm) => algorithms.push(algorithm),
                Algorithm::Other(algorithm) => other_algorithms.push(algorithm),
            }
        }
        Self {
            jwks: table.jwks,
            ca: table.ca,
            issuer: table.issuer,
            audience: table.audience,
            algorithms,
            header: table.header,
            leeway: table.leeway,
            refresh: table.refresh,
            refresh_floor: table.refresh_floor,
            timeout: table.timeout,
            cookie: table.cookie,
            require: table.require,
            other_algorithms,
        }
    }
}

impl Serialize for Jwt {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        JwtTable::from(self.clone()).serialize_table(serializer)
    }
}

impl Serialize for Algorithm {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Released(algorithm) => algorithm.serialize(serializer),
            Self::Other(algorithm) => algorithm.name().to_ascii_lowercase().serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Algorithm {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct AlgorithmVisitor;
        impl de::Visitor<'_> for AlgorithmVisitor {
            type Value = Algorithm;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an algorithm such as \"rs256\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Algorithm, E> {
                let index = NAMES.iter().position(|name| name.eq_ignore_ascii_case(text));
                index.map(|index| ALGORITHMS[index]).ok_or_else(|| E::unknown_variant(text, &NAMES))
            }
        }
        deserializer.deserialize_str(AlgorithmVisitor)
    }
}
