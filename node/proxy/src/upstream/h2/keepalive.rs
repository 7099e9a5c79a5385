//! Decides when an HTTP/2 endpoint that keeps a request waiting is sent a PING, and when it counts as dead. Pure.

/// Seconds of silence before the first, the second and every further PING since the endpoint last sent headers or data.
/// gRPC servers close the connection at the third PING that comes less than five minutes after another.
const PING_AFTER_SECS: [u32; 3] = [5, 25, 310];
/// Seconds without a reply to a PING after which new requests use another connection.
const SUSPECT_AFTER_SECS: u32 = 2;
/// Seconds without a reply to a PING after which the requests fail. A busy server may pause for long.
const DEAD_AFTER_SECS: u32 = 55;

#[derive(Default)]
pub(super) struct Keepalive {
    /// Since the last frame, or since the PING if one is outstanding.
    silent_secs: u32,
    pings: usize,
    is_outstanding: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Ping,
    Close,
}

impl Keepalive {
    pub(super) fn on_activity(&mut self) {
        (self.silent_secs, self.is_outstanding) = (0, false);
    }

    pub(super) fn on_headers_or_data(&mut self) {
        self.pings = 0;
    }

    /// Counts a second in which a request or a PING has waited.
    pub(super) fn tick(&mut self) -> Option<Action> {
        self.silent_secs += 1;
        if self.is_outstanding {
            return (self.silent_secs >= DEAD_AFTER_SECS).then_some(Action::Close);
        }
        (self.silent_secs >= PING_AFTER_SECS[self.pings]).then(|| {
            let pings = (self.pings + 1).min(PING_AFTER_SECS.len() - 1);
            *self = Self { silent_secs: 0, pings, is_outstanding: true };
            Action::Ping
        })
    }

    pub(super) fn is_outstanding(&self) -> bool {
        self.is_outstanding
    }

    /// Whether a PING is overdue, or the next one is too far away to reveal that a new request waits in vain.
    pub(super) fn is_suspect(&self) -> bool {
        self.is_outstanding && self.silent_secs >= SUSPECT_AFTER_SECS
            || self.pings == PING_AFTER_SECS.len() - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(keepalive: &mut Keepalive) -> (u32, Action) {
        (1..1_000).find_map(|second| Some((second, keepalive.tick()?))).unwrap()
    }

    #[test]
    fn pings_slow_down_until_there_is_data_and_silence_ends_the_connection() {
        let keepalive = &mut Keepalive::default();
        for seconds in [5, 25, 310, 310] {
            assert_eq!(next(keepalive), (seconds, Action::Ping));
            keepalive.on_activity();
            assert_eq!(keepalive.is_suspect(), seconds > 5);
        }
        keepalive.on_headers_or_data();
        assert_eq!((next(keepalive), keepalive.is_suspect()), ((5, Action::Ping), false));
        assert_eq!((next(keepalive), keepalive.is_suspect()), ((55, Action::Close), true));
    }
}
