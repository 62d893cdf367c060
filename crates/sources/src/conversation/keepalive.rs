//! Decides when a keepalive is due, and when the upstream has failed to respond to one.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{Keepalive, Span},
};
use tokio::time::{Instant, Sleep, sleep};

pub(super) struct KeepaliveTimer {
    every: Duration,
    /// The message, which is filled in each time it is sent. `None` stands for a ping frame.
    pub(super) template: Option<String>,
    next: Pin<Box<Sleep>>,
    timeout: Option<Span>,
    /// Present while nothing has followed a keepalive.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl KeepaliveTimer {
    pub(super) fn start(Keepalive { every, send, timeout }: Keepalive) -> KeepaliveTimer {
        KeepaliveTimer { every: every.0, template: send, next: Box::pin(sleep(every.0)), timeout, deadline: None }
    }

    /// Returns true if a keepalive must be sent now. Call this until it returns false.
    pub(super) fn is_due(&mut self, cx: &mut Context<'_>) -> bool {
        let is_due = self.next.as_mut().poll(cx).is_ready();
        if is_due {
            self.next.as_mut().reset(Instant::now() + self.every);
            self.deadline = self.deadline.take().or_else(|| Some(Box::pin(sleep(self.timeout?.0))));
        }
        is_due
    }

    /// Returns the result of a read, or an error if the response is overdue. A response that waits in the socket
    /// counts, however late the flow reads it. `has_delayed_data` finds one that the read has not been told about.
    pub(super) fn check(
        &mut self,
        cx: &mut Context<'_>,
        read: Poll<Result<(), Reason>>,
        has_delayed_data: impl FnOnce() -> bool,
    ) -> Poll<Result<(), Reason>> {
        self.deadline.take_if(|_| read.is_ready());
        let Some((deadline, timeout)) = self.deadline.as_mut().zip(self.timeout) else { return read };
        if deadline.as_mut().poll(cx).is_pending() || has_delayed_data() {
            return Poll::Pending;
        }
        let detail = format!("the upstream sent nothing for {timeout} after a keepalive; reconnecting");
        Poll::Ready(Err(Reason::new(Code::SourceFailed, detail)))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_response_that_waits_for_the_next_round_of_reads_is_not_overdue() {
        let (cx, second) = (&mut Context::from_waker(Waker::noop()), Duration::from_secs(1));
        let mut timer =
            KeepaliveTimer::start(Keepalive { every: Span(second), send: None, timeout: Some(Span(second)) });
        sleep(second * 2).await;
        assert!(timer.is_due(cx));
        sleep(second * 2).await;
        assert!(timer.check(cx, Poll::Pending, || true).is_pending());
        assert!(matches!(timer.check(cx, Poll::Pending, || false), Poll::Ready(Err(_))));
    }
}
