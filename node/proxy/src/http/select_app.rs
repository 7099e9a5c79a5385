//! Finds the app of a request, and lets that app admit the connection.

use std::{mem, rc::Rc, sync::atomic::Ordering::Relaxed, time::Duration};

use flotilla_http::head::Head;
use flotilla_rules::{
    domains::{Demand, Domains},
    fixed_response::FixedResponse,
    headers,
    virtual_hosts::PathError,
};

use super::connection::{CloseAction, Connection, Downstream};
use crate::{
    generation::outcome::Refusal,
    worker::{admit, generation::WorkerConfig},
};

impl<C: Downstream> Connection<C> {
    /// Selects the app and the config generation for a request. If no app serves the request, the error says how to
    /// close the connection.
    pub(crate) fn select_app(&mut self, request: &Head) -> Result<Rc<WorkerConfig>, CloseAction> {
        if let Some(challenge_response) = self.worker.shared.acme_challenges.http_response(request) {
            return Err(CloseAction::Respond(challenge_response));
        }
        if C::IS_HTTP3 {
            self.check_http3_app(request)?;
        }
        let worker_config = match self.listener.port.exclusive() {
            Some(binding) => {
                let worker_config = binding.choose_for_request(&self.worker, &mut self.client_info, request);
                self.listener.binding = binding;
                worker_config
            }
            None => self.select_app_by_host(request)?,
        };
        if self.listener.binding.shared.is_retired.load(Relaxed) {
            // Either makes the client repeat the request on a new connection (RFC 9112 §9.3.1, RFC 9110 §15.5.20).
            return Err(if C::IS_FRAMED { FixedResponse::MISDIRECTED.into() } else { CloseAction::Linger });
        }
        if self.listener.tls.as_ref().is_some_and(|client| {
            !client.is_admitted(&self.listener.binding.shared, &worker_config.shared, &self.deadline.timer)
        }) {
            worker_config.local.metrics.rejected_access.inc();
            worker_config.stats.iter().for_each(|stats| stats.record_refusal(Refusal::Ordered));
            // RFC 9110 §15.5.20: a new connection made for this host may be admitted.
            return Err(self.refuse(&worker_config, FixedResponse::TLS_POLICY_NOT_MET));
        }
        if let Err(too_large) = headers::check_size(request, &worker_config.local.generation.config.limits) {
            return Err(self.refuse(&worker_config, self.count_malformed(Some(&worker_config), too_large)));
        }
        self.apply_config(&worker_config);
        self.metrics.received_client.add(mem::take(&mut self.uncounted_bytes) as u64);
        Ok(worker_config)
    }

    /// Selects again after a visit without TLS has had the chance to add its host as a domain.
    pub(super) async fn select_app_on_demand(
        &mut self,
        request: &Head,
        refusal: CloseAction,
    ) -> Result<Rc<WorkerConfig>, CloseAction> {
        let is_unknown = |(domains, demand, _): &(Domains, Demand, _)| domains.app_of(&demand.host).is_none();
        let is_unrouted =
            matches!(self.listener.port.for_request(headers::host_of(request), request.path()), Ok(None));
        let Some((domains, demand, wait)) = self.demand(request).filter(|it| is_unrouted && is_unknown(it))
        else {
            return Err(refusal);
        };
        let host = demand.host.clone();
        domains.add(demand, wait).await;
        if domains.app_of(&host).is_some() { self.select_app(request) } else { Err(refusal) }
    }

    /// With TLS, the handshake has made the demand.
    fn demand(&self, request: &Head) -> Option<(Domains, Demand, Duration)> {
        let host = self.listener.tls.is_none().then(|| headers::without_port(headers::host_of(request)))?;
        self.listener.port.demand(host, self.client_info.peer_address().ip())
    }

    /// Whether the selected app has yet to admit the connection.
    #[inline]
    pub(super) fn needs_admission(&self) -> bool {
        self.listener.shared.as_ref().is_some_and(|shared| !shared.is_admitted(&self.listener.binding))
    }

    pub(super) fn is_pooled(&self) -> bool {
        self.listener.shared.as_ref().is_some_and(|shared| shared.is_pooled.get())
    }

    pub(super) async fn admit(&self, worker_config: &WorkerConfig) -> Result<(), CloseAction> {
        let (Some(shared), peer) = (&self.listener.shared, self.client_info.peer_address()) else {
            return Ok(());
        };
        // The pipeline rejects and logs the request, and the connection stays open for other apps.
        if worker_config.is_banned(peer.ip()) {
            return Ok(());
        }
        shared.admit(&self.worker, &self.listener.binding, worker_config, peer).await.map_err(|reason| {
            admit::record_rejection(&self.worker, worker_config, peer, reason);
            self.refuse(worker_config, reason.response())
        })
    }

    /// Returns the app of a request whose head is malformed, too large or late, if what has arrived shows it.
    #[cold]
    pub(super) fn app_of_unparsed(&self) -> Option<Rc<WorkerConfig>> {
        let port = &self.listener.port;
        let binding = match host_and_path(self.read_buf.bytes()) {
            Some((host, path)) => port.for_request(host, path).ok()??,
            None => port.first().filter(|_| port.has_sole_app())?,
        };
        Some(binding.choose(&self.worker, self.client_info.split_key()))
    }

