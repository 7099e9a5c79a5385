//! Keeps the beginning of a request body until there is a response, so that a request the endpoint has not looked at
//! can go over another connection.
//!
//! Used only on connections that many requests share: there it is usual that a connection ends before the endpoint has
//! looked at the latest requests.

use std::task::{Context, Poll};

use super::Front;
use crate::http::{
    body::{BodyError, Source},
    head::Head,
    splice::Rest,
};

/// Longest body that is kept, in bytes. A longer one can be sent only once.
const KEPT_BYTES_MAX: usize = 64 * 1024;

/// The sender of a request, together with what it has sent.
pub(super) struct Kept<'a, F> {
    front: &'a mut F,
    /// The bytes that were sent; `None`: nothing is kept.
    sent: Option<Box<Sent>>,
    /// Whether something was sent that is not kept, so the body cannot be sent again.
    is_gone: bool,
}

#[derive(Default)]
struct Sent {
    bytes: Vec<u8>,
    /// How many of the bytes have been sent over the present connection.
    at: usize,
    /// Whether what is sent from now on is kept too.
    is_kept: bool,
}

impl Sent {
    fn left(&self) -> &[u8] {
        &self.bytes[self.at..]
    }
}

impl<'a, F: Front> Kept<'a, F> {
    pub(super) fn new(front: &'a mut F) -> Kept<'a, F> {
        Kept { front, sent: None, is_gone: false }
    }

    /// Begins anew on another connection. What was kept on the last one is sent again. What was not kept lies in the
    /// outgoing text already, and only the rest follows. `is_kept`: whether to keep what is sent on the new connection.
    pub(super) fn begin(&mut self, is_kept: bool) {
        if is_kept || self.sent.is_some() {
            let sent = self.sent.get_or_insert_default();
            if std::mem::replace(&mut sent.is_kept, is_kept) {
                sent.at = 0;
            }
        }
    }

    /// Whether the whole body can still be sent.
    pub(super) fn is_whole(&self) -> bool {
        !self.is_gone
    }

    /// The bytes that are to be sent once more.
    fn again(&self) -> &[u8] {
        self.sent.as_ref().map_or(&[], |sent| sent.left())
    }
}

impl<F: Front> Source for Kept<'_, F> {
    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        if self.again().is_empty() { self.front.poll_bytes(cx) } else { Poll::Ready(Ok(())) }
    }

    fn bytes(&self) -> &[u8] {
        match self.again() {
            [] => self.front.bytes(),
            again => again,
        }
    }

    fn consume(&mut self, n: usize) {
        match &mut self.sent {
            Some(sent) if !sent.left().is_empty() => return sent.at += n,
            Some(sent) if sent.is_kept && sent.at + n <= KEPT_BYTES_MAX && !self.is_gone => {
                sent.bytes.extend_from_slice(&self.front.bytes()[..n]);
                sent.at += n;
            }
            sent if n > 0 => (*sent, self.is_gone) = (None, true),
            _ => {}
        }
        self.front.consume(n);
    }

    fn is_end(&self) -> bool {
        self.again().is_empty() && self.front.is_end()
    }

    fn is_long(&self) -> bool {
        self.sent.is_none() && self.front.is_long()
    }

    fn rest(&mut self) -> Option<Rest<'_>> {
        self.is_gone = true;
        self.front.rest()
    }

    fn trailers(&self) -> &[u8] {
        self.front.trailers()
    }
}

impl<F: Front> Front for Kept<'_, F> {
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.front.poll_gone(cx)
    }

    fn inform(&mut self, response: &mut Head) {
        self.front.inform(response);
    }

    fn expect_trailers(&mut self) {
        self.front.expect_trailers();
    }

    fn go_on(&mut self) {
        self.front.go_on();
    }

    fn poll_informed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.front.poll_informed(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::http::own::Own;

    /// Sends in pieces of `size` bytes, until `max` bytes are sent or the body ends.
    fn send(from: &mut impl Source, size: usize, max: usize) -> Vec<u8> {
        let mut sent = Vec::new();
        while sent.len() < max {
            assert!(from.poll_bytes(&mut Context::from_waker(Waker::noop())).is_ready());
            let n = size.min(from.bytes().len());
            sent.extend_from_slice(&from.bytes()[..n]);
            let is_last = from.is_end() && n == from.bytes().len();
            from.consume(n);
            if is_last {
                break;
            }
        }
        sent
    }

    #[test]
    fn what_was_kept_comes_again_and_then_the_rest() {
        let body: Vec<u8> = (0..=255).cycle().take(10_000).collect();
        let mut sender = Own::new(&body, |_: &mut Context<'_>| Poll::Pending);
        let mut kept = Kept::new(&mut sender);
        for (size, max) in [(100, 1_000), (7, 700), (1_000, 5_000), (4_096, usize::MAX), (4_096, usize::MAX)]
        {
            kept.begin(true);
            let sent = send(&mut kept, size, max);
            assert!(kept.is_whole() && sent == body[..sent.len()], "{size} {max}");
            assert!(sent.len() == body.len() || sent.len() >= max);
        }
    }

    #[test]
    fn what_is_too_long_or_was_not_to_be_kept_is_gone() {
        let body = vec![1; KEPT_BYTES_MAX + 1];
        for (length, is_kept, is_whole) in [
            (0, false, true),
            (1, false, false),
            (KEPT_BYTES_MAX, true, true),
            (KEPT_BYTES_MAX + 1, true, false),
        ] {
            let mut sender = Own::new(&body[..length], |_: &mut Context<'_>| Poll::Pending);
            let mut kept = Kept::new(&mut sender);
            kept.begin(is_kept);
            assert_eq!(send(&mut kept, 1_000, usize::MAX).len(), length);
            assert_eq!(kept.is_whole(), is_whole, "{length} {is_kept}");
        }
    }
}
