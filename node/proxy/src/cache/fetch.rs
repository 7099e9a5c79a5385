//! An upstream request whose response may be cached. Concurrent requests for the same URL wait for that response
//! (collapsed requests, RFC 9111 §4).

use std::sync::{Arc, Weak};

use flotilla_http::head::Head;
use flotilla_net::runtime::clock::millis;
use tokio::sync::watch;

use super::{
    CachePolicy,
    complete_body::CompleteBody,
    fill::FillWriter,
    freshness::{Credentials, Freshness, RequestTraits},
    partition::{Key, Partition},
    purge::has_tag,
    response::{Body, CachedResponse, Metadata},
    vary::{RewrittenHeaders, Vary},
};

/// How long request collapsing (making concurrent cache misses wait for one upstream response) stays disabled for a URL
/// after an uncacheable response, in milliseconds. A cacheable response re-enables it immediately.
const UNCACHEABLE_MILLIS: u64 = 60_000;
/// Maximum number of purged cache tags that an in-progress upstream fetch records, to compare them with the tags of its
/// response. If more tags are purged during the fetch, the response is not stored.
const PURGED_TAGS_MAX: usize = 256;

/// The outcome of an upstream request for a cache miss, as reported to the concurrent requests that wait for the same
/// response.
#[derive(Clone)]
pub(crate) enum Outcome {
    Pending,
    /// The response fetched from the upstream is fresh, and may be served to the matching requests that are waiting for
    /// the same URL.
    Shared(Arc<CachedResponse>),
    /// The fetched response cannot be shared with other requests that are waiting for the same URL.
    Private,
    /// The upstream responded with a server error, in place of which a stale cached response may be served
    /// (`stale-if-error`).
    ServerError,
    Unreachable,
    /// The cache's upstream fetch ended without a result, because the client whose request started it disconnected.
    Abandoned,
}

/// The properties of a request that are used to look it up in the cache.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'a> {
    pub(crate) policy: &'a Arc<CachePolicy>,
    pub(crate) key: &'a [u8],
    pub(crate) selector: &'a [u8],
    /// The request head as it is forwarded upstream.
    pub(crate) request: &'a Head,
    /// The request head as the client sent it; `None` if the request is not authenticated.
    pub(crate) sent_request: Option<&'a Head>,
    pub(crate) credentials: Credentials,
    /// Whether the request's route has `share_cache`.
    pub(crate) shares_cache: bool,
    pub(crate) now: u64,
}

/// Whether a request that misses the cache shares one upstream fetch with concurrent requests (request collapsing).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Collapse {
    Never,
    /// Request collapsing mode for a range request that missed the cache: it may wait for another request's upstream
    /// fetch of the same URL, but other requests may not wait for its own fetch.
    OnlyJoin,
    /// Concurrent cache misses for a URL share one upstream request if they have the same values for these request
    /// headers, which are known from the `Vary` header of the URL's responses.
    By(Vary),
}

/// How a cache miss is handled: with a response that has been cached since, by waiting for a concurrent request's
/// upstream fetch, or with a new fetch.
pub(crate) enum Start {
    /// No upstream request is needed: another request has stored this fresh response in the cache since this request's
    /// cache miss.
    Stored(Arc<CachedResponse>),
    Join(watch::Receiver<Outcome>),
    Fetch(Fetch),
}

/// A cache partition's record of an upstream request in progress (a [`Fetch`]), through which other requests can wait
/// for the same response.
pub(super) struct Registration {
    outcome: watch::Receiver<Outcome>,
    selector: Arc<[u8]>,
    requested_at: u64,
    /// Decides which other requests may wait for this upstream fetch instead of starting their own (request
    /// collapsing). They must have these values for the request headers named in `Vary`. `None` means that no request
    /// may wait.
    joinable_by: Option<Vary>,
    /// The cache tags that have been purged since this upstream request began, so that a response with one of them is
    /// not stored; `None` if the response must not be stored at all.
    purged_tags: Option<Vec<String>>,
}

/// An upstream request that the cache makes after a miss. It lasts until its response has been stored or discarded.
pub(crate) struct Fetch {
    partition: Arc<Partition>,
    policy: Arc<CachePolicy>,
    key: Key,
    selector: Arc<[u8]>,
    credentials: Credentials,
    rewritten_headers: RewrittenHeaders,
    /// The stale cached response that matched the request. The fetched response replaces it, even if the two have
    /// different `Vary` headers.
    superseded: Weak<CachedResponse>,
    requested_at: u64,
    outcome: watch::Sender<Outcome>,
}

impl Registration {
    /// Cancels caching for this in-progress fetch: its response will not be stored, nor served to requests that arrive
    /// from now on.
    pub(super) fn cancel(&mut self) {
        (self.joinable_by, self.purged_tags) = (None, None);
    }

