//! Limits the rate of new connections to each upstream host to a rate that the host accepts.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{Document, PositionStore},
    },
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::upstream::{Limit, Pace, Throttle};
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep},
};

/// How often a backfill checks whether feeds are still waiting to connect.
const YIELD_INTERVAL: Duration = Duration::from_millis(50);

/// The pacing state of all upstream hosts, by `host:port`.
pub struct Upstreams {
    start: Instant,
    /// Connection rate limits configured by the operator, by `host` or `host:port`.
    limits: BTreeMap<String, Limit>,
    known: Mutex<HashMap<String, Arc<Upstream>>>,
}

/// The pacing state of one upstream host.
struct Upstream {
    address: Box<str>,
    start: Instant,
    pace: Mutex<Pace>,
    /// The queue of waiting flows. The flow that holds this lock connects next.
    queue: tokio::sync::Mutex<()>,
    /// The queue of the flows that were refused twice in a row. Only its first flow is in `queue`, so that the others
    /// delay no flow.
    retry_queue: tokio::sync::Mutex<()>,
    /// The queue for the configured limit, in which readers and the first of the waiting flows take turns.
    limit_queue: tokio::sync::Mutex<()>,
    /// The queue of backfills. A request holds the lock until its response is read, so that a `Retry-After` arrives
    /// before the next request is sent.
    backfill_queue: Arc<tokio::sync::Mutex<()>>,
    waiting: AtomicUsize,
}

impl Upstreams {
    /// Creates the state of a node that has these connection limits, by host.
    pub fn new(limits: BTreeMap<String, Limit>) -> Upstreams {
        let limits = limits.into_iter().map(|(host, limit)| (host.to_ascii_lowercase(), limit)).collect();
        Upstreams { start: Instant::now(), limits, known: Mutex::default() }
    }

    /// Waits until the flow with this document may open another connection to `host:port`.
    pub async fn call_for(&self, address: &str, document: &Document) -> ConnectionAttempt {
        if document.sink.capabilities().position == PositionStore::Reader {
            self.call_for_reader(address).await
        } else if document.source.capabilities().is_history {
            Box::pin(self.call_for_backfill(address)).await
        } else {
            self.call(address, &document.id).await
        }
    }

    /// Waits until a feed may open another connection to `host:port`.
    pub async fn call(&self, address: &str, flow: &FlowId) -> ConnectionAttempt {
        let upstream = self.at(&address.to_ascii_lowercase());
        let is_retry = upstream.pace().was_refused(flow);
        // Few flows are refused, so their larger future is boxed.
        let begun = if is_retry { Box::pin(upstream.retry_turn(flow)).await } else { upstream.turn().await };
        ConnectionAttempt { upstream, opened: begun, has_data: false, purpose: Purpose::Feed, is_retry }
    }

    /// Waits only for the configured limit. A reader expects a response at once, and decides by itself when to retry.
    async fn call_for_reader(&self, address: &str) -> ConnectionAttempt {
        let upstream = self.at(&address.to_ascii_lowercase());
        let begun = upstream.reader_turn().await;
        ConnectionAttempt { upstream, opened: begun, has_data: false, purpose: Purpose::Reader, is_retry: false }
    }

    /// Waits until no other backfill has a request open, no feed is waiting, and the host's limits allow a request.
    async fn call_for_backfill(&self, address: &str) -> ConnectionAttempt {
        let upstream = self.at(&address.to_ascii_lowercase());
        let purpose = Purpose::Backfill { _turn: Arc::clone(&upstream.backfill_queue).lock_owned().await };
        loop {
            let now = upstream.now();
            let opened = match upstream.waiting.load(Ordering::Relaxed) {
                0 => upstream.pace().open_backfill(now),
                _ => Err(now.after(YIELD_INTERVAL)),
            };
            match opened {
                Ok(()) => {
                    return ConnectionAttempt { upstream, opened: now, has_data: false, purpose, is_retry: false };
                }
                Err(at) => sleep(at.since(now)).await,
            }
        }
    }

