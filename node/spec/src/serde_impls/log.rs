//! Serde implementations for the access log settings.

use super::*;

impl Serialize for LogOutput {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Stdout => serializer.serialize_str("stdout"),
            Self::Journal => serializer.serialize_str("journal"),
            Self::Nowhere => serializer.serialize_str("none"),
            Self::File(name) => serializer.collect_str(&format_args!("file:{name}")),
            Self::SyslogUdp(address) => serializer.collect_str(&format_args!("syslog:udp:{address}")),
            Self::SyslogTcp(address) => serializer.collect_str(&format_args!("syslog:tcp:{address}")),
            Self::SyslogUnix(path) => serializer.collect_str(&format_args!("syslog:unix:{path}")),
        }
    }
}

impl<'de> Deserialize<'de> for LogOutput {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LogOutputVisitor;
        impl Visitor<'_> for LogOutputVisitor {
            type Value = LogOutput;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a log destination such as \"stdout\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<LogOutput, E> {
                LogOutput::parse(text).ok_or_else(|| E::unknown_variant(text, &LogOutput::WORDS))
            }
        }
        deserializer.deserialize_str(LogOutputVisitor)
    }
}

impl Serialize for LogField {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for LogField {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LogFieldVisitor;
        impl Visitor<'_> for LogFieldVisitor {
            type Value = LogField;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the name of a field such as \"status\"")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<LogField, E> {
                LogField::parse(text).ok_or_else(|| E::unknown_variant(text, &LogField::WORDS))
            }
        }
        deserializer.deserialize_str(LogFieldVisitor)
    }
}
