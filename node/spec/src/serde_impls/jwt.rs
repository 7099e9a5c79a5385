//! Serde implementations for `access.jwt`, whose one list of algorithms is two lists in [`crate::Jwt`].

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{JwtAlgorithm, OtherJwtAlgorithm};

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

#[derive(Clone, Copy)]
enum Algorithm {
    Released(JwtAlgorithm),
    Other(OtherJwtAlgorithm),
}

pub(crate) fn read_algorithms<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<(Vec<JwtAlgorithm>, Vec<OtherJwtAlgorithm>), D::Error> {
    let (mut released, mut others) = (Vec::new(), Vec::new());
    for algorithm in Vec::deserialize(deserializer)? {
        match algorithm {
            Algorithm::Released(algorithm) => released.push(algorithm),
            Algorithm::Other(algorithm) => others.push(algorithm),
        }
    }
    Ok((released, others))
}

pub(crate) fn write_algorithms(released: &[JwtAlgorithm], others: &[OtherJwtAlgorithm]) -> impl Serialize {
    let others = others.iter().copied().map(Algorithm::Other);
    Vec::from_iter(released.iter().copied().map(Algorithm::Released).chain(others))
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
