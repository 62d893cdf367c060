//! A live feed of trades, and mocks of six history APIs with the same records.

use std::{
    collections::BTreeSet,
    io::Write as _,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde_json::{Value, json};
use tenure_testbed::upstream::{Upstream, UpstreamClient};

const TRADE_INTERVAL_MS: u64 = 50;
/// The number of trades before the test starts.
pub(super) const OLD_TRADES: u64 = 3_000;
/// One in this many requests gets status 429 whatever the rate is.
const REFUSES_ONE_IN: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HistoryApi {
    Binance,
    Coinbase,
    Okx,
    Kraken,
    Deribit,
    Mastodon,
}

use HistoryApi::*;

pub(super) const APIS: [HistoryApi; 6] = [Binance, Coinbase, Okx, Kraken, Deribit, Mastodon];

#[derive(Default)]
pub(super) struct Market {
    start_ms: u64,
    pub(super) is_down: AtomicBool,
    /// The flows whose current connection has delivered a trade.
    pub(super) readers: Mutex<BTreeSet<String>>,
    /// The last trade, once trading has stopped.
    last: AtomicU64,
    /// The history lacks the trades before this one.
    pub(super) pruned_before: AtomicU64,
    /// The number of requests of any history.
    pub(super) requests: AtomicU64,
}

pub(super) struct Exchange {
    pub(super) market: Arc<Market>,
    feed: Upstream,
    pub(super) histories: [Upstream; 6],
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

impl Market {
    pub(super) fn newest(&self) -> u64 {
        ((now_ms() - self.start_ms) / TRADE_INTERVAL_MS).min(self.last.load(Relaxed))
    }

    pub(super) fn time_of(&self, trade: u64) -> u64 {
        self.start_ms + trade * TRADE_INTERVAL_MS
    }

    /// Returns the last trade.
    pub(super) fn close(&self) -> u64 {
        self.last.store(self.newest(), Relaxed);
        self.newest()
    }

    fn stream(&self, mut client: UpstreamClient) {
        let line = client.line();
        let Some((flow, api)) = line.trim().split_once(' ') else { return };
        let (api, mut socket, mut sent) = (APIS[api.parse::<usize>().unwrap()], client.into_stream(), self.newest());
        while !self.is_down.load(Relaxed) {
            for trade in sent + 1..=self.newest() {
                if writeln!(socket, "{}", json!({ "t": api.id(trade), "p": trade, "T": self.time_of(trade) })).is_err()
                {
                    return;
                }
                sent = trade;
                self.readers.lock().unwrap().insert(flow.to_owned());
            }
            sleep(Duration::from_millis(100));
        }
    }

    fn respond(&self, api: HistoryApi, mut client: UpstreamClient) {
        let request = client.request();
        // A node that is killed closes its connection without a request.
        if request.is_empty() {
            return;
        }
        let number = |name: &str| {
            request.split_once(&format!("{name}=")).unwrap().1.split([' ', '&']).next().unwrap().parse::<u64>().unwrap()
        };
        if self.requests.fetch_add(1, Relaxed) % REFUSES_ONE_IN == REFUSES_ONE_IN - 1 {
            return client.respond("429 Too Many Requests\r\nretry-after: 1", "");
        }
        let (all, time) = (self.pruned_before.load(Relaxed).max(1)..=self.newest(), |trade: &u64| self.time_of(*trade));
        let cursor = number(api.request().1);
        let page: Vec<u64> = match api {
            Binance => all.filter(|trade| *trade >= cursor).take(500).collect(),
            Coinbase => all.rev().filter(|trade| *trade < cursor).take(100).collect(),
            Okx => all.rev().filter(|trade| time(trade) < cursor).take(100).collect(),
            Kraken => all.filter(|trade| time(trade) > cursor * 1_000).take(1_000).collect(),
            Deribit => {
                all.filter(|trade| (cursor..=number("end_timestamp")).contains(&time(trade))).take(100).collect()
            }
            Mastodon => {
                Vec::from_iter(all.filter(|trade| api.id(*trade) > cursor).take(40)).into_iter().rev().collect()
            }
        };
        let trade = |n: &u64| match api {
            Binance => json!({ "id": n, "price": n.to_string(), "time": time(n) }),
            Coinbase => json!({ "trade_id": n, "price": n.to_string() }),
            Okx => json!({ "tradeId": n.to_string(), "px": n.to_string(), "ts": time(n).to_string() }),
            Kraken => json!([n.to_string(), "0.1", time(n) as f64 / 1_000.0, "b", "m", "", n]),
            Deribit => json!({ "trade_seq": n, "price": n, "timestamp": time(n) }),
            Mastodon => json!({ "id": api.id(*n).to_string(), "content": n.to_string() }),
        };
        let trades = Vec::from_iter(page.iter().map(trade));
        let body = match api {
            Binance | Coinbase | Mastodon => json!(trades),
            Okx => json!({ "code": "0", "data": trades }),
            Kraken => json!({ "error": [], "result": { "XXBTZUSD": trades, "last": "0" } }),
            Deribit => json!({ "result": { "trades": trades, "has_more": page.len() == 100 } }),
        };
        client.respond("200 OK\r\ncontent-type: application/json", body.to_string());
    }
}

impl HistoryApi {
    /// Mastodon's IDs are not consecutive.
    pub(super) fn id(self, trade: u64) -> u64 {
        if self == Mastodon { 113_000_000_000_000_000 + trade * 65_537 } else { trade }
    }

    /// Returns the start of the path and the query, and the parameter for `{gap.position}`.
    fn request(self) -> (&'static str, &'static str) {
        match self {
            Binance => ("historicalTrades?", "fromId"),
            Coinbase => ("trades?", "after"),
            Okx => ("history-trades?type=2&", "after"),
            Kraken => ("Trades?", "since"),
            Deribit => ("get_last_trades?count=100&end_timestamp={gap.end}&", "start_timestamp"),
            Mastodon => ("timelines/home?limit=40&", "min_id"),
        }
    }

    pub(super) fn is_timed(self) -> bool {
        matches!(self, Okx | Kraken | Deribit)
    }
}

impl Exchange {
    pub(super) fn open() -> Exchange {
        let start_ms = now_ms() - OLD_TRADES * TRADE_INTERVAL_MS;
        let market = Arc::new(Market { start_ms, last: u64::MAX.into(), ..Market::default() });
        let histories = APIS.map(|api| {
            let market = Arc::clone(&market);
            Upstream::start(move |client| market.respond(api, client))
        });
        let streamed = Arc::clone(&market);
        Exchange { market, feed: Upstream::start(move |client| streamed.stream(client)), histories }
    }

    /// Returns the flow with this number, whose API is the number's remainder. Its column `n` has the trade's number.
    pub(super) fn flow(&self, number: usize) -> Value {
        let (id, index) = (format!("f{number}"), number % APIS.len());
        let (each, position, id_at, number_at, by, direction) = match APIS[index] {
            Binance => ("", "/id", "/id", "/price", "position", "forward"),
            Coinbase => ("", "/trade_id", "/trade_id", "/price", "position", "backward"),
            Okx => ("/data", "/ts", "/tradeId", "/px", "millis", "backward"),
            Kraken => ("/result/XXBTZUSD", "/2", "/6", "/0", "seconds", "forward"),
            Deribit => ("/result/trades", "/timestamp", "/trade_seq", "/price", "millis", "forward"),
            Mastodon => ("", "/id", "/id", "/content", "position", "forward"),
        };
        let (path, cursor) = APIS[index].request();
        let url = format!("http://{}/{path}{cursor}={{gap.position}}", self.histories[index].address);
        let columns = json!({ "flow": { "param": "flow" }, "id": { "at": "/t", "type": "bigint" }, "n": { "at": "/p", "type": "bigint" } });
        let codec = if APIS[index].is_timed() {
            json!({})
        } else {
            json!({ "position": { "at": "/t", "order": "increasing" } })
        };
        json!({
            "id": id, "params": { "flow": id }, "codec": { "ndjson": codec },
            "source": { "tcp": { "address": self.feed.address.to_string(), "hello": format!("{{flow}} {index}\n") } },
            "sink": { "postgres": {
                "url": { "env": "PG_URL" }, "table": "trades", "key": ["flow", "id"], "on_conflict": "skip", "columns": columns,
            } },
            "backfill": {
                "http": { "url": url }, "codec": { "ndjson": { "each": each, "position": position } },
                "columns": { "id": id_at, "n": number_at }, "by": by, "direction": direction, "margin": "1s",
            },
        })
    }

    /// Closes all connections of the feed for a moment, and waits until this many flows read it again.
    pub(super) async fn have_outage(&self, flows: usize) {
        self.market.is_down.store(true, Relaxed);
        tokio::time::sleep(Duration::from_millis(500)).await;
        self.market.readers.lock().unwrap().clear();
        self.market.is_down.store(false, Relaxed);
        self.until_read(flows).await;
    }

    pub(super) async fn until_read(&self, flows: usize) {
        let are_read = async || self.market.readers.lock().unwrap().len() == flows;
        crate::support::cluster::until("all flows read the feed", super::LONG_TIMEOUT, are_read).await;
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.market.is_down.store(true, Relaxed);
    }
}
