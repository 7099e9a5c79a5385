//! What the JSON of certificates, orders and domains keeps from version 0.5.

use serde::{Deserialize, Serialize};

use crate::Certificate;

/// The command with which releases up to 0.5 stored one certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LegacyPut {
    pub(crate) name: String,
    pub(crate) certificate: Certificate,
}

impl LegacyPut {
    /// It was rejected beyond this number, and must be again when it is replayed.
    pub(crate) const CERTIFICATES_MAX: usize = 10_000;
}

/// Stores `None` as the empty string.
pub(crate) mod empty_as_none {
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(text: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text.as_deref().unwrap_or_default())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<String>, D::Error> {
        Ok(Some(String::deserialize(deserializer)?).filter(|text| !text.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use serde::de::DeserializeOwned;

    use super::*;
    use crate::{
        Authority, Blob, CertificateChange, Change, ClusterId, Command, Dns, DnsMismatch, Fleet, IssuerChain,
        OpenOrder, Order, Origin, Timestamp, Trust,
        fleet::migration::marks::{Convert, To},
    };

    /// `stored` is what 0.5 writes for `value`, with `KEY` for an empty key.
    #[track_caller]
    fn check<T: Convert + Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, stored: &str) {
        let stored = stored.replace("KEY", &serde_json::to_string(&Blob::default()).unwrap());
        let marked = value.convert(To::Marks).unwrap_or_else(|| value.clone());
        assert_eq!(serde_json::to_string(&marked).unwrap(), stored);
        for json in [stored, serde_json::to_string(value).unwrap()] {
            let read = serde_json::from_str::<T>(&json).unwrap();
            assert_eq!(&read.convert(To::Fields).unwrap_or(read), value);
        }
    }

    #[test]
    fn the_ca_of_an_ordered_certificate_is_the_last_line_of_its_stored_chain() {
        let certificate = |chain: &str, origin, directory: Option<&str>| Certificate {
            chain: chain.to_owned(),
            key: Blob::default(),
            origin,
            directory: directory.map(str::to_owned),
            since: Timestamp(1),
        };
        check(
            &certificate("PEM\n", Origin::Ordered, Some("https://two.test/")),
            r#"{"chain":"PEM\n# ACME directory: https://two.test/\n","key":KEY,"origin":"ordered","since":1}"#,
        );
        check(
            &certificate("PEM\n", Origin::Ordered, None),
            r#"{"chain":"PEM\n","key":KEY,"origin":"ordered","since":1}"#,
        );
        check(
            &certificate("# ACME directory: a\nPEM", Origin::Imported, None),
            r##"{"chain":"# ACME directory: a\nPEM","key":KEY,"origin":"imported","since":1}"##,
        );
    }

    #[test]
    fn an_old_put_replays_with_its_own_limit() {
        let (name, chain, key) = ("shop".to_owned(), String::new(), Blob::default());
        let certificate =
            Certificate { chain, key, origin: Origin::Imported, directory: None, since: Timestamp(1) };
        let old =
            CertificateChange::LegacyPut(LegacyPut { name: name.clone(), certificate: certificate.clone() });
        check(
            &old,
            r#"{"put":{"name":"shop","certificate":{"chain":"","key":KEY,"origin":"imported","since":1}}}"#,
        );
        let new = CertificateChange::put(name, certificate.clone());
        for (stored, change, is_accepted) in
            [(9_999, &old, true), (10_000, &old, false), (10_000, &new, true)]
        {
            let mut fleet = Fleet { trust: Some(Trust::default().into()), ..Fleet::default() };
            fleet.cluster.id = ClusterId("c1".to_owned());
            for number in 0..stored {
                fleet.certificates.insert(format!("c{number}"), certificate.clone().into());
            }
            let command =
                Command { request: None, time: Timestamp(1), change: Change::Certificate(change.clone()) };
            assert_eq!(fleet.apply(1, &command).is_ok(), is_accepted, "{stored} {change:?}");
        }
    }

    #[test]
    fn an_order_is_stored_as_in_the_previous_release() {
        let order = |authority, problem: Option<&str>| Order {
            open: Some(OpenOrder { authority, url: "u".to_owned(), key: Blob::default(), proof: None }),
            problem: problem.map(str::to_owned),
            ..Order::default()
        };
        check(
            &order(Authority::First, None),
            r#"{"open":{"url":"u","key":KEY},"failures":0,"problem":"","not_before":0,"is_asked_for":false}"#,
        );
        check(
            &order(Authority::Fallback, Some("CAA")),
            r#"{"open":{"url":"u#fallback","key":KEY},"failures":0,"problem":"CAA","not_before":0,"is_asked_for":false}"#,
        );
    }

    #[test]
    fn a_domain_is_stored_as_in_the_previous_release() {
        let differs = |found| Dns::Differs { found, since: Timestamp(1) };
        check(
            &differs(DnsMismatch::Answer("no record".to_owned())),
            r#"{"differs":{"found":"no record","since":1}}"#,
        );
        check(
            &differs(DnsMismatch::UnresolvedTarget("timed out".to_owned())),
            r#"{"differs":{"found":"unknown: timed out","since":1}}"#,
        );
        let (chain, stored) =
            (IssuerChain { directory: None, pem: "P".to_owned() }, r#"{"directory":"","pem":"P"}"#);
        assert_eq!(serde_json::to_string(&chain).unwrap(), stored);
        assert_eq!(serde_json::from_str::<IssuerChain>(stored).unwrap(), chain);
    }
}
