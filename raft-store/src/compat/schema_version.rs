//! The format levels as version 0.4 offered them, in an enum that cannot grow.

use crate::{Fleet, FormatLevel};

/// A [`FormatLevel`] up to that of version 0.4. Later levels count as [`Self::NEWEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SchemaVersion {
    V0_1 = 1,
    V0_2 = 2,
    V0_3 = 3,
}

/// The app spec fields that were added after Flotilla 0.1 and up to 0.4, as (path, value, schema version that added it).
/// The path is dotted, such as `route.rewrite.regex`, and a list in the path stands for any of its elements. If a value
/// is given, only that value is new. Released versions replay the log by this list, so it never changes.
pub const FIELDS: &[(&str, Option<&str>, SchemaVersion)] = &[
    ("timeouts.stream_idle", None, SchemaVersion::V0_2),
    ("log", None, SchemaVersion::V0_2),
    ("trace", None, SchemaVersion::V0_2),
    ("metrics", None, SchemaVersion::V0_2),
    ("limits.rate.per", None, SchemaVersion::V0_2),
    ("route.rewrite.regex", None, SchemaVersion::V0_2),
    ("route.rewrite.replace", None, SchemaVersion::V0_2),
    ("hosts", None, SchemaVersion::V0_2),
    ("tls", None, SchemaVersion::V0_2),
    ("redirect_https", None, SchemaVersion::V0_2),
    ("response_headers", None, SchemaVersion::V0_2),
    ("listen.answers", None, SchemaVersion::V0_2),
    ("timeouts.udp_idle", None, SchemaVersion::V0_2),
    ("check.send", None, SchemaVersion::V0_2),
    ("check.body", None, SchemaVersion::V0_2),
    ("listen.tls.acme", None, SchemaVersion::V0_2),
    ("listen.tls.internal", None, SchemaVersion::V0_2),
    ("listen.tls.http3", None, SchemaVersion::V0_2),
    ("upstream.tls.internal", None, SchemaVersion::V0_2),
    ("upstream.tls.insecure_accept_any_certificate", None, SchemaVersion::V0_2),
    ("access.forward.tls.insecure_accept_any_certificate", None, SchemaVersion::V0_2),
    ("access.ext_authz.tls.insecure_accept_any_certificate", None, SchemaVersion::V0_2),
    ("check.close_sessions", None, SchemaVersion::V0_2),
    ("compression.codings", None, SchemaVersion::V0_2),
    ("error_page", None, SchemaVersion::V0_2),
    ("filter", None, SchemaVersion::V0_2),
    ("raw_paths", None, SchemaVersion::V0_3),
    ("filter.root_id", None, SchemaVersion::V0_3),
    ("filter.vm_config", None, SchemaVersion::V0_3),
    ("listen.tls.client_auth", None, SchemaVersion::V0_3),
    ("listen.tls.client_crl", None, SchemaVersion::V0_3),
    ("request_headers", None, SchemaVersion::V0_3),
    ("cors", None, SchemaVersion::V0_3),
    ("cache", None, SchemaVersion::V0_3),
    ("response_headers.hsts_subdomains", None, SchemaVersion::V0_3),
    ("response_headers.hsts_preload", None, SchemaVersion::V0_3),
    ("upstream.host", None, SchemaVersion::V0_3),
    ("check.headers", None, SchemaVersion::V0_3),
    ("access.api_key", None, SchemaVersion::V0_3),
    ("access.oidc", None, SchemaVersion::V0_3),
    ("access.inherit", None, SchemaVersion::V0_3),
    ("access.jwt.cookie", None, SchemaVersion::V0_3),
    ("access.jwt.require", None, SchemaVersion::V0_3),
    ("route.access", None, SchemaVersion::V0_3),
    ("route.limits", None, SchemaVersion::V0_3),
    ("route.timeouts", None, SchemaVersion::V0_3),
    ("route.retry", None, SchemaVersion::V0_3),
    ("route.cors", None, SchemaVersion::V0_3),
    ("route.cache", None, SchemaVersion::V0_3),
    ("route.compression", None, SchemaVersion::V0_3),
    ("route.log", None, SchemaVersion::V0_3),
    ("route.filter", None, SchemaVersion::V0_3),
    ("filter.enabled", None, SchemaVersion::V0_3),
    // `*` stands for any pool.
    ("pool.*.limits", None, SchemaVersion::V0_3),
    ("listen.pool", None, SchemaVersion::V0_3),
    ("balance.sticky_cookie", None, SchemaVersion::V0_3),
    ("limits.scope", None, SchemaVersion::V0_3),
    ("limits.rate.scope", None, SchemaVersion::V0_3),
    ("limits.rate.headers", None, SchemaVersion::V0_3),
    ("limits.rate.dry_run", None, SchemaVersion::V0_3),
    ("limits.rate.ban_for", None, SchemaVersion::V0_3),
    ("limits.buffer_requests", None, SchemaVersion::V0_3),
    ("route.rewrite.reverse", None, SchemaVersion::V0_3),
    ("log.fields", Some("version"), SchemaVersion::V0_3),
    // In version 0.1 an absent field means 30 s, so its members cannot distinguish the two.
    ("timeouts.response_header", Some("30s"), SchemaVersion::V0_2),
];

impl SchemaVersion {
    pub const NEWEST: Self = Self::V0_3;
    pub const PREVIOUS_RELEASE: &str = FormatLevel::PREVIOUS_RELEASE;

    /// See [`FormatLevel::of`].
    pub fn of(version: &str) -> Self {
        Self::at_most(FormatLevel::of(version))
    }

    const fn at_most(level: FormatLevel) -> Self {
        match level as u32 {
            1 => Self::V0_1,
            2 => Self::V0_2,
            _ => Self::V0_3,
        }
    }
}

impl From<SchemaVersion> for u32 {
    fn from(version: SchemaVersion) -> Self {
        version as Self
    }
}

impl Fleet {
    /// See [`Fleet::supported_level`].
    pub fn supported_schema_version(&self) -> SchemaVersion {
        SchemaVersion::at_most(self.supported_level())
    }
}
