//! Selects which of a config generation's requests and sessions are written to the access log or traced.

use std::{net::IpAddr, time::Duration};

use flotilla_http::head::Head;
use flotilla_rules::{
    connection_info::TlsSession,
    headers::{self, ClientInfo},
    rewrite::TemplateInput,
};
use flotilla_spec::template::Placeholder;
use tokio::time::Instant;

use super::{connection_info::next_connection_id, generation::WorkerConfig};
use crate::{
    access_log::{Reason, RecordBuilder, trace::Span},
    worker::Worker,
};

/// A session has no request, so only the placeholders of TLS have a value.
fn session_value(placeholder: &Placeholder, tls: Option<&TlsSession>) -> Vec<u8> {
    if !matches!(placeholder, Placeholder::TlsSni | Placeholder::TlsVersion | Placeholder::TlsCipher) {
        return Vec::new();
    }
    let mut client = ClientInfo::new(([0; 4], 0).into(), 0, true);
    client.tls = tls.and_then(|tls| tls.version);
    TemplateInput { tls, ..TemplateInput::new(&client) }.owned_value(placeholder, &Head::default())
}

impl WorkerConfig {
    /// Starts the access log record of a TCP or UDP session. The callback `client` returns the client's address, the
    /// port and the TLS session, and is called only if the session is recorded.
    pub(crate) fn log_session<'a>(
        &self,
        worker: &Worker,
        client: impl FnOnce() -> (Option<IpAddr>, u16, Option<&'a TlsSession>),
    ) -> Option<Box<RecordBuilder>> {
        let mut record = self.is_logged(worker).then(|| self.new_record(worker))?;
        let (client, port, tls) = client();
        record.begin_session(self.shared.protocol);
        record.set_client(client.map(|client| client.to_canonical()), port, tls.and_then(|tls| tls.version));
        if record.has_template() {
            record.capture_for_template(|part| session_value(part, tls), next_connection_id(), 1);
        }
        Some(record)
    }

    /// Starts the access log record of a request. `port` is the port that the client connected to. `version` is the
    /// HTTP version; `None` takes it from the request line.
    #[inline(always)]
    pub(crate) fn log_request(
        &self,
        worker: &Worker,
        client_info: &ClientInfo,
        port: u16,
        request: &Head,
        version: Option<&'static str>,
    ) -> Option<Box<RecordBuilder>> {
        let may_be_recorded = self.is_logged(worker) || self.local.generation.config.trace.is_some();
        may_be_recorded.then(|| self.start_record(worker, client_info, port, request, version))?
    }

    fn start_record(
        &self,
        worker: &Worker,
        client_info: &ClientInfo,
        port: u16,
        request: &Head,
        version: Option<&'static str>,
    ) -> Option<Box<RecordBuilder>> {
        let trace = self
            .local
            .generation
            .config
            .trace
            .as_ref()
            .filter(|_| !self.shared.is_probe_listener && worker.log.is_traced());
        let span = trace.and_then(|trace| Span::start(worker, trace, request, client_info.peer_address()));
        let mut record = (span.is_some() || self.is_logged(worker)).then(|| self.new_record(worker))?;
        record.begin_request(
            version.unwrap_or(if request.is_http10() { "HTTP/1.0" } else { "HTTP/1.1" }),
            span,
        );
        record.set_client(Some(client_info.ip), port, client_info.tls);
        record.capture_request(worker, headers::original_host(request, client_info), request);
        Some(record)
    }

    /// Records a request whose head could not be parsed, and which was rejected with `status`.
    pub(crate) fn log_unparsed_request(
        &self,
        worker: &Worker,
        client_info: &ClientInfo,
        port: u16,
        version: Option<&'static str>,
        (status, end_reason): (u16, Reason),
    ) {
        if self.is_logged(worker) {
            let mut record = self.new_record(worker);
            record.begin_request(version.unwrap_or("HTTP/1.1"), None);
            record.set_client(Some(client_info.ip), port, client_info.tls);
            record.set_reason(end_reason);
            record.finish_request(status, None, Duration::ZERO, None, Instant::now());
        }
    }

    /// Whether the app has an access log, or a client is streaming its log. Traffic on the private listeners for this
    /// node's own probes is never recorded.
    #[inline]
    fn is_logged(&self, worker: &Worker) -> bool {
        let config = &self.local.generation.config;
        (config.log.is_some() || worker.log.has_reader(&config.app)) && !self.shared.is_probe_listener
    }

    fn new_record(&self, worker: &Worker) -> Box<RecordBuilder> {
        RecordBuilder::new(worker, &worker.log, self.local.log_source())
    }
}