    /// Rejects an HTTP/3 request with 421 if its app does not serve HTTP/3. The client then retries over TCP (RFC 7838
    /// §6).
    fn check_http3_app(&self, request: &Head) -> Result<(), CloseAction> {
        let port = &self.listener.port;
        if self.client_info.client_address().is_none()
            && let Ok(Some(app)) = port.for_request(headers::host_of(request), request.path())
            && app
                .current_config(&self.worker)
                .shared
                .lacks_client_address(self.client_info.peer_address().ip())
        {
            return Err(FixedResponse::NO_HTTP3.into());
        }
        // An app that has just turned HTTP/3 off still has the closing port.
        let has_port = |app: &str| {
            let binding = port.for_request(headers::host_of(request), request.path());
            matches!(binding, Ok(Some(binding)) if *binding.shared.app == *app)
        };
        let response = match port.listener.app_without_http3(request) {
            Err(error) => FixedResponse::for_path(error),
            Ok(Some(app)) if !has_port(&app) => FixedResponse::NO_HTTP3,
            Ok(Some(_) | None) => return Ok(()),
        };
        Err(CloseAction::from(response))
    }

    /// Selects the app by the request's host, on a port that several apps share.
    #[cold]
    fn select_app_by_host(&mut self, request: &Head) -> Result<Rc<WorkerConfig>, CloseAction> {
        let host = headers::host_of(request);
        let binding = match self.listener.port.for_request(host, request.path()) {
            Ok(Some(binding)) => binding,
            Ok(None) => return Err(self.without_app(host, None)),
            Err(error @ PathError::Reserved) => return Err(self.without_app(host, Some(error))),
            Err(error @ PathError::Ambiguous) => return Err(FixedResponse::for_path(error).into()),
        };
        let worker_config = binding.choose_for_request(&self.worker, &mut self.client_info, request);
        if worker_config
            .shared
            .access_rules
            .as_ref()
            .is_some_and(|entry_rules| !entry_rules.allows(self.client_info.ip))
        {
            worker_config.local.metrics.rejected_access.inc();
            worker_config.stats.iter().for_each(|stats| stats.record_refusal(Refusal::Ordered));
            return Err(self.refuse(&worker_config, FixedResponse::FORBIDDEN));
        }
        if worker_config.local.generation.config.ports.iter().any(|port| port.domains.is_some())
            && let Some((domains, demand, _)) = self.demand(request)
        {
            domains.notify(demand);
        }
        self.listener.binding = binding;
        Ok(worker_config)
    }

    /// Ends a request that no app of the port gets.
    fn without_app(&self, host: &str, reserved: Option<PathError>) -> CloseAction {
        // The connection has outlived its app on this node. On a new one, the client may find it on another.
        let has_left = self.listener.binding.shared.is_removed.load(Relaxed);
        if has_left && !C::IS_FRAMED && self.requests > 0 {
            return CloseAction::Linger;
        }
        if reserved.is_none() {
            self.worker.limit_metrics.unclaimed_host.inc();
        }
        // RFC 9110 §15.5.20: with TLS, another connection with a different server name may reach that host.
        let has_sent_name =
            || self.listener.info.as_ref().is_some_and(|info| info.tls.iter().any(|tls| tls.name.is_some()));
        let may_reconnect = if reserved.is_some() { has_sent_name() } else { self.client_info.is_secure };
        if (may_reconnect || has_left && C::IS_FRAMED) && self.listener.port.for_host(Some(host)).is_none() {
            return FixedResponse::MISDIRECTED.into();
        }
        reserved.map_or(FixedResponse::UNKNOWN_HOST, FixedResponse::for_path).into()
    }

    /// Refuses a request whose app is known, before the pipeline has begun.
    #[cold]
    fn refuse(&self, worker_config: &WorkerConfig, response: FixedResponse) -> CloseAction {
        let headers = &worker_config.local.generation.config.host_headers;
        if headers.is_empty() {
            return response.into();
        }
        let (mut response, mut out) = (response.to_local(), Vec::new());
        response.add_host_headers(headers, &self.client_info);
        response.write(&self.worker.date.at(self.worker.clock.now()), Some("close"), &mut out);
        CloseAction::Respond(out.into())
    }
}

/// Takes the host and the path from the complete lines at the start of an HTTP/1 request.
fn host_and_path(head: &[u8]) -> Option<(&str, &str)> {
    fn text(bytes: &[u8]) -> Option<&str> {
        str::from_utf8(bytes).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_graphic()))
    }
    let lines = head.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
    let mut lines = lines.map(<[u8]>::trim_ascii_end).take_while(|line| !line.is_empty());
    let target =
        lines.next()?.split(|byte| *byte == b' ').nth(1).filter(|target| target.starts_with(b"/"))?;
    let (_, host) = lines
        .filter_map(|line| line.split_at_checked(5))
        .find(|(name, _)| name.eq_ignore_ascii_case(b"host:"))?;
    Some((text(host.trim_ascii())?, text(target.split(|byte| *byte == b'?').next()?)?))
}

#[test]
fn only_complete_lines_of_the_head_show_the_host() {
    for (head, expected) in [
        ("GET /a?b HTTP/1.1\r\nHOST:  a.test \r\nCookie: aaa", Some(("a.test", "/a"))),
        ("GET / HTTP/1.1\r\nHost: a.test", None),
        ("GET / HTTP/1.1\r\n\r\nHost: a.test\r\n", None),
        ("GET http://b.test/ HTTP/1.1\r\nHost: a.test\r\n", None),
        ("GET /\0 HTTP/1.1\r\nHost: a.test\r\n", None),
        ("", None),
    ] {
        assert_eq!(host_and_path(head.as_bytes()), expected, "{head:?}");
    }
}