    pub(super) fn purge_tags(&mut self, tags: &[String]) {
        let has_no_such_tag = match &*self.outcome.borrow() {
            Outcome::Shared(response) => !has_tag(&response.head, tags),
            _ => tags.is_empty(),
        };
        if !has_no_such_tag {
            self.joinable_by = None;
            self.purged_tags.iter_mut().for_each(|purged| purged.extend_from_slice(tags));
            self.purged_tags.take_if(|purged| purged.len() > PURGED_TAGS_MAX);
        }
    }

    fn accepts(&self, lookup: &Lookup<'_>) -> bool {
        let Some(vary) = self.joinable_by.as_ref().filter(|_| *self.selector == *lookup.selector) else {
            return false;
        };
        let is_for_request = match &*self.outcome.borrow() {
            Outcome::Pending => vary.matches(lookup.request),
            Outcome::Shared(response) => {
                response.staleness(lookup.now).is_none()
                    && response.is_for(lookup.selector, lookup.request, lookup.credentials)
            }
            Outcome::Private | Outcome::ServerError | Outcome::Unreachable | Outcome::Abandoned => false,
        };
        // An old fetch may be stuck, while the target would respond to a new one.
        let is_recent = lookup.now < self.requested_at + millis(lookup.policy.config.lock_timeout);
        is_for_request && is_recent && lookup.policy.app.is_within_lease(self.requested_at, lookup.now)
    }
}

impl Lookup<'_> {
    pub(crate) fn traits(&self) -> RequestTraits {
        RequestTraits::of(self.request, self.credentials, self.shares_cache)
    }

    /// Returns for how many milliseconds a cached response has been stale, or `None` while it is fresh. Returns
    /// `u64::MAX` if this proxy may have missed a cache purge that covers the response.
    pub(crate) fn staleness(&self, response: &CachedResponse) -> Option<u64> {
        match self.policy.app.is_within_lease(response.metadata.requested_at, self.now) {
            true => response.staleness(self.now),
            false => Some(u64::MAX),
        }
    }

    /// Handles a cache miss: joins an upstream fetch that is already in progress for the same response, or starts a new
    /// one. `known` holds the cached response that an earlier lookup found, if any. It is replaced with the one that is
    /// cached now, because the earlier one may have been purged since.
    pub(crate) fn start(&self, collapse: Collapse, known: &mut Option<Arc<CachedResponse>>) -> Start {
        let (partition, forbids_storing) =
            (self.policy.app.partition.load_full(), self.traits().forbids_storing);
        let mut fetches = partition.fetches();
        let resource = partition.peek(self.key);
        *known = resource.and_then(|all| all.select(self.selector, self.request, self.credentials).cloned());
        if let Some(fresh) = known.clone().filter(|response| self.staleness(response).is_none()) {
            return Start::Stored(fresh);
        }
        // A 304 would store the response again after the purge has removed it.
        known.take_if(|stale| partition.is_being_purged(self.key, stale));
        let mut others = fetches.get(self.key).filter(|_| collapse != Collapse::Never).into_iter().flatten();
        if let Some(other) = others.find(|other| other.accepts(self)) {
            return Start::Join(other.outcome.clone());
        }
        let (outcome, receiver) = watch::channel(Outcome::Pending);
        let (key, selector): (Key, Arc<[u8]>) = (self.key.into(), self.selector.into());
        fetches.entry(Arc::clone(&key)).or_default().push(Registration {
            outcome: receiver,
            selector: Arc::clone(&selector),
            requested_at: self.now,
            joinable_by: match collapse {
                Collapse::By(vary) if !forbids_storing => Some(vary),
                Collapse::By(_) | Collapse::Never | Collapse::OnlyJoin => None,
            },
            purged_tags: Some(Vec::new()),
        });
        drop(fetches);
        let rewritten_headers = self.sent_request.map(|sent| RewrittenHeaders::between(sent, self.request));
        Start::Fetch(Fetch {
            partition,
            policy: Arc::clone(self.policy),
            key,
            selector,
            credentials: self.credentials,
            rewritten_headers: rewritten_headers.unwrap_or_default(),
            superseded: known.as_ref().map(Arc::downgrade).unwrap_or_default(),
            requested_at: self.now,
            outcome,
        })
    }
}

impl Fetch {
    pub(crate) fn policy(&self) -> &CachePolicy {
        &self.policy
    }

    pub(crate) fn requested_at(&self) -> u64 {
        self.requested_at
    }

    /// Whether `response` varies on a header that the proxy removed from or changed in the authenticated request. Such
    /// a response may be personal, and must not be cached.
    pub(crate) fn varies_on_rewritten_header(&self, response: &Head) -> bool {
        self.rewritten_headers.is_in_vary_of(response)
    }

    /// Returns the size in bytes of the largest response body that the cache can store for this upstream request.
    pub(crate) fn body_bytes_max(&self) -> u64 {
        self.policy.config.max_object_size.min(self.partition.body_bytes_max())
    }

