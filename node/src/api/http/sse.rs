//! Streaming responses as server-sent events.
//!
//! A reconnecting client sends its position in `Last-Event-ID` and misses no events. A finished stream ends with the
//! event `end`; a client that reconnects after it gets 204, which stops further reconnects.

use std::{collections::BTreeMap, time::Duration};

use axum::response::{
    IntoResponse as _, Response,
    sse::{Event, KeepAlive, Sse},
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, future::select, stream::select_all};
use http::{HeaderMap, StatusCode};
use prost_reflect::DynamicMessage;
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Status, Streaming};

use super::{HttpApi, decode_response, json, problem::Problem, routes::RouteMatch};
use crate::{
    api::auth::{AuthenticatedCaller, oidc::OidcSession},
    security::rpcs::{Cursor, ResponseMode},
};

/// The event id that marks the final event of a server-sent event stream.
const END: &str = "end";
/// How long a client of server-sent events waits before it reconnects.
const RETRY: Duration = Duration::from_secs(1);
/// Minimum time between two polls of a non-streaming gRPC method whose results are sent as server-sent events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between keep-alive comments on a server-sent event stream, which keep intermediate proxies from closing the
/// connection as idle.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// Maximum lifetime of a server-sent event stream, after which the client reconnects.
const LIFETIME_MAX: Duration = Duration::from_secs(600);

/// A gRPC call whose responses are streamed to an HTTP client as server-sent events.
pub(super) struct Subscription {
    pub(super) matched: RouteMatch,
    pub(super) message: DynamicMessage,
}

impl HttpApi {
    pub(super) fn event_stream(
        &self,
        mut subscription: Subscription,
        caller: AuthenticatedCaller,
        headers: &HeaderMap,
    ) -> Result<Response, Problem> {
        let last = last_event_id(headers);
        if last == END {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        subscription.resume_after(last)?;
        let updates = futures_util::stream::unfold(
            Watcher::new(self, subscription, caller.clone(), false),
            Watcher::next_event,
        );
        let events = updates.map(|SseEvent { payload, cursor }| {
            let event = Event::default().retry(RETRY);
            let event = match cursor {
                Some(cursor) => event.id(cursor.to_string()),
                None => event,
            };
            match payload {
                Payload::Value(value) => event.data(value.to_string()),
                Payload::Problem(problem) => event.event("failure").data(problem.to_string()),
                Payload::End => event.event(END).id(END).data("{}"),
            }
        });
        self.sse_response(events, &caller)
    }

    /// Multiplexes several server-sent event streams over one connection, because browsers limit the connections per
    /// origin. Each subscription is paired with the name that the client gave it.
    pub(super) fn multiplexed_stream(
        &self,
        subscriptions: Vec<(String, Subscription)>,
        caller: &AuthenticatedCaller,
        headers: &HeaderMap,
    ) -> Result<Response, Problem> {
        let mut cursors = parse_cursors(last_event_id(headers));
        cursors.retain(|index, _| *index < subscriptions.len());
        let mut streams = Vec::new();
        for (index, (name, mut subscription)) in subscriptions.into_iter().enumerate() {
            let last = cursors.get(&index).map(u64::to_string).unwrap_or_default();
            subscription.resume_after(&last)?;
            let watcher = Watcher::new(self, subscription, caller.clone(), true);
            let output = futures_util::stream::unfold(watcher, Watcher::next_event);
            streams.push(output.map(move |output| (index, name.clone(), output)).boxed());
        }
        let events = select_all(streams).map(move |(index, name, SseEvent { payload, cursor })| {
            cursors.extend(cursor.map(|cursor| (index, cursor)));
            let data = match payload {
                Payload::Value(value) => json!({ "of": name, "value": value }),
                Payload::Problem(problem) => json!({ "of": name, "problem": problem }),
                Payload::End => json!({ "of": name, "end": true }),
            };
            Event::default().retry(RETRY).id(format_cursors(&cursors)).data(data.to_string())
        });
        self.sse_response(events, caller)
    }

    fn sse_response(
        &self,
        events: impl Stream<Item = Event> + Send + 'static,
        caller: &AuthenticatedCaller,
    ) -> Result<Response, Problem> {
        let permit = self.admit_stream(caller)?;
        // Only a new request can refresh a session, because its new cookie must reach the browser.
        let until_refresh = caller.1.session().and_then(OidcSession::time_until_refresh);
        let lifetime = until_refresh.map_or(LIFETIME_MAX, |time| time.min(LIFETIME_MAX));
        let end = select(Box::pin(self.stop.clone().cancelled_owned()), Box::pin(sleep(lifetime)));
        // End the stream when the caller loses access. The client reconnects and then gets the error.
        let end = select(end, Box::pin(self.authz.clone().wait_until_ended(caller.1.clone())));
        let events = events.take_until(end).map(move |event| {
            let _permit = &permit;
            Ok::<_, !>(event)
        });
        let response = Sse::new(events).keep_alive(KeepAlive::new().interval(KEEPALIVE));
        // Stop nginx from buffering the events.
        Ok(([("x-accel-buffering", "no")], response).into_response())
    }
}

fn last_event_id(headers: &HeaderMap) -> &str {
    headers.get("last-event-id").and_then(|id| id.to_str().ok()).unwrap_or_default()
}

/// Parses the id of a server-sent event in a stream that combines several subscriptions. The id maps each
/// subscription's index to its resume position, as in `0:17,2:40`. Performs no I/O.
fn parse_cursors(text: &str) -> BTreeMap<usize, u64> {
    let read = |part: &str| {
        let (index, cursor) = part.split_once(':')?;
        Some((index.parse().ok()?, cursor.parse().ok()?))
    };
    text.split(',').filter_map(read).collect()
}

fn format_cursors(cursors: &BTreeMap<usize, u64>) -> String {
    cursors.iter().map(|(index, cursor)| format!("{index}:{cursor}")).collect::<Vec<_>>().join(",")
}

impl Subscription {
    /// Modifies the gRPC request behind a server-sent event stream so that the stream resumes after the event id
    /// `last`, which is empty for a new client.
    fn resume_after(&mut self, last: &str) -> Result<(), json::DecodeError> {
        let ResponseMode::Incremental { follow, cursor } = self.matched.route.response_mode else {
            return Ok(());
        };
        json::set(&mut self.message, follow, "true")?;
        match cursor {
            Cursor::Index { after } | Cursor::Time { after } if !last.is_empty() => {
                json::set(&mut self.message, after, last)
            }
            Cursor::Index { .. } | Cursor::Time { .. } | Cursor::None => Ok(()),
        }
    }
}

struct SseEvent {
    payload: Payload,
    /// The stream position from which a reconnecting client resumes after this server-sent event.
    cursor: Option<u64>,
}

enum Payload {
    Value(Value),
    Problem(Value),
    End,
}

enum WatchState {
    /// The subscription to server-sent events is waiting until the given time to start the streaming gRPC call that
    /// supplies its events.
    StartAt(Instant),
    Active(Box<Streaming<Bytes>>),
    Finished,
}

struct Watcher {
    api: HttpApi,
    subscription: Subscription,
    caller: AuthenticatedCaller,
    state: WatchState,
    /// Whether to restart the subscription's gRPC call from the last resume position when it fails or ends.
    should_restart: bool,
    /// The last gRPC response received, kept so that an unchanged poll result is not sent to the client again.
    last_message: Option<Bytes>,
}

impl Watcher {
    fn new(
        api: &HttpApi,
        subscription: Subscription,
        caller: AuthenticatedCaller,
        should_restart: bool,
    ) -> Self {
        let state = WatchState::StartAt(Instant::now());
        Self { api: api.clone(), subscription, caller, state, should_restart, last_message: None }
    }

