//! The fields that version 0.5 has as gRPC metadata instead.
//!
//! Its nodes drop unknown fields from the calls that they forward, but pass the metadata on. A CLI cannot know which
//! versions its call will meet, so these fields are always sent in both forms, and accepted in either. Unary calls are
//! translated by the generated clients and servers.

use std::any::Any;

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use tonic::{
    Request,
    codegen::http::{HeaderName, HeaderValue},
    metadata::MetadataMap,
};

use crate::v1::{self, Sender};

/// The value of a flag. Only its presence counts, but under a `-bin` key it must be valid base64.
const SET: HeaderValue = HeaderValue::from_static("true");

enum Field<'a> {
    Flag(&'a mut bool),
    Sender(&'a mut i32),
    Index(&'a mut Option<u64>),
    Text(&'a mut String),
    Texts(&'a mut Vec<String>),
    Bytes(&'a mut Vec<u8>),
}

/// Prepares the request of a streaming call for any receiver.
pub fn outgoing<T: Any>(request: Request<T>) -> Request<T> {
    let (mut metadata, extensions, mut message) = request.into_parts();
    write(&mut message, &mut metadata);
    Request::from_parts(metadata, extensions, message)
}

/// Completes the request of a streaming call from any sender.
pub fn incoming<T: Any>(request: Request<T>) -> Request<T> {
    let (mut metadata, extensions, mut message) = request.into_parts();
    read(&mut message, &mut metadata);
    Request::from_parts(metadata, extensions, message)
}

/// Copies fields to the metadata.
pub(crate) fn write(message: &mut dyn Any, metadata: &mut MetadataMap) {
    visit(message, |key, field| {
        let values: Vec<HeaderValue> = match field {
            Field::Flag(is_set) => is_set.then_some(SET).into_iter().collect(),
            Field::Sender(sender) => {
                (*sender == i32::from(Sender::Sync)).then_some(SET).into_iter().collect()
            }
            Field::Index(index) => index.map(HeaderValue::from).into_iter().collect(),
            Field::Text(text) => text.parse().into_iter().filter(|_| !text.is_empty()).collect(),
            Field::Texts(texts) => texts.iter().filter_map(|text| text.parse().ok()).collect(),
            Field::Bytes(bytes) if bytes.is_empty() => Vec::new(),
            Field::Bytes(bytes) => STANDARD_NO_PAD.encode(bytes).parse().into_iter().collect(),
        };
        for value in values {
            metadata.as_mut().append(HeaderName::from_static(key), value);
        }
    });
}

/// Moves metadata to the fields that are not set. Nothing remains that [`write()`] would repeat in a forwarded call.
pub(crate) fn read(message: &mut dyn Any, metadata: &mut MetadataMap) {
    visit(message, |key, field| {
        if !metadata.contains_key(key) {
            return;
        }
        let mut texts = metadata.as_ref().get_all(key).iter().filter_map(|value| value.to_str().ok());
        match field {
            Field::Flag(is_set) => *is_set = true,
            Field::Sender(sender) => *sender = Sender::Sync.into(),
            Field::Index(index) => *index = index.or_else(|| texts.next()?.parse().ok()),
            Field::Text(text) if text.is_empty() => text.extend(texts.next()),
            Field::Texts(all) if all.is_empty() => all.extend(texts.map(str::to_owned)),
            Field::Bytes(bytes) if bytes.is_empty() => {
                bytes.extend(
                    metadata.get_bin(key).and_then(|value| value.to_bytes().ok()).unwrap_or_default(),
                );
            }
            Field::Text(_) | Field::Texts(_) | Field::Bytes(_) => {}
        }
        metadata.as_mut().remove(key);
    });
}

fn visit(message: &mut dyn Any, mut each: impl FnMut(&'static str, Field<'_>)) {
    macro_rules! fields {
        ($($message:ident.$field:ident: $kind:ident = $key:literal,)*) => {$(
            if let Some(message) = message.downcast_mut::<v1::$message>() {
                each($key, Field::$kind(&mut message.$field));
            }
        )*};
    }
    fields! {
        AppChanged.warnings: Texts = "flotilla-warning",
        ApplyAppsReply.change_warnings: Texts = "flotilla-warning",
        ApplyAppsRequest.sender: Sender = "flotilla-sync",
        BackupRequest.allow_stale: Flag = "flotilla-allow-stale",
        ClusterStatusRequest.confirm_leader: Flag = "flotilla-confirm-leader",
        GetTargetActivityRequest.pool: Text = "flotilla-pool",
        PlanAppsReply.changes_acme: Flag = "flotilla-acme-bin",
        PlanAppsRequest.acme: Bytes = "flotilla-acme-bin",
        PlanAppsRequest.sender: Sender = "flotilla-sync",
        PushRestrictionsReply.applied: Index = "flotilla-applied",
        PutUserRequest.all_apps: Flag = "flotilla-all-apps",
        RecallRequest.cluster_address: Text = "flotilla-caller-address",
        SteerRolloutRequest.force: Flag = "flotilla-force",
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    /// `message` has only fields that version 0.5 lacks, and `headers` is what that version sends for them.
    #[track_caller]
    fn check<M: Any + Clone + Debug + Default + PartialEq>(message: M, headers: &[(&'static str, &str)]) {
        let headers =
            headers.iter().map(|(key, value)| (HeaderName::from_static(key), value.parse().unwrap()));
        let old = MetadataMap::from_headers(headers.collect());
        let sent = outgoing(Request::new(message.clone()));
        assert_eq!(sent.metadata().as_ref(), old.as_ref());
        let stripped = Request::from_parts(old, Default::default(), M::default());
        for request in [sent, stripped, Request::new(message.clone())] {
            let (metadata, _, received) = incoming(request).into_parts();
            assert_eq!((received, metadata.len()), (message.clone(), 0));
        }
        assert!(outgoing(Request::new(M::default())).metadata().is_empty());
        assert_eq!(incoming(Request::new(M::default())).into_inner(), M::default());
    }

    #[test]
    fn each_field_reaches_version_0_5_and_survives_a_node_that_drops_it() {
        let (sender, warnings) = (Sender::Sync.into(), vec!["a".to_owned(), "b".to_owned()]);
        let of_warnings = [("flotilla-warning", "a"), ("flotilla-warning", "b")];
        check(v1::AppChanged { warnings: warnings.clone(), ..Default::default() }, &of_warnings);
        check(v1::ApplyAppsReply { change_warnings: warnings, ..Default::default() }, &of_warnings);
        check(v1::ApplyAppsRequest { sender, ..Default::default() }, &[("flotilla-sync", "true")]);
        check(
            v1::BackupRequest { allow_stale: true, ..Default::default() },
            &[("flotilla-allow-stale", "true")],
        );
        check(v1::ClusterStatusRequest { confirm_leader: true }, &[("flotilla-confirm-leader", "true")]);
        check(
            v1::GetTargetActivityRequest { pool: "db".into(), ..Default::default() },
            &[("flotilla-pool", "db")],
        );
        check(
            v1::PlanAppsReply { changes_acme: true, ..Default::default() },
            &[("flotilla-acme-bin", "true")],
        );
        check(
            v1::PlanAppsRequest { acme: b"{ }".into(), sender, ..Default::default() },
            &[("flotilla-acme-bin", "eyB9"), ("flotilla-sync", "true")],
        );
        check(
            v1::PushRestrictionsReply { applied: Some(0), ..Default::default() },
            &[("flotilla-applied", "0")],
        );
        check(v1::PutUserRequest { all_apps: true, ..Default::default() }, &[("flotilla-all-apps", "true")]);
        check(
            v1::RecallRequest { cluster_address: "n1:7400".into(), ..Default::default() },
            &[("flotilla-caller-address", "n1:7400")],
        );
        check(v1::SteerRolloutRequest { force: true, ..Default::default() }, &[("flotilla-force", "true")]);
    }
}
