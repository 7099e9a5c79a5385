//! The requests that the cache repeats in the background: to refresh a stale response while it is still served
//! (`stale-while-revalidate`, RFC 5861 §3), to store a response that a client has only validated, and for a client that
//! was detached from a response that it shared.

use std::{rc::Rc, sync::Arc, task::Poll};

use flotilla_http::{h1::Framing, head::Head};
use flotilla_net::runtime::task::spawn_detached;
use flotilla_rules::{
    error::ProxyError,
    headers::{self, ClientInfo},
};
use tokio::time::Instant;

use super::{
    download::Download,
    store::{FetchContext, OwnFetch},
};
use crate::{
    cache::{
        CachePolicy,
        fetch::{Collapse, Lookup, Start},
        fill::{BodyCursor, Prefix, Remainder},
        response::CachedResponse,
    },
    generation::outcome::RequestOutcome,
    http::{
        body::{BodyEncoding, MessageWriter},
        pending_queue,
        subrequest::SubrequestBody,
        upstream::{UpstreamRequest, UpstreamResponse, send_upstream},
    },
    upstream::concurrency_limit::Permit,
};

/// Where a request was routed.
#[derive(Clone, Copy, Default)]
pub(super) struct Destination {
    pub(super) pool: usize,
    pub(super) hash_key: Option<u64>,
}

/// A copy of a client's request, for the whole response.
pub(super) struct RepeatedRequest {
    request: Head,
    client_info: ClientInfo,
    destination: Destination,
    permit: Option<Permit>,
}

impl RepeatedRequest {
    pub(super) fn new(request: &Head, client_info: ClientInfo, destination: Destination) -> Self {
        let mut request = request.clone();
        request.set_method(b"GET");
        for name in ["range", "if-range", "if-none-match", "if-modified-since"] {
            request.remove_named(name.as_bytes());
        }
        RepeatedRequest { request, client_info, destination, permit: None }
    }

    /// Starts revalidating `stale`, unless another request is already doing so.
    pub(super) fn revalidate(
        mut self,
        mut context: FetchContext,
        lookup: &Lookup<'_>,
        stale: &CachedResponse,
    ) {
        let mut stored = None;
        let Start::Fetch(fetch) = lookup.start(Collapse::By(stale.metadata.vary.clone()), &mut stored) else {
            return;
        };
        context.refreshed.clone_from(&stored);
        let mut fetch = OwnFetch::new(fetch, lookup.traits(), stored);
        fetch.replace_conditions(&mut self.request);
        self.fill(context, lookup.policy, fetch);
    }

    /// Starts fetching a response for the cache, and for the requests that wait for `fetch`.
    pub(super) fn fill(mut self, context: FetchContext, policy: &Arc<CachePolicy>, fetch: OwnFetch) {
        let (policy, guard) = (Arc::clone(policy), context.worker_config.local.users.acquire());
        spawn_detached(async move {
            let (_guard, mut response) = (guard, Head::default());
            match self.send(&context, &mut response).await {
                Ok(upstream) => {
                    let now = policy.app.millis_at(Instant::now());
                    fetch.complete(context, (&self.request, &mut response), upstream, &mut self.permit, now);
                }
                Err(error) => {
                    context.record_refresh(error.status_and_body().0, RequestOutcome::of_error(&error));
                    fetch.fail(&error);
                }
            }
        });
    }

    /// Starts fetching the body of `first` again, and returns the remainder. Reading it fails if the new body has
    /// another start, or does not fit the head that the client has received.
    pub(super) fn resume(
        mut self,
        context: FetchContext,
        policy: &CachePolicy,
        first: Arc<CachedResponse>,
        Remainder { after, range }: Remainder,
    ) -> BodyCursor {
        let ((writer, cursor), guard) =
            (policy.app.unstored_body(range), context.worker_config.local.users.acquire());
        spawn_detached(async move {
            let (_guard, mut response) = (guard, Head::default());
            let Ok(upstream) = self.send(&context, &mut response).await else { return };
            let is_same = first.describes_body_of(&response);
            drop(first);
            let (true, Ok(framing)) = (is_same, headers::check_response(&response, false)) else {
                return;
            };
            let keeps_alive = !headers::closes_connection(&response) && framing != Framing::UntilClose;
            let download = Download { writer, storing: None, resumed: Some((after, Prefix::default())) };
            download.run(context, upstream, (framing, keeps_alive)).await;
            drop(self.permit);
        });
        cursor
    }

    async fn send(
        &mut self,
        context: &FetchContext,
        response: &mut Head,
    ) -> Result<UpstreamResponse, ProxyError> {
        let (worker, worker_config) = (&context.worker, Rc::clone(&context.worker_config));
        let generation = &worker_config.local.generation;
        let policy = generation.policies.of(context.route);
        for (auth, _) in &policy.auth {
            auth.sign(&self.client_info, &mut self.request)?;
        }
        let (mut deadline, mut writer) = (context.deadline(), MessageWriter::default());
        writer.start_request(&self.request, BodyEncoding::Plain);
        let mut source = SubrequestBody::new(&[], |_| Poll::Pending);
        if let Some(limits) = &generation.concurrency_limits {
            self.permit =
                pending_queue::acquire_app_permit(worker, &worker_config, limits, &mut deadline, &mut source)
                    .await?;
        }
        let request = UpstreamRequest {
            pool: self.destination.pool,
            policy,
            hash_key: self.destination.hash_key,
            request: &self.request,
            request_writer: &mut writer,
            response,
            has_body: false,
            replay_bytes_max: 0,
            is_idempotent: true,
            may_queue: true,
            expects_continue: false,
            tried: None,
            attempt_log: None,
            owner: None,
        };
        send_upstream(worker, &worker_config, &mut deadline, request, &mut source).await
    }
}
