//! One session: what it has taken and given, and how it ends.

use std::{mem, net::SocketAddr, rc::Rc, time::Duration};

use super::batch::Local;
use crate::{
    accept::address::Address,
    log::{Draft, Reason},
    metrics::{AppCells, UdpCells},
    serving::{
        generation::{LocalServing, Pin},
        session::{Admitted, End},
    },
    tcp::Active,
    upstream::connect::{Outcome, Reached},
    worker::Worker,
};

/// Longest datagram that is kept until it is answered, so that it can be sent to another target. Those of request and
/// response protocols are shorter.
const UNANSWERED_BYTES_MAX: usize = 2_048;

/// Tells sessions apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    pub(super) client: SocketAddr,
    /// The address that the client has sent to, if the port listens on several.
    pub(super) local: Option<Local>,
    /// The endpoint and the generation of requests; `None`: the session takes whatever its client sends.
    pub(super) way: Option<(usize, u64)>,
}

/// The socket of a session. It may outlive its session for a moment.
pub(super) struct Session {
    pub(super) flow: Flow,
    pub(super) socket: mio::net::UdpSocket,
    /// `None`: the session has ended.
    pub(super) life: Option<Box<Life>>,
    /// When the session last showed that it is alive, in milliseconds of the worker's clock.
    pub(super) seen: u64,
    /// Number of the session's end.
    pub(super) end: u64,
}

/// A session that has not ended.
pub(super) struct Life {
    /// How long nothing may move; zero = for ever.
    pub(super) idle: Duration,
    pub(super) cells: Rc<AppCells>,
    pub(super) udp: Rc<UdpCells>,
    held: Reached,
    admitted: Admitted,
    draft: Option<Box<Draft>>,
    pin: Pin,
    /// Number of datagrams that answer one of the client; 0 = not known.
    answers: u32,
    awaited: u64,
    has_answered: bool,
    /// Whether the first datagram was counted already, for a target that has refused it.
    is_counted: bool,
    received: u64,
    sent: u64,
    unanswered: Vec<u8>,
    tried: Vec<Address>,
    _active: Active,
}

/// What is left of a session whose target has refused everything.
#[derive(Default)]
pub(super) struct Again {
    pub(super) admitted: Option<Admitted>,
    pub(super) draft: Option<Box<Draft>>,
    pub(super) tried: Vec<Address>,
}

impl Life {
    pub(super) fn begin(
        worker: &Worker,
        serving: &LocalServing,
        held: Reached,
        admitted: Admitted,
        again: Again,
        client: SocketAddr,
        port: u16,
    ) -> Life {
        let Again { admitted: _, draft: before, tried } = again;
        let draft = before.or_else(|| draft(worker, serving, client, port));
        draft.iter().for_each(|draft| draft.trail.add(&held.endpoint().address));
        if tried.is_empty() {
            serving.app_cells.begun.one();
        }
        let local = &serving.local;
        Life {
            idle: local.generation.config.timeouts.udp_idle,
            cells: Rc::clone(&serving.app_cells),
            udp: Rc::clone(serving.udp.as_ref().expect("a UDP port has them")),
            held,
            admitted,
            draft,
            pin: local.pins.pin(),
            answers: serving.serving.answers,
            awaited: 0,
            has_answered: false,
            is_counted: !tried.is_empty(),
            received: 0,
            sent: 0,
            unanswered: Vec::new(),
            tried,
            _active: Active::new(&local.cells),
        }
    }

    pub(super) fn generation(&self) -> u64 {
        self.pin.generation()
    }

    /// Takes a datagram of the client. Returns whether it shows that the session is alive: a request that follows one
    /// without an answer does not.
    pub(super) fn takes(&mut self, bytes: &[u8], segment: usize) -> bool {
        let datagrams = bytes.len().div_ceil(segment.max(1)).max(1) as u64;
        if !mem::take(&mut self.is_counted) {
            self.cells.received_client.add(bytes.len() as u64);
            self.udp.received_client.add(datagrams);
        }
        self.received += bytes.len() as u64;
        let is_due = self.awaited > 0;
        self.awaited += datagrams * u64::from(self.answers);
        self.unanswered.clear();
        let may_be_refused = self.answers > 0 || !self.has_answered;
        if may_be_refused && datagrams == 1 && bytes.len() <= UNANSWERED_BYTES_MAX {
            self.unanswered.extend_from_slice(bytes);
        }
        !is_due
    }

    /// Counts what the target has sent.
    pub(super) fn answered(&mut self, worker: &Worker, length: usize, datagrams: u64) {
        self.cells.received_upstream.add(length as u64);
        self.cells.sent_client.add(length as u64);
        self.udp.received_upstream.add(datagrams);
        self.sent += length as u64;
        self.awaited = self.awaited.saturating_sub(datagrams);
        if !self.has_answered {
            self.has_answered = true;
            self.held.report(worker, Outcome::Served);
            self.cells.connects_ok.one();
            self.admitted.reached();
        }
        if self.awaited == 0 {
            self.unanswered.clear();
        }
    }

    /// Whether every request has its answers.
    pub(super) fn is_done(&self) -> bool {
        self.answers > 0 && self.awaited == 0
    }

    /// Ends the session at a target where nothing listens. Returns what is left of it for another target, if this one
    /// has answered nothing, and the datagram that waits for an answer.
    pub(super) fn refused(mut self: Box<Self>, worker: &Worker) -> (Option<Again>, Vec<u8>) {
        self.held.report(worker, Outcome::Failed);
        self.cells.connects_failed.one();
        let unanswered = mem::take(&mut self.unanswered);
        if self.has_answered {
            self.end(worker, End::Broken);
            return (None, unanswered);
        }
        let Life { held, admitted, draft, mut tried, .. } = *self;
        let address = &held.endpoint().address;
        draft.iter().for_each(|draft| draft.trail.ended(address, Outcome::Failed));
        tried.push(address.clone());
        (Some(Again { admitted: Some(admitted), draft, tried }), unanswered)
    }

    pub(super) fn end(mut self: Box<Self>, worker: &Worker, end: End) {
        let mut reason = Reason::from(end);
        let mut end = end;
        if end == End::Idle && self.awaited > 0 {
            // The target owes an answer.
            self.held.report(worker, Outcome::Failed);
            reason = Reason::TargetTimeout;
            end = if self.has_answered { End::Idle } else { End::NoTarget };
        } else if !self.has_answered && self.answers == 0 {
            self.admitted.sent_only();
        }
        self.admitted.end(end);
        if let Some(draft) = self.draft {
            draft.end_session(reason, self.received, self.sent);
        }
    }
}

impl Again {
    /// Ends the session, because no target takes its datagram.
    pub(super) fn give_up(self) {
        if let Some(mut admitted) = self.admitted {
            admitted.end(End::NoTarget);
        }
        if let Some(draft) = self.draft {
            draft.end_session(End::NoTarget.into(), 0, 0);
        }
    }
}

/// Begins the record of a session, if somebody wants it.
pub(super) fn draft(
    worker: &Worker,
    serving: &LocalServing,
    client: SocketAddr,
    port: u16,
) -> Option<Box<Draft>> {
    Draft::of_session(worker, serving, || (Some(client.ip()), port, None))
}
