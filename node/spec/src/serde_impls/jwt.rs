//! The written form of `access.jwt.algorithms`.

use serde::{Deserialize, Deserializer, de};

use crate::JwtAlgorithm;

const NAMES: [&str; 10] =
    ["rs256", "es256", "eddsa", "hs256", "rs384", "rs512", "ps256", "ps384", "ps512", "es384"];
/// In the order of [`NAMES`].
const ALGORITHMS: [JwtAlgorithm; NAMES.len()] = {
    use JwtAlgorithm::{EdDsa, Es256, Es384, Hs256, Ps256, Ps384, Ps512, Rs256, Rs384, Rs512};
    [Rs256, Es256, EdDsa, Hs256, Rs384, Rs512, Ps256, Ps384, Ps512, Es384]
};

/// Puts the list into its stored order, on which the digest depends.
pub(crate) fn read_algorithms<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<JwtAlgorithm>, D::Error> {
    let mut algorithms = Vec::<JwtAlgorithm>::deserialize(deserializer)?;
    algorithms.sort_by_key(|algorithm| !algorithm.is_listed_first());
    Ok(algorithms)
}

impl<'de> Deserialize<'de> for JwtAlgorithm {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct AlgorithmVisitor;
        impl de::Visitor<'_> for AlgorithmVisitor {
            type Value = JwtAlgorithm;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an algorithm such as \"rs256\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<JwtAlgorithm, E> {
                let index = NAMES.iter().position(|name| name.eq_ignore_ascii_case(text));
                index.map(|index| ALGORITHMS[index]).ok_or_else(|| E::unknown_variant(text, &NAMES))
            }
        }
        deserializer.deserialize_str(AlgorithmVisitor)
    }
}
