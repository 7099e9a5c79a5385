//! Converts access log records to API messages. Performs no I/O.

use flotilla_api::v1::{Event, LogRecord, log_record};
use flotilla_proxy::access_log::{Kind, Record};

pub(crate) fn log_record_to_pb(record: Record<'_>, node: &str) -> LogRecord {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let micros = |time: std::time::Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let common = LogRecord {
        time_us: record.time_micros(),
        node: node.to_owned(),
        app: record.app().to_owned(),
        ..LogRecord::default()
    };
    let kind = match record.kind() {
        Kind::Request => log_record::Kind::Request,
        Kind::Session => log_record::Kind::Session,
        Kind::Note => {
            let kind = log_record::Kind::Event.into();
            return LogRecord { kind, message: text(record.path()), ..common };
        }
    };
    let headers = record.headers().filter(|(_, value)| !value.is_empty());
    LogRecord {
        kind: kind.into(),
        generation: record.generation(),
        version: record.version().unwrap_or(0),
        port: record.port().into(),
        client: record.client().map(|client| client.to_string()).unwrap_or_default(),
        method: text(record.method()),
        host: text(record.host()),
        path: text(record.path()),
        protocol: record.protocol().to_owned(),
        status: record.status().into(),
        received: record.received(),
        sent: record.sent(),
        took_us: micros(record.took()),
        first_byte_us: record.first_byte().map(micros),
        target: record.target().map(ToString::to_string).unwrap_or_default(),
        tries: record.tries(),
        tls: record.tls().to_owned(),
        route: record.route().to_owned(),
        request_id: text(record.request_id()),
        trace_id: text(record.trace_id()),
        cache: record.cache().to_owned(),
        end: record.reason().word().to_owned(),
        headers: headers.map(|(name, value)| (name.to_owned(), text(value))).collect(),
        ..common
    }
}

pub(crate) fn event_to_log_record(event: Event) -> LogRecord {
    let Event { index: _, time_ms, app, node, message, versions } = event;
    let (kind, time_us) = (log_record::Kind::Event.into(), time_ms.saturating_mul(1000));
    LogRecord { kind, time_us, node, app, message, versions, ..LogRecord::default() }
}
