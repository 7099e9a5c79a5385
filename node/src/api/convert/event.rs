//! Converts entries of the cluster's event log to API messages. Performs no I/O.

use std::collections::HashMap;

use flotilla_api::v1;
use flotilla_raft_store::{EVENTS_MAX, Event, Fleet, Timestamp};
use flotilla_spec::AppName;

use crate::{api::migration, security::teams::Visibility};

/// A filter that selects entries of the cluster's event log.
pub(crate) struct EventQuery {
    /// Selects only cluster events about this app; `None` selects all events.
    pub(crate) app: Option<AppName>,
    /// Selects only cluster events after this Raft log index; 0 means from the beginning.
    pub(crate) after: u64,
    /// Selects only events at or after this wall-clock time.
    pub(crate) since: Timestamp,
    pub(crate) visibility: Visibility,
}

/// Converts the cluster events that match a query to protobuf, oldest first.
pub(crate) fn events_to_pb(fleet: &Fleet, query: &EventQuery) -> v1::EventsReply {
    let EventQuery { app, after, since, visibility } = query;
    let is_selected = |event: &&Event| event.time >= *since && (app.is_none() || event.app == *app);
    let oldest = fleet.events.front().filter(|_| fleet.events.len() >= EVENTS_MAX);
    v1::EventsReply {
        events: fleet
            .events
            .iter()
            // Events are in the order of the log, so the older ones can be skipped.
            .skip_while(|event| event.index <= *after)
            .map(AsRef::as_ref)
            .filter(is_selected)
            .filter(|event| visibility.shows_event(fleet, event))
            .map(|event| event_to_pb(fleet, event))
            .collect(),
        index: fleet.index,
        forgotten: oldest.is_some_and(|oldest| oldest.index > after + 1 && oldest.time > *since),
    }
}

pub(crate) fn event_to_pb(fleet: &Fleet, event: &Event) -> v1::Event {
    v1::Event {
        versions: HashMap::new(),
        index: event.index,
        time_ms: event.time.0,
        app: event.app.as_ref().map(ToString::to_string).unwrap_or_default(),
        node: event.node.map(|node| fleet.node_name(node)).unwrap_or_default(),
        message: match &event.app {
            Some(app) => migration::with_versions(fleet, app, &event.message),
            None => event.message.clone(),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_raft_store::NodeId;

    use super::*;

    /// Builds a test cluster state in which event `i` has log index `i` and time `i` ms, and is about the app `web` if
    /// `i` is even.
    fn fleet(indexes: impl Iterator<Item = u64>) -> Fleet {
        let app = AppName::parse("web").unwrap();
        let event = |index: u64| Event {
            index,
            time: Timestamp(index),
            app: index.is_multiple_of(2).then(|| app.clone()),
            node: (index == 3).then_some(NodeId(9)),
            team: None,
            message: format!("event {index}"),
        };
        let events: imbl::Vector<_> = indexes.map(|index| Arc::new(event(index))).collect();
        Fleet { index: events.back().map_or(0, |last| last.index) + 5, events, ..Fleet::default() }
    }

    fn check(fleet: &Fleet, app: Option<&str>, after: u64, since: u64, expected: &[u64], forgotten: bool) {
        let app = app.map(|app| AppName::parse(app).unwrap());
        let query = EventQuery { visibility: Visibility::of(None), app, after, since: Timestamp(since) };
        let reply = events_to_pb(fleet, &query);
        let returned: Vec<u64> = reply.events.iter().map(|event| event.index).collect();
        assert_eq!(
            (returned.as_slice(), reply.forgotten),
            (expected, forgotten),
            "after {after}, since {since}"
        );
        assert_eq!(reply.index, fleet.index);
    }

    #[test]
    fn events_are_filtered_by_app_log_index_and_time() {
        let few = fleet([1, 2, 2, 3, 4].into_iter());
        check(&few, None, 0, 0, &[1, 2, 2, 3, 4], false);
        check(&few, Some("web"), 0, 0, &[2, 2, 4], false);
        check(&few, Some("mail"), 0, 0, &[], false);
        check(&few, None, 2, 0, &[3, 4], false);
        check(&few, None, 0, 3, &[3, 4], false);
        check(&few, Some("web"), 2, 3, &[4], false);
        check(&few, None, 99, 0, &[], false);
        let query = EventQuery { visibility: Visibility::of(None), app: None, after: 2, since: Timestamp(0) };
        let third = events_to_pb(&few, &query).events.swap_remove(0);
        assert_eq!((third.node.as_str(), third.time_ms, third.message.as_str()), ("9", 3, "event 3"));
    }

    #[test]
    fn the_reply_reports_when_older_events_were_discarded() {
        let max = EVENTS_MAX as u64;
        let full = fleet(101..101 + max);
        let last = 100 + max;
        check(&full, None, last - 1, 0, &[last], false);
        check(&full, None, last - 1, last, &[last], false);
        for (after, since, forgotten) in [(0, 0, true), (99, 0, true), (100, 0, false), (0, 101, false)] {
            let query =
                EventQuery { visibility: Visibility::of(None), app: None, after, since: Timestamp(since) };
            assert_eq!(events_to_pb(&full, &query).forgotten, forgotten, "after {after}, since {since}");
        }
    }
}