    /// Returns the reason why a new connection to `host:port` is being delayed, if it is.
    pub fn blocker(&self, address: &str, flow: &FlowId) -> Option<Reason> {
        let upstream = self.known().get(&address.to_ascii_lowercase()).cloned()?;
        if let Some(wait) = upstream.pace().delay_for(upstream.now(), flow) {
            let detail = format!("{address} refused this flow and asked it to wait; retrying in {} s", wait.as_secs());
            return Some(Reason::new(Code::Paced, detail));
        }
        if upstream.pace().was_refused_twice(flow) && upstream.retry_queue.try_lock().is_err() {
            let detail = format!("{address} refused this flow; retrying in turn with the other refused flows");
            return Some(Reason::new(Code::Paced, detail));
        }
        let waiting = upstream.waiting.load(Ordering::Relaxed);
        let blocker = upstream.pace().throttle(upstream.now()).filter(|_| waiting > 0)?;
        let why = match blocker {
            Throttle::Set(limit) => {
                format!(
                    "new connections from this node to {address} are limited to {limit} by the node's configuration"
                )
            }
            Throttle::Learned(limit) => {
                format!(
                    "{address} refused connections, so this node limits new ones to {limit}; the limit rises \
                     as long as no more connections are refused"
                )
            }
            Throttle::Requested(span) => {
                format!("{address} asked clients to wait another {} s before connecting", span.as_secs())
            }
        };
        Some(Reason::new(Code::Paced, format!("{why}; flows waiting on this node: {waiting}")))
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, Arc<Upstream>>> {
        self.known.lock()
    }

    fn at(&self, address: &str) -> Arc<Upstream> {
        let mut known = self.known();
        if let Some(upstream) = known.get(address) {
            return Arc::clone(upstream);
        }
        if known.len() == known.capacity() {
            // Drop unused entries before the map grows. Upstreams that run in containers change addresses, so old
            // entries would otherwise accumulate.
            known.retain(|_, upstream| {
                Arc::strong_count(upstream) > 1 || !upstream.pace().is_forgettable(upstream.now())
            });
        }
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let limit = self.limits.get(address).or_else(|| self.limits.get(host)).copied();
        let upstream = Arc::new(Upstream {
            address: address.into(),
            start: self.start,
            pace: Mutex::new(Pace::new(limit)),
            queue: tokio::sync::Mutex::default(),
            retry_queue: tokio::sync::Mutex::default(),
            limit_queue: tokio::sync::Mutex::default(),
            backfill_queue: Arc::default(),
            waiting: AtomicUsize::new(0),
        });
        known.insert(address.to_owned(), Arc::clone(&upstream));
        upstream
    }
}

impl Upstream {
    fn now(&self) -> Moment {
        Moment(1 + self.start.elapsed().as_millis() as u64)
    }

    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock()
    }

    async fn retry_turn(&self, flow: &FlowId) -> Moment {
        let requested_delay = self.pace().delay_for(self.now(), flow);
        let must_queue = self.pace().was_refused_twice(flow);
        if let Some(wait) = requested_delay {
            sleep(wait).await;
        }
        if !must_queue {
            self.pace().end_delay(flow);
            return self.turn().await;
        }
        let _next = self.retry_queue.lock().await;
        loop {
            let now = self.now();
            let allowed = self.pace().retry(now, flow);
            match allowed {
                Ok(()) => return self.turn().await,
                Err(at) => sleep(at.since(now)).await,
            }
        }
    }

    async fn turn(&self) -> Moment {
        let _waits = WaitGuard::on(&self.waiting);
        let _next = self.queue.lock().await;
        loop {
            let within_limit = self.wait_for_limit().await;
            let now = self.now();
            let opened = self.pace().open(now);
            drop(within_limit);
            match opened {
                Ok(()) => return now,
                Err(at) => sleep(at.since(now)).await,
            }
        }
    }

    async fn reader_turn(&self) -> Moment {
        let _within_limit = self.wait_for_limit().await;
        let now = self.now();
        self.pace().count(now);
        now
    }

    /// Waits until the configured limit allows another connection. Only the holder of the guard may open it.
    async fn wait_for_limit(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let next = self.limit_queue.lock().await;
        let wait = self.pace().limited_until().since(self.now());
        if !wait.is_zero() {
            sleep(wait).await;
        }
        next
    }
}

/// A guard that counts one waiting flow. The count is decremented even if the wait is cancelled.
struct WaitGuard<'w>(&'w AtomicUsize);

impl WaitGuard<'_> {
    fn on(waiting: &AtomicUsize) -> WaitGuard<'_> {
        waiting.fetch_add(1, Ordering::Relaxed);
        WaitGuard(waiting)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Tracks one connection attempt and reports its outcome to the upstream's rate limiter. It is created before the
/// connection is opened.
pub struct ConnectionAttempt {
    upstream: Arc<Upstream>,
    opened: Moment,
    /// True once any data has been received.
    has_data: bool,
    purpose: Purpose,
    /// Whether the upstream refused the flow's previous connection.
    is_retry: bool,
}

