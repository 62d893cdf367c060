//! An HTTP server for both ends of a transfer: the provider's source and the consumer's receiver. Each source and each
//! receiver has a name, under which the server records what it sees.
//!
//! A source sends slowly and does not finish until it is released. A transfer therefore stays in progress for as long as
//! a test needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::{Arc, LazyLock, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::Body,
    extract::{Path, Query, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
    routing::{any, get},
    serve::ListenerExt as _,
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use ring::digest::{Context, SHA256};
use serde_json::Value;
use tenure_document::moment::Rng;
use tokio::{net::TcpListener, time::sleep};

/// The header and the value without which a file is not served.
pub(crate) const SOURCE_KEY: (&str, &str) = ("x-source-key", "made-up-source-key");
/// The start of a file's content type. The file's name follows.
pub(crate) const FILE_TYPE: &str = "application/vnd.tenure.";
/// The time between two records, or two pieces of a file, before the source is released.
const TRICKLE_INTERVAL: Duration = Duration::from_millis(100);
const TRICKLE_BYTES: u64 = 4096;

/// The random bytes that every file repeats. Their number is prime, so that a lost, repeated or misplaced buffer changes
/// the checksum.
static PATTERN: LazyLock<Bytes> = LazyLock::new(|| {
    let mut rng = Rng::from_seed(1);
    (0..1_000_003).map(|_| rng.below(256) as u8).collect()
});

#[derive(Clone)]
pub(crate) struct Endpoints {
    pub(crate) url: String,
    log: Arc<Mutex<Log>>,
}

#[derive(Default)]
struct Log {
    released: BTreeSet<String>,
    reads: BTreeMap<String, Vec<SourceRequest>>,
    deliveries: BTreeMap<String, Vec<Delivery>>,
}

/// One request to a source.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SourceRequest {
    pub(crate) at: Instant,
    /// The position after which the source started. A file always starts at 0.
    pub(crate) from: u64,
    /// When the source last sent data in response to this request.
    pub(crate) sent_at: Instant,
}

/// One body that a receiver got, or is still getting.
#[derive(Clone)]
pub(crate) struct Delivery {
    pub(crate) headers: HeaderMap,
    pub(crate) bytes: u64,
    /// When the latest piece of the body arrived.
    pub(crate) at: Instant,
    /// The body, unless it is a file.
    pub(crate) text: Vec<u8>,
    /// The SHA-256 of the body, once the body has ended without an error.
    pub(crate) checksum: Option<String>,
}

type Numbers = Query<BTreeMap<String, u64>>;

