//! Serde implementations for the limits of an app.

use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer, ser::SerializeMap as _};

use super::OneOrMany;
use crate::{
    LimitScope, Limits, Rate,
    units::{self, DurationText, SizeText},
};

/// An app's [`Limits`] in the form in which a spec file writes them, where the key `rate` holds either one rate limit
/// or a list of them.
#[derive(Deserialize)]
#[serde(rename = "Limits", default, deny_unknown_fields)]
pub(crate) struct LimitsTable {
    scope: LimitScope,
    max_connections: u32,
    max_connections_per_ip: u32,
    #[serde(deserialize_with = "units::size")]
    max_header_size: u64,
    #[serde(deserialize_with = "units::size")]
    max_request_line: u64,
    max_header_fields: u32,
    max_requests_per_connection: u32,
    #[serde(deserialize_with = "units::size")]
    max_body_size: u64,
    buffer_requests: bool,
    max_in_flight: u32,
    max_pending: u32,
    #[serde(deserialize_with = "units::duration")]
    pending_timeout: Duration,
    target_soft: u32,
    target_hard: u32,
    #[serde(deserialize_with = "super::one_or_more")]
    rate: Vec<Rate>,
}

table!(LimitsTable {
    ; scope, max_connections, max_connections_per_ip, max_header_size: SizeText, max_request_line: SizeText, max_header_fields,
    max_requests_per_connection, max_body_size: SizeText, buffer_requests, max_in_flight,
    max_pending, pending_timeout: DurationText, target_soft, target_hard, rate: OneOrMany
} _this => Self::default());

impl Default for LimitsTable {
    fn default() -> Self {
        Self::from(&Limits::default())
    }
}

impl From<&Limits> for LimitsTable {
    fn from(limits: &Limits) -> Self {
        let Limits {
            scope,
            max_connections,
            max_connections_per_ip,
            max_header_size,
            max_request_line,
            max_header_fields,
            max_requests_per_connection,
            max_body_size,
            buffer_requests,
            max_in_flight,
            max_pending,
            pending_timeout,
            target_soft,
            target_hard,
            rate: _,
            other_rates: _,
        } = *limits;
        Self {
            scope,
            max_connections,
            max_connections_per_ip,
            max_header_size,
            max_request_line,
            max_header_fields,
            max_requests_per_connection,
            max_body_size,
            buffer_requests,
            max_in_flight,
            max_pending,
            pending_timeout,
            target_soft,
            target_hard,
            rate: limits.rates().cloned().collect(),
        }
    }
}

impl From<LimitsTable> for Limits {
    fn from(table: LimitsTable) -> Self {
        let mut rates = table.rate.into_iter();
        Self {
            scope: table.scope,
            max_connections: table.max_connections,
            max_connections_per_ip: table.max_connections_per_ip,
            max_header_size: table.max_header_size,
            max_request_line: table.max_request_line,
            max_header_fields: table.max_header_fields,
            max_requests_per_connection: table.max_requests_per_connection,
            max_body_size: table.max_body_size,
            buffer_requests: table.buffer_requests,
            max_in_flight: table.max_in_flight,
            max_pending: table.max_pending,
            pending_timeout: table.pending_timeout,
            target_soft: table.target_soft,
            target_hard: table.target_hard,
            rate: rates.next(),
            other_rates: rates.collect(),
        }
    }
}

impl Serialize for Limits {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        LimitsTable::from(self).serialize_table(serializer)
    }
}