/// What a connection is for. Only the outcome of a feed's connection affects the pacing of feeds.
enum Purpose {
    Feed,
    /// The request of a `serve` sink's reader.
    Reader,
    Backfill {
        _turn: OwnedMutexGuard<()>,
    },
}

impl Drop for ConnectionAttempt {
    fn drop(&mut self) {
        if self.has_data {
            self.learn(|pace, _| pace.ended());
        }
    }
}

impl ConnectionAttempt {
    /// Returns the upstream's `host:port`.
    pub fn address(&self) -> &str {
        &self.upstream.address
    }

    /// Records that data was received.
    pub fn received_data(&mut self) {
        if !std::mem::replace(&mut self.has_data, true) {
            self.was_accepted();
            self.learn(|pace, _| pace.established());
        }
    }

    /// Records that the upstream responded with success. Data may follow much later, or not at all.
    pub fn was_accepted(&self) {
        self.learn(|pace, _| pace.accepted(self.opened));
    }

    /// Records that the upstream refused the connection because it is overloaded, and asked clients to wait for the
    /// duration `wait`.
    pub fn was_refused(&self, wait: Duration) {
        self.learn(|pace, now| pace.refused(now, wait));
    }

    /// Records that the upstream's response asked `flow` for a delay of `wait`. If the upstream turns out to refuse
    /// other flows too, all flows wait for up to `shared`.
    pub(crate) fn was_told_to_wait(&self, flow: &FlowId, wait: Duration, shared: Duration) {
        if let Purpose::Backfill { .. } = self.purpose {
            self.upstream.pace().refused_backfill(self.upstream.now(), wait);
        }
        self.learn(|pace, now| match self.is_retry {
            true => pace.refused_retry(now, flow, wait),
            false => pace.refused_one(now, self.opened, flow, wait, shared),
        });
    }

    /// Records that the upstream's response to `flow` banned this node's address for `wait`.
    pub(crate) fn was_banned(&self, flow: &FlowId, wait: Duration) {
        self.learn(|pace, now| pace.banned(now, flow, wait));
    }

    /// Records that the upstream closed the connection because of something that the client did. If that happens soon
    /// after connecting, the client has usually opened too many connections. This is assumed even if the upstream sent
    /// a message before closing.
    pub fn was_rejected(&self) {
        self.learn(|pace, now| pace.closed(Some(self.opened), now));
    }

    /// Records that the upstream closed the connection without giving a reason.
    pub fn was_closed(&self) {
        self.learn(|pace, now| pace.closed((!self.has_data).then_some(self.opened), now));
    }

    /// Records that the upstream closed the connection for its own reasons, such as a shutdown.
    pub fn was_lost(&self) {
        self.learn(Pace::lost);
    }