    async fn next_event(mut self) -> Option<(SseEvent, Self)> {
        loop {
            match std::mem::replace(&mut self.state, WatchState::Finished) {
                WatchState::Finished => return None,
                WatchState::StartAt(at) => {
                    sleep_until(at).await;
                    let Subscription { matched, message } = &self.subscription;
                    match self.api.call(matched, self.caller.clone(), message).await {
                        Ok(messages) => self.state = WatchState::Active(Box::new(messages)),
                        Err(status) => return Some(self.fail(status)),
                    }
                }
                WatchState::Active(mut messages) => match messages.message().await {
                    Ok(Some(message)) => {
                        self.state = WatchState::Active(messages);
                        // Skip a poll result that has not changed.
                        if self.subscription.matched.route.response_mode == ResponseMode::Single
                            && self.last_message.as_ref() == Some(&message)
                        {
                            continue;
                        }
                        self.last_message = Some(message.clone());
                        match decode_response(&self.subscription.matched, message) {
                            Ok(value) => return Some(self.emit(value)),
                            Err(status) => return Some(self.fail(status)),
                        }
                    }
                    Ok(None) if self.subscription.matched.route.response_mode == ResponseMode::Single => {
                        self.state = WatchState::StartAt(Instant::now() + POLL_INTERVAL);
                    }
                    Ok(None) => {
                        self.restart_or_finish();
                        return Some((SseEvent { payload: Payload::End, cursor: None }, self));
                    }
                    Err(status) => return Some(self.fail(status)),
                },
            }
        }
    }

    fn emit(mut self, value: Value) -> (SseEvent, Self) {
        let cursor = cursor_of(self.subscription.matched.route.response_mode, &value);
        if let Some(cursor) = cursor {
            // This cannot fail: the cursor field is numeric.
            drop(self.subscription.resume_after(&cursor.to_string()));
        }
        (SseEvent { payload: Payload::Value(value), cursor }, self)
    }

    fn fail(mut self, status: Status) -> (SseEvent, Self) {
        self.restart_or_finish();
        let problem = serde_json::to_value(Problem::from(status)).unwrap_or_default();
        (SseEvent { payload: Payload::Problem(problem), cursor: None }, self)
    }

    fn restart_or_finish(&mut self) {
        self.last_message = None;
        self.state = if self.should_restart {
            WatchState::StartAt(Instant::now() + POLL_INTERVAL)
        } else {
            WatchState::Finished
        };
    }
}

/// Extracts the resume position (a Raft log index or a timestamp) from a gRPC response that is relayed as a server-sent
/// event. A reconnecting client continues from that position. Performs no I/O.
fn cursor_of(mode: ResponseMode, value: &Value) -> Option<u64> {
    let ResponseMode::Incremental { cursor, .. } = mode else { return None };
    match cursor {
        Cursor::None => None,
        Cursor::Index { .. } => value["index"].as_u64(),
        Cursor::Time { .. } => {
            let records = value["records"].as_array()?.iter();
            records.filter_map(|record| record["timeUs"].as_u64()).max()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_of_several_streams_round_trip_through_one_event_id() {
        let cursors = BTreeMap::from([(0, 17), (2, 40)]);
        assert_eq!(parse_cursors(&format_cursors(&cursors)), cursors);
        assert_eq!(parse_cursors("end"), BTreeMap::new());
        assert_eq!(parse_cursors("1:x,2:3"), BTreeMap::from([(2, 3)]));
    }
}