impl Endpoints {
    /// Starts a server with these routes:
    ///
    /// - `/rows/NAME?from=N&last=M` sends the records after `N`, up to `M` if that is given.
    /// - `/file/NAME?bytes=N` sends a binary file.
    /// - `/nothing/SECONDS` sends an empty body that ends after that time.
    /// - `/in/NAME` receives a body. `/in` receives a file, under the name in its content type.
    pub(crate) async fn start() -> Endpoints {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("its address"));
        let endpoints = Endpoints { url, log: Arc::default() };
        let routes = Router::new()
            .route("/rows/{name}", get(rows))
            .route("/file/{name}", get(file))
            .route("/nothing/{seconds}", get(nothing))
            .route("/in", any(receive))
            .route("/in/{*name}", any(receive));
        let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
        tokio::spawn(axum::serve(listener, routes.with_state(endpoints.clone())).into_future());
        endpoints
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no handler has panicked")
    }

    /// Makes a source send the rest of its data at full speed.
    pub(crate) fn release(&self, name: &str) {
        self.log().released.insert(name.to_owned());
    }

    pub(crate) fn reads(&self, name: &str) -> Vec<SourceRequest> {
        self.log().reads.get(name).cloned().unwrap_or_default()
    }

    pub(crate) fn deliveries(&self, name: &str) -> Vec<Delivery> {
        self.log().deliveries.get(name).cloned().unwrap_or_default()
    }

    /// Returns the number of bytes that a receiver has got, in all of its deliveries.
    pub(crate) fn bytes(&self, name: &str) -> u64 {
        self.log().deliveries.get(name).into_iter().flatten().map(|delivery| delivery.bytes).sum()
    }

    /// Returns the number of each complete record that a receiver has got.
    pub(crate) fn rows(&self, name: &str) -> Vec<u64> {
        let deliveries = self.deliveries(name);
        let lines = deliveries.iter().flat_map(|delivery| delivery.text.split_inclusive(|byte| *byte == b'\n'));
        let number = |line| serde_json::from_slice::<Value>(line).expect("JSON")["seq"].as_u64().expect("a number");
        lines.filter(|line| line.ends_with(b"\n")).map(number).collect()
    }

    /// Records a body as a delivery to the named receiver. Returns whether the body ended without an error.
    pub(crate) async fn record<E>(
        &self,
        name: &str,
        headers: HeaderMap,
        body: impl Stream<Item = Result<Bytes, E>>,
    ) -> bool {
        let is_file = file_name(&headers).is_some();
        let index = {
            let mut log = self.log();
            let all = log.deliveries.entry(name.to_owned()).or_default();
            all.push(Delivery { headers, bytes: 0, at: Instant::now(), text: Vec::new(), checksum: None });
            all.len() - 1
        };
        let (mut body, mut digest) = (std::pin::pin!(body), Context::new(&SHA256));
        while let Some(piece) = body.next().await {
            let Ok(piece) = piece else { return false };
            digest.update(&piece);
            self.update(name, index, |delivery| {
                (delivery.bytes, delivery.at) = (delivery.bytes + piece.len() as u64, Instant::now());
                delivery.text.extend_from_slice(if is_file { &[] } else { &piece });
            });
        }
        self.update(name, index, |delivery| delivery.checksum = Some(hex::encode(digest.finish())));
        true
    }

    fn update(&self, name: &str, index: usize, change: impl FnOnce(&mut Delivery)) {
        change(&mut self.log().deliveries.get_mut(name).expect("the receiver")[index]);
    }

    /// Returns a body with the units (records or bytes) from `from` to `end`. `piece` gets the position and the largest
    /// number of units to send, and returns the data and the number of units in it.
    fn body(&self, name: String, (from, end, trickle): (u64, u64, u64), piece: fn(u64, u64) -> (Bytes, u64)) -> Body {
        let index = {
            let (mut log, now) = (self.log(), Instant::now());
            let all = log.reads.entry(name.clone()).or_default();
            all.push(SourceRequest { at: now, from, sent_at: now });
            all.len() - 1
        };
        Body::from_stream(stream::unfold((self.clone(), name, from), move |(this, name, at)| async move {
            let left = end.checked_sub(at).filter(|left| *left > 0)?;
            let most = loop {
                if this.log().released.contains(&name) {
                    break left;
                }
                sleep(TRICKLE_INTERVAL).await;
                if left > trickle {
                    break trickle;
                }
            };
            this.log().reads.get_mut(&name).expect("the source")[index].sent_at = Instant::now();
            let (bytes, units) = piece(at, most);
            Some((Ok::<_, Infallible>(bytes), (this, name, at + units)))
        }))
    }
}

/// Returns the SHA-256 of a file of the given size.
pub(crate) fn checksum(bytes: u64) -> String {
    let mut digest = Context::new(&SHA256);
    (0..bytes).step_by(PATTERN.len()).for_each(|at| digest.update(&file_piece(at, bytes - at).0));
    hex::encode(digest.finish())
}

fn file_piece(at: u64, most: u64) -> (Bytes, u64) {
    let rest = PATTERN.slice((at % PATTERN.len() as u64) as usize..);
    let length = most.min(rest.len() as u64);
    (rest.slice(..length as usize), length)
}

fn file_name(headers: &HeaderMap) -> Option<&str> {
    headers.get("content-type")?.to_str().ok()?.strip_prefix(FILE_TYPE)
}

async fn rows(State(this): State<Endpoints>, Path(name): Path<String>, Query(query): Numbers) -> Body {
    let range = (query["from"], query.get("last").copied().unwrap_or(u64::MAX), 1);
    this.body(name, range, |at, most| {
        let count = most.min(1000);
        ((at + 1..=at + count).map(|seq| format!("{{\"seq\":{seq}}}\n")).collect::<String>().into(), count)
    })
}

async fn file(
    State(this): State<Endpoints>,
    Path(name): Path<String>,
    Query(query): Numbers,
    headers: HeaderMap,
) -> Response {
    if headers.get(SOURCE_KEY.0).is_none_or(|key| key != SOURCE_KEY.1) {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let head = [("content-type", format!("{FILE_TYPE}{name}")), ("content-length", query["bytes"].to_string())];
    (head, this.body(name, (0, query["bytes"], TRICKLE_BYTES), file_piece)).into_response()
}

async fn nothing(Path(seconds): Path<u64>) -> Body {
    let end = stream::once(sleep(Duration::from_secs(seconds)));
    Body::from_stream(end.map(|()| Ok::<_, Infallible>(Bytes::new())))
}

async fn receive(
    State(this): State<Endpoints>,
    name: Option<Path<String>>,
    headers: HeaderMap,
    body: Body,
) -> StatusCode {
    let Some(name) = name.map(|Path(name)| name).or_else(|| file_name(&headers).map(str::to_owned)) else {
        return StatusCode::UNSUPPORTED_MEDIA_TYPE;
    };
    if this.record(&name, headers, body.into_data_stream()).await { StatusCode::OK } else { StatusCode::BAD_REQUEST }
}
