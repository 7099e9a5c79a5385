//! What a record holds for `log.template` beyond its fields, and how the worker collects that.

use std::time::Instant;

use flotilla_http::head::Head;
use flotilla_spec::template::{LogPart, Placeholder};

use super::LogSource;

/// Longer values are truncated.
const VALUE_BYTES_MAX: usize = 8 * 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct TemplateValues {
    /// One for each [`LogPart::Request`].
    pub(super) request: Vec<Vec<u8>>,
    pub(super) user: Vec<u8>,
    pub(super) connection: u64,
    pub(super) connection_requests: u32,
    pub(super) upstream: UpstreamTimes,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UpstreamTimes {
    /// When the first attempt began.
    pub(super) start: Option<Instant>,
    /// When the last attempt had its connection.
    pub(super) connect: Option<Instant>,
    pub(super) header: Option<Instant>,
}

impl TemplateValues {
    /// The request is still as the client sent it, so the headers that identify the user are left for later.
    pub(super) fn capture_request(&mut self, source: &LogSource, value_of: impl Fn(&Placeholder) -> Vec<u8>) {
        self.request = vec![Vec::new(); placeholders(source).count()];
        let logs_query = source.config.as_ref().is_some_and(|config| config.spec.query);
        let value = |one: &Placeholder| {
            let mut value = value_of(one);
            if !logs_query && matches!(one, Placeholder::Header(name) if name == "referer") {
                value.truncate(memchr::memchr(b'?', &value).unwrap_or(value.len()));
            }
            value
        };
        self.update(source, |one| (!source.is_identity_header(one)).then(|| value(one)));
    }

    pub(super) fn capture_identity(&mut self, source: &LogSource, request: &Head) {
        self.update(source, |one| match one {
            Placeholder::Header(name) if source.is_identity_header(one) => {
                request.get_all_named(name.as_bytes()).next().map(<[u8]>::to_vec)
            }
            _ => None,
        });
    }

    /// `name` is from basic auth.
    pub(super) fn capture_user(
        &mut self,
        source: &LogSource,
        name: Option<String>,
        claim: impl Fn(&str) -> Option<Vec<u8>>,
    ) {
        self.user = name.map(String::into_bytes).or_else(|| claim("sub")).unwrap_or_default();
        self.update(source, |one| if let Placeholder::Claim(name) = one { claim(name) } else { None });
    }

    fn update(&mut self, source: &LogSource, new_value: impl Fn(&Placeholder) -> Option<Vec<u8>>) {
        for (placeholder, value) in placeholders(source).zip(&mut self.request) {
            if let Some(new) = new_value(placeholder) {
                *value = new[..new.len().min(VALUE_BYTES_MAX)].to_vec();
            }
        }
    }

    pub(super) fn size(&self) -> usize {
        let values = self.request.iter().map(|value| size_of::<Vec<u8>>() + value.capacity());
        size_of::<Self>() + self.user.capacity() + values.sum::<usize>()
    }
}

impl LogSource {
    fn is_identity_header(&self, placeholder: &Placeholder) -> bool {
        matches!(placeholder, Placeholder::Header(name) if self.identity_headers.contains(name))
    }
}

fn placeholders(source: &LogSource) -> impl Iterator<Item = &Placeholder> {
    source.template.iter().filter_map(|part| if let LogPart::Request(one) = part { Some(one) } else { None })
}
