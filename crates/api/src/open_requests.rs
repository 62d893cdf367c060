//! Lets the requests that carry users' data finish before the process exits.
//!
//! A shutdown first fails the readiness check. A load balancer needs a few checks to notice that, so new requests are served
//! until then, and for as long as they keep arriving. The ports then stop accepting requests, and the open ones finish.

use std::{sync::Arc, time::Duration};

use axum::{
    http::{HeaderValue, header::CONNECTION},
    response::Response,
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::problem::Problem;

/// The time without a new request after which the load balancer is taken to have stopped sending any.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// The number of failed checks after which most load balancers give up on a server.
const FAILED_PROBES: u32 = 3;
/// No load balancer follows the readiness check if nobody has requested it for this long.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// The open requests of one process. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct OpenRequests(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    activity: Mutex<Activity>,
    is_closed: watch::Sender<bool>,
    /// Has one receiver for each [`OpenRequest`].
    open: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Activity {
    last_request: Option<Instant>,
    last_probe: Option<Instant>,
    /// The longest time between two checks. The shortest says little, because several load balancers may be checking.
    probe_interval: Duration,
    is_shutting_down: bool,
}

/// A request or a connection for which the shutdown waits until this value is dropped.
#[derive(Debug)]
pub struct OpenRequest {
    _counted: watch::Receiver<()>,
}

impl OpenRequests {
    /// Notes that a request has arrived. Returns false if its connection should close, because the process is shutting
    /// down. The client's next request then reaches another server.
    pub fn note_request(&self) -> bool {
        let mut activity = self.0.activity.lock();
        activity.last_request = Some(Instant::now());
        !activity.is_shutting_down
    }

    /// Makes the shutdown wait for a request.
    ///
    /// # Errors
    /// Fails if the shutdown no longer accepts requests.
    pub fn open(&self) -> Result<OpenRequest, Problem> {
        let request = OpenRequest { _counted: self.0.open.subscribe() };
        let refusal = || Problem::retry_later("shutting_down", "this server is shutting down; retry on another one");
        if *self.0.is_closed.borrow() { Err(refusal()) } else { Ok(request) }
    }

    /// Notes a readiness check.
    ///
    /// # Errors
    /// Fails once the shutdown has begun.
    pub fn check_ready(&self) -> Result<(), Problem> {
        let mut activity = self.0.activity.lock();
        let interval = activity.last_probe.replace(Instant::now()).map(|last| last.elapsed());
        let interval = interval.filter(|interval| *interval < MAX_PROBE_INTERVAL).unwrap_or_default();
        activity.probe_interval = activity.probe_interval.max(interval);
        match activity.is_shutting_down {
            true => Err(Problem::retry_later("not_ready", "this node is shutting down")),
            false => Ok(()),
        }
    }

    /// Completes when the ports must stop accepting requests.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_closed = self.0.is_closed.subscribe();
        async move { drop(is_closed.wait_for(|is_closed| *is_closed).await) }
    }

    /// Begins a shutdown whose requests must end within `limit`. The future completes when the last one has ended. New
    /// requests are accepted for at most half of that time.
    pub fn shut_down(&self, limit: Duration) -> impl Future<Output = ()> + Send + use<> {
        let (shared, began) = (Arc::clone(&self.0), Instant::now());
        shared.activity.lock().is_shutting_down = true;
        async move {
            loop {
                let end = shared.activity.lock().quiet_at(began);
                match end.map(|end| end.min(began + limit / 2)) {
                    Some(end) if Instant::now() < end => sleep_until(end).await,
                    Some(_) | None => break,
                }
            }
            shared.is_closed.send_replace(true);
            shared.open.closed().await;
        }
    }
}

/// Makes a response the last one on its connection.
pub fn closing(mut response: Response) -> Response {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

impl Activity {
    /// Returns when the load balancer will have noticed the shutdown and been quiet for long enough, or `None` if there is
    /// no sign of one.
    fn quiet_at(&self, began: Instant) -> Option<Instant> {
        self.last_probe.filter(|at| at.elapsed() < MAX_PROBE_INTERVAL)?;
        Some((self.last_request? + QUIET_PERIOD).max(began + self.probe_interval * FAILED_PROBES))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Returns the second in which the ports close, if a request arrives in each of the first `busy` seconds.
    async fn closes_after(is_probed: bool, busy: u64) -> u64 {
        let (requests, began) = (OpenRequests::default(), Instant::now());
        assert!(requests.note_request() && (!is_probed || requests.check_ready().is_ok()));
        tokio::spawn(requests.shut_down(Duration::from_secs(18)));
        let client = requests.clone();
        tokio::spawn(async move {
            for _ in 0..busy {
                sleep(Duration::from_secs(1)).await;
                assert!(!client.note_request());
            }
        });
        requests.closed().await;
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_accepted_while_a_load_balancer_sends_them_but_not_for_ever() {
        for (is_probed, busy, expected) in [(false, 5, 0), (true, 0, 2), (true, 5, 7), (true, 60, 9)] {
            assert_eq!(closes_after(is_probed, busy).await, expected, "{is_probed} {busy}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_with_rare_requests_waits_for_three_checks_but_one_without_any_does_not() {
        for (has_served, expected) in [(true, 15), (false, 0)] {
            let requests = OpenRequests::default();
            assert!(!has_served || requests.note_request());
            for seconds in [5, 5, 0] {
                sleep(Duration::from_secs(seconds)).await;
                requests.check_ready().unwrap();
            }
            let began = Instant::now();
            requests.shut_down(Duration::from_secs(97)).await;
            assert_eq!(began.elapsed().as_secs(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_is_not_ready_and_ends_with_its_last_request() {
        let requests = OpenRequests::default();
        let (open, shutdown) = (requests.open().unwrap(), tokio::spawn(requests.shut_down(Duration::from_secs(18))));
        sleep(Duration::from_secs(15)).await;
        assert!(requests.check_ready().is_err() && requests.open().is_err() && !shutdown.is_finished());
        drop(open);
        shutdown.await.unwrap();
    }
}