    /// Starts buffering a response body for the cache, and returns a writer and a handle to read the body. `length` is
    /// its size in bytes, if known. Returns `None` if the cache partition has no memory for it.
    pub(crate) fn start_body(&self, length: Option<u64>) -> Option<(FillWriter, Body)> {
        self.make_room(length.unwrap_or(0));
        let mut memory = self.partition.budget.reserve(0);
        let writer = (memory.grow_to(length.unwrap_or(1)))
            .then(|| FillWriter::new(memory, self.body_bytes_max(), self.partition.body_bytes_max()))?;
        let body = writer.body();
        Some((writer, body))
    }

    /// Evicts cached responses if the cache partition has no memory for `bytes` more of this fetch's response body.
    pub(crate) fn make_room(&self, bytes: u64) {
        self.partition.make_room(bytes);
    }

    /// Builds the cache entry for the upstream response of this fetch, received at time `now`. The response head `head`
    /// must have no hop-by-hop headers.
    pub(crate) fn response(
        &self,
        (request, head): (&Head, &Head),
        body: Body,
        freshness: Freshness,
        now: u64,
    ) -> Arc<CachedResponse> {
        let metadata = Metadata {
            policy: Arc::downgrade(&self.policy),
            selector: Arc::clone(&self.selector),
            vary: Vary::new(head, request),
            freshness,
            credentials: self.credentials,
            requested_at: self.requested_at,
            received_at: now,
        };
        Arc::new(CachedResponse::new(head, body, metadata))
    }

    /// Publishes the outcome of the cache's upstream fetch, and wakes the requests that are waiting for it.
    pub(crate) fn publish(&self, outcome: Outcome) {
        self.outcome.send_replace(outcome);
    }

    /// Stores a response and its complete body in the cache, unless a matching purge has happened since the upstream
    /// request began.
    pub(crate) fn store(self, response: &CachedResponse, body: CompleteBody) {
        let mut stored = CachedResponse::new(&response.head, Body::Complete(body), response.metadata.clone());
        stored.memory = Some(self.partition.budget.reserve(stored.overhead()));
        let fetches = self.partition.fetches();
        let own = fetches.get(&self.key).into_iter().flatten().find(|other| self.is(other));
        if own.and_then(|own| own.purged_tags.as_ref()).is_none_or(|tags| has_tag(&stored.head, tags)) {
            return;
        }
        self.partition.update(&fetches, &self.key, |resource| {
            let is_replaced = |old: &Arc<CachedResponse>| old.metadata.competes_with(&stored.metadata);
            resource.variants.retain(|old| Arc::as_ptr(old) != self.superseded.as_ptr());
            // A slow response must not replace one that was requested after it.
            if resource
                .variants
                .iter()
                .all(|old| !is_replaced(old) || old.metadata.requested_at <= self.requested_at)
            {
                resource.variants.retain(|old| !is_replaced(old));
                resource.variants.push(Arc::new(stored));
            }
            resource.uncacheable_until[self.credentials as usize] = 0;
        });
    }

    /// Records that the fetched response is not cacheable, and removes the stale cached response `superseded`, if there
    /// is one.
    pub(crate) fn mark_uncacheable(self, superseded: Option<&Arc<CachedResponse>>, now: u64) {
        self.publish(Outcome::Private);
        let resource = self.partition.peek(&self.key);
        if superseded.is_none()
            && resource
                .is_some_and(|known| known.is_uncacheable(self.credentials, now + UNCACHEABLE_MILLIS / 2))
        {
            return;
        }
        self.partition.update(&self.partition.fetches(), &self.key, |resource| {
            resource.variants.retain(|stored| superseded.is_none_or(|old| !Arc::ptr_eq(old, stored)));
            resource.uncacheable_until[self.credentials as usize] = now + UNCACHEABLE_MILLIS;
        });
    }

    /// Ends a fetch whose response says nothing about those that others get. Collapsing stops only if a request has
    /// waited in vain, and resumes with the next response that is stored.
    pub(crate) fn end_unshared(self, now: u64) {
        // The registration has one receiver.
        match self.outcome.receiver_count() > 1 {
            true => self.mark_uncacheable(None, now),
            false => self.publish(Outcome::Private),
        }
    }

    /// Ends an upstream fetch for the HTTP cache without storing its response, and removes the cached response
    /// `outdated`, which the upstream's response has superseded.
    pub(crate) fn remove_outdated(self, outdated: &Arc<CachedResponse>) {
        self.publish(Outcome::Private);
        self.remove(outdated);
    }

    /// Removes a cached response for the URL of this fetch.
    pub(crate) fn remove(&self, response: &Arc<CachedResponse>) {
        self.partition.remove(&self.key, response);
    }

    fn is(&self, registration: &Registration) -> bool {
        registration.outcome.same_channel(&self.outcome.subscribe())
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        let mut fetches = self.partition.fetches();
        let own = self.outcome.subscribe();
        if let Some(registrations) = fetches.get_mut(&self.key) {
            registrations.retain(|other| !other.outcome.same_channel(&own));
            if registrations.is_empty() {
                fetches.remove(&self.key);
            }
        }
        drop(fetches);
        if matches!(*own.borrow(), Outcome::Pending) {
            self.publish(Outcome::Abandoned);
        }
    }
}
