//! Each style of paging reads all records, although records are added and the holder is killed halfway. The styles that
//! a library offers are in `interop`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;

use crate::support::cluster::{Bed, TIMEOUT, figure, until};

/// The number of records before and after the kill.
pub(crate) const RECORDS: [u64; 2] = [55, 123];
const PAGE_RECORDS: u64 = 10;

/// One way of paging: the flow's ID, its `http` settings, its codec's settings, and whether its table has a key.
pub(crate) type PagedFlow = (&'static str, Value, Value, bool);

/// Runs the flows, whose records have the field `id`. `serve` sets the number of records that the upstream has.
pub(crate) async fn assert_all_read(flows: Vec<PagedFlow>, serve: impl Fn(u64)) {
    let mut bed = Bed::with_roles(&["server", "worker"], &FeedPlan::new(1)).await;
    let document = |(id, http, codec, has_key): &PagedFlow| {
        let mut sink =
            json!({ "url": { "env": "PG_URL" }, "table": id, "columns": { "id": { "at": "/id", "type": "bigint" } } });
        if *has_key {
            (sink["key"], sink["on_conflict"]) = (json!(["id"]), json!("skip"));
        }
        let mut flow =
            json!({ "id": id, "source": { "http": http }, "codec": { "ndjson": codec }, "sink": { "postgres": sink } });
        flow["source"]["http"]["every"] = json!("1s");
        flow
    };
    serve(RECORDS[0]);
    let applied = bed.api().apply(&Vec::from_iter(flows.iter().map(document))).await.unwrap();
    assert_eq!(applied.failed, 0, "{:?}", applied.outcomes);
    let database = bed.database().await;
    let ids = async |table: &str| {
        let rows = database.query(&format!("SELECT id FROM {table} ORDER BY id"), &[]).await.unwrap_or_default();
        Vec::from_iter(rows.iter().map(|row| row.get::<_, i64>(0) as u64))
    };
    for (id, ..) in &flows {
        until(&format!("{id} is halfway"), TIMEOUT, async || ids(id).await.len() >= 20).await;
    }
    bed.kill(1);
    serve(RECORDS[0] + 3);
    bed.start(1).await;
    for records in [RECORDS[0] + 3, RECORDS[1]] {
        serve(records);
        for (id, ..) in &flows {
            until(&format!("{id} has {records} records"), TIMEOUT, async || ids(id).await.len() as u64 >= records)
                .await;
            assert_eq!(ids(id).await, Vec::from_iter(1..=records), "{id}");
        }
    }
    figure(format!("{:?}: each has {} records once", Vec::from_iter(flows.iter().map(|flow| flow.0)), RECORDS[1]));
}

/// Returns the status and the body of the page at `path`, which starts after `after` of the `total` records.
fn page(path: &str, after: u64, total: u64, is_stale: bool) -> (&'static str, Value) {
    let (last, link) = (total.min(after + PAGE_RECORDS), |after: u64| format!("/{path}?after={after}&total={total}"));
    let records = Vec::from_iter((after + 1..=last).map(|id| json!({ "id": id })));
    let (next, newest_first) =
        ((last < total).then(|| link(last)), Vec::from_iter((after..last).map(|at| json!({ "id": total - at }))));
    let body = match path {
        "expiring" if is_stale => return ("410 Gone", json!({})),
        "expiring" => json!({ "value": newest_first, "next": next }),
        "delta" if last < total => json!({ "value": records, "@odata.nextLink": next }),
        "delta" => json!({ "value": records, "@odata.deltaLink": link(last) }),
        "fhir" => {
            let other = json!({ "relation": if next.is_some() { "next" } else { "previous" }, "url": next.unwrap_or_else(|| link(0)) });
            json!({ "value": records, "link": [{ "relation": "self", "url": link(after) }, other] })
        }
        "status" | "rescanned" if records.is_empty() => return ("204 No Content", Value::Null),
        "missing" if records.is_empty() => return ("404 Not Found", json!({ "detail": "Invalid page." })),
        "omitted" if records.is_empty() => json!({ "total": total }),
        "status" | "omitted" | "missing" => json!({ "value": records }),
        "rescanned" => json!({ "value": newest_first, "next": link(last) }),
        "flagged" => json!({ "value": records, "next": link(last.max(1) - 1), "end_of_stream": last == total }),
        "endless" => json!({ "value": records, "next": link(last.max(after)) }),
        _ => json!({ "value": records, "has_more": last < total }),
    };
    ("200 OK", body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_style_of_paging_reads_records_that_are_added_around_a_kill() {
    let total = Arc::new(AtomicU64::new(0));
    let served = Arc::clone(&total);
    let upstream = Upstream::start(move |mut client| {
        let request = client.request();
        let number = |name: &str| request.split_once(name)?.1.split([' ', '&']).next()?.parse::<u64>().ok();
        let (path, total) = (request[5..].split([' ', '?']).next().unwrap(), served.load(Relaxed));
        let after = number("after=").or(number("page=").map(|page| (page - 1) * PAGE_RECORDS)).unwrap_or(0);
        let (status, body) = page(path, after, total, number("total=").is_some_and(|it| it != total));
        std::thread::sleep(Duration::from_millis(200));
        client.respond(status, if body.is_null() { String::new() } else { body.to_string() });
    });
    let flow = |id: &'static str, mut http: Value, has_key| {
        let is_cursor = id == "cursor";
        let is_numbered = http["next"].is_object() && id != "fhir";
        let query = if is_cursor {
            "{position??after=$}"
        } else if is_numbered {
            "?page=1"
        } else {
            ""
        };
        http["url"] = json!(format!("http://{}/{id}{query}", upstream.address));
        (id, http, json!({ "each": "/value", "position": is_cursor.then_some("/id") }), has_key)
    };
    let flows = vec![
        flow("expiring", json!({ "next": "/next", "rescan": true }), true),
        flow("delta", json!({ "next": "/@odata.nextLink", "next_poll": "/@odata.deltaLink" }), false),
        flow("fhir", json!({ "next": { "in": "/link", "where": { "/relation": "next" }, "at": "/url" } }), true),
        flow("endless", json!({ "next": "/next", "until": "empty_page" }), false),
        flow("status", json!({ "next": { "parameter": "page", "counts": "pages" } }), true),
        flow("omitted", json!({ "next": { "parameter": "page", "counts": "pages" } }), true),
        flow("missing", json!({ "next": { "parameter": "page", "counts": "pages" } }), true),
        flow("flagged", json!({ "next": "/next" }), true),
        flow("rescanned", json!({ "next": "/next", "rescan": true }), true),
        flow("cursor", json!({ "has_more": { "at": "/has_more", "is": true } }), false),
    ];
    assert_all_read(flows, |records| total.store(records, Relaxed)).await;
}