    fn learn(&self, record: impl FnOnce(&mut Pace, Moment)) {
        if let Purpose::Feed = self.purpose {
            record(&mut self.upstream.pace(), self.upstream.now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error_response::HttpErrorResponse;

    fn flow(id: &str) -> FlowId {
        FlowId::new(id).unwrap()
    }

    /// Waits for the flow's turn, and responds with an error and a `Retry-After` of one hour.
    async fn refuse(upstreams: &Upstreams, id: &str, status: u16) {
        let call = upstreams.call("h:1", &flow(id)).await;
        let response = HttpErrorResponse { status, phrase: "", retry_after: Some("3600"), location: None };
        response.apply_backoff(&call, &flow(id));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_retry_after_header_for_one_flow_delays_other_flows_by_only_a_second() {
        for (status, seconds) in [(429, 3600), (503, 60), (403, 3600)] {
            let (upstreams, start) = (Upstreams::new(BTreeMap::new()), Instant::now());
            refuse(&upstreams, "bad", status).await;
            upstreams.call("h:1", &flow("good")).await.received_data();
            assert_eq!(start.elapsed().as_secs(), 1, "{status}");
            let detail = upstreams.blocker("h:1", &flow("bad")).unwrap().detail;
            assert_eq!(detail, format!("h:1 refused this flow and asked it to wait; retrying in {} s", seconds - 1));
            refuse(&upstreams, "also-bad", status).await;
            upstreams.call("h:1", &flow("good")).await;
            assert_eq!(start.elapsed().as_secs(), 2, "{status}");
            upstreams.call("h:1", &flow("bad")).await;
            assert_eq!(start.elapsed().as_secs(), seconds, "{status}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_after_header_for_one_backfill_delays_all_backfills_and_no_feed() {
        let (upstreams, start) = (Upstreams::new(BTreeMap::new()), Instant::now());
        let refused = async {
            let call = upstreams.call_for_backfill("h:1").await;
            sleep(Duration::from_secs(1)).await;
            let response = HttpErrorResponse { status: 429, phrase: "", retry_after: Some("90"), location: None };
            response.apply_backoff(&call, &flow("a"));
            upstreams.call("h:1", &flow("a")).await;
            start.elapsed().as_secs()
        };
        let other = async {
            upstreams.call_for_backfill("h:1").await;
            start.elapsed().as_secs()
        };
        assert_eq!(tokio::join!(biased; refused, other), (1, 91));
    }

    #[tokio::test(start_paused = true)]
    async fn backfills_leave_half_of_a_limit_to_the_feeds_of_the_same_host() {
        for (has_feeds, seconds) in [(false, 19), (true, 40)] {
            let (upstreams, start) =
                (Upstreams::new([("h".to_owned(), "10/10s".parse().unwrap())].into()), Instant::now());
            if has_feeds {
                upstreams.call("h:1", &flow("f")).await;
            }
            for _ in 0..20 {
                upstreams.call_for_backfill("h:1").await;
            }
            for _ in 0..if has_feeds { 5 } else { 0 } {
                upstreams.call("h:1", &flow("f")).await;
            }
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_backoff_grows_while_a_host_refuses_every_flow() {
        for (status, pauses) in [(429, &[1, 2, 4, 8, 16, 32, 60, 60][..]), (503, &[1, 2, 4][..]), (418, &[1, 3600][..])]
        {
            let upstreams = Upstreams::new(BTreeMap::new());
            refuse(&upstreams, "first", status).await;
            for (number, seconds) in pauses.iter().enumerate() {
                let start = Instant::now();
                refuse(&upstreams, &format!("f{number}"), status).await;
                assert_eq!(start.elapsed().as_secs(), *seconds, "{status}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rate_limited_flows_do_not_starve_a_healthy_flow_with_the_same_upstream() {
        // The flows connect together and are refused after a round trip, or each is refused before the next connects.
        for round_trip in [Duration::from_millis(40), Duration::ZERO] {
            let (upstreams, healthy) = (Upstreams::new(BTreeMap::new()), flow("healthy"));
            let mut open_stream = upstreams.call("h:1", &flow("streaming")).await;
            open_stream.received_data();
            let upstreams = &upstreams;
            let refused = futures_util::future::join_all((0..20).map(|number| async move {
                let id = flow(&format!("bad{number}"));
                for _ in 0..100 {
                    let call = upstreams.call("h:1", &id).await;
                    if !round_trip.is_zero() {
                        sleep(round_trip).await;
                    }
                    let response =
                        HttpErrorResponse { status: 429, phrase: "", retry_after: Some("30"), location: None };
                    response.apply_backoff(&call, &id);
                }
            }));
            let reconnects = async {
                // In the first round, the healthy flow can wait a second for each flow that is not yet known.
                for (after, max_seconds) in [(1, 20), (120, 0), (600, 0), (600, 0)] {
                    sleep(Duration::from_secs(after)).await;
                    let start = Instant::now();
                    upstreams.call("h:1", &healthy).await;
                    assert!(start.elapsed().as_secs() <= max_seconds, "waited for {:?}", start.elapsed());
                }
            };
            tokio::select! {
                _ = refused => panic!("the refused flows did not wait for their delays"),
                () = reconnects => (),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_flow_retries_promptly_even_if_its_upstream_keeps_rate_limiting_other_flows() {
        let upstreams = &Upstreams::new(BTreeMap::new());
        let mut open_stream = upstreams.call("h:1", &flow("streaming")).await;
        open_stream.received_data();
        let respond = |id: FlowId, status: u16, retry_after: Option<&'static str>| async move {
            let call = upstreams.call("h:1", &id).await;
            HttpErrorResponse { status, phrase: "", retry_after, location: None }.apply_backoff(&call, &id);
        };
        let refused = futures_util::future::join_all((0..300).map(|number| async move {
            for _ in 0..100 {
                respond(flow(&format!("bad{number}")), 429, Some("30")).await;
            }
        }));
        let healthy = async {
            sleep(Duration::from_secs(1500)).await;
            respond(flow("healthy"), 503, None).await;
            let start = Instant::now();
            upstreams.call("h:1", &flow("healthy")).await;
            start.elapsed()
        };
        tokio::select! {
            _ = refused => panic!("the refused flows did not wait for their delays"),
            waited = healthy => assert!(waited < Duration::from_secs(1), "waited for {waited:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_successful_empty_response_keeps_the_backoff_for_a_host_from_growing() {
        let (upstreams, start) = (Upstreams::new(BTreeMap::new()), Instant::now());
        for number in 1..=10 {
            refuse(&upstreams, &format!("bad{number}"), 429).await;
            upstreams.call("h:1", &flow("good")).await.was_accepted();
        }
        // Each round has a pause of one second, and the interval of the learned rate.
        assert_eq!(start.elapsed().as_secs(), 11);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_wait_for_the_rate_limit_does_not_delay_later_connections() {
        let limits = [("Feed.example".to_owned(), "1/m".parse().unwrap())];
        let upstreams = Upstreams::new(limits.into());
        assert!(upstreams.blocker("feed.example:443", &flow("f")).is_none());
        let _first = upstreams.call("feed.example:443", &flow("f")).await;
        let f = flow("f");
        let gives_up = tokio::time::timeout(Duration::from_secs(10), upstreams.call("FEED.example:443", &f));
        let detail = async {
            sleep(Duration::from_secs(1)).await;
            upstreams.blocker("feed.example:443", &flow("f")).unwrap().detail
        };
        let (gave_up, detail) = tokio::join!(gives_up, detail);
        assert!(gave_up.is_err());
        assert_eq!(
            detail,
            "new connections from this node to feed.example:443 are limited to 1/1m by the node's configuration; \
             flows waiting on this node: 1"
        );
        assert!(upstreams.blocker("feed.example:443", &flow("f")).is_none(), "no flow is waiting any more");
        let other_port = upstreams.call("feed.example:80", &f);
        tokio::time::timeout(Duration::from_secs(1), other_port).await.ok().unwrap();
        let start = Instant::now();
        upstreams.call("feed.example:443", &flow("f")).await;
        assert_eq!(start.elapsed().as_secs(), 50);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_connection_of_a_flow_with_a_serve_sink_does_not_delay_other_flows() {
        let (upstreams, start) = (Upstreams::new(BTreeMap::new()), Instant::now());
        for _ in 0..5 {
            let call = upstreams.call_for_reader("h:1").await;
            call.was_refused(Duration::from_secs(20));
            call.was_rejected();
            call.was_closed();
            call.was_lost();
        }
        for _ in 0..100 {
            upstreams.call("h:1", &flow("f")).await;
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flow_with_a_serve_sink_is_not_delayed_by_the_backoff_for_its_upstream() {
        let upstreams = Upstreams::new([("h".to_owned(), "2/10s".parse().unwrap())].into());
        let (f, start) = (flow("f"), Instant::now());
        upstreams.call("h:1", &f).await.was_refused(Duration::from_secs(15));
        let feed = async {
            upstreams.call("h:1", &f).await;
            start.elapsed().as_secs()
        };
        let readers = async {
            let mut seconds = Vec::new();
            for _ in 0..3 {
                upstreams.call_for_reader("h:1").await;
                seconds.push(start.elapsed().as_secs());
            }
            seconds
        };
        assert_eq!(tokio::join!(feed, readers), (20, vec![0, 10, 10]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_closes_normally_after_receiving_data_does_not_cause_throttling() {
        let upstreams = Upstreams::new(BTreeMap::new());
        for _ in 0..5 {
            let mut call = upstreams.call("h:1", &flow("f")).await;
            call.received_data();
            call.was_closed();
        }
        let learned = || upstreams.known()["h:1"].pace().throttle(Moment(1));
        assert_eq!(learned(), None);
        sleep(Duration::from_secs(1)).await;
        for _ in 0..3 {
            let mut call = upstreams.call("h:1", &flow("f")).await;
            call.received_data();
            call.was_rejected();
        }
        assert!(learned().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limiter_forgets_upstream_addresses_that_are_no_longer_in_use() {
        let upstreams = Upstreams::new(BTreeMap::new());
        let _used = upstreams.call("h:1", &flow("f")).await;
        for port in 2..10_000 {
            upstreams.call(&format!("h:{port}"), &flow("f")).await;
        }
        let known = upstreams.known();
        assert!(known.len() < 100 && known.contains_key("h:1"), "{}", known.len());
    }
}
