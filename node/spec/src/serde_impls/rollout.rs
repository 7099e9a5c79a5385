//! Serde implementations for `max_parallel`: `3`, `"25%"` and `"auto"`.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, Unexpected, Visitor},
};

use crate::{MaxParallel, decode::parse_integer};

impl Serialize for MaxParallel {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Auto => serializer.serialize_str("auto"),
            Self::Nodes(nodes) => serializer.serialize_u32(*nodes),
            Self::Percent(percent) => serializer.collect_str(&format_args!("{percent}%")),
        }
    }
}

impl<'de> Deserialize<'de> for MaxParallel {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(MaxParallelVisitor)
    }
}

struct MaxParallelVisitor;

impl Visitor<'_> for MaxParallelVisitor {
    type Value = MaxParallel;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number of nodes, a percentage such as \"25%\", or \"auto\"")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<MaxParallel, E> {
        if text == "auto" {
            return Ok(MaxParallel::Auto);
        }
        if let Some(nodes) = parse_integer(text) {
            return self.visit_u64(nodes.map_err(E::custom)?);
        }
        let percent = text.strip_suffix('%').and_then(|number| number.trim_end().parse().ok());
        percent.map(MaxParallel::Percent).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }

    fn visit_u64<E: de::Error>(self, nodes: u64) -> Result<MaxParallel, E> {
        let count = u32::try_from(nodes).map_err(|_| E::invalid_value(Unexpected::Unsigned(nodes), &self))?;
        Ok(MaxParallel::Nodes(count))
    }

    fn visit_i64<E: de::Error>(self, nodes: i64) -> Result<MaxParallel, E> {
        match u64::try_from(nodes) {
            Ok(nodes) => self.visit_u64(nodes),
            Err(_) => Err(E::invalid_value(Unexpected::Signed(nodes), &self)),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{AppSpec, Format, MaxParallel, parse};

    fn read(value: &str) -> Result<AppSpec, String> {
        let text = format!(
            "[[app]]\nname = \"a\"\nlisten = [80]\ntargets = [\"b:1\"]\nrollout.max_parallel = {value}"
        );
        parse(&text, Format::Toml).map(|mut apps| apps.remove(0)).map_err(|errors| errors[0].message.clone())
    }

    #[test]
    fn max_parallel_is_a_number_a_percentage_or_auto() {
        for (written, value, canonical) in [
            ("\"auto\"", MaxParallel::Auto, ""),
            ("1", MaxParallel::Nodes(1), r#","rollout":{"max_parallel":1}"#),
            ("3", MaxParallel::Nodes(3), r#","rollout":{"max_parallel":3}"#),
            ("\"3\"", MaxParallel::Nodes(3), r#","rollout":{"max_parallel":3}"#),
            ("\"25 %\"", MaxParallel::Percent(25), r#","rollout":{"max_parallel":"25%"}"#),
            ("\"100%\"", MaxParallel::Percent(100), r#","rollout":{"max_parallel":"100%"}"#),
        ] {
            let spec = read(written).unwrap();
            assert_eq!(spec.rollout.max_parallel, value, "{written}");
            let json = format!(r#"{{"name":"a","listen":[80],"targets":["b:1"]{canonical}}}"#);
            assert_eq!(String::from_utf8(spec.to_json()).unwrap(), json);
            assert_eq!(AppSpec::from_json(json.as_bytes()).unwrap(), spec);
        }
    }

    #[test]
    fn other_values_of_max_parallel_are_rejected() {
        for (written, error) in [
            ("0", "not 0"),
            ("\"0%\"", "not 0"),
            ("10001", "not 10001"),
            ("\"101%\"", "from 1% to 100%, not 101%"),
            ("4294967296", "a percentage such as"),
            ("-1", "a percentage such as"),
            ("\"12.5%\"", "a percentage such as"),
            ("\"1000%\"", "a percentage such as"),
            ("\"%\"", "a percentage such as"),
        ] {
            let message = read(written).unwrap_err();
            assert!(message.contains(error), "{written}: {message}");
        }
    }
}
