//! Compares the dataspace data plane with a plain loop that sends POST requests to the same receiver. Run it with
//! `cargo xtask bench dps`.

#[path = "../tests/support/mod.rs"]
mod support;

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use tenure_fleet::feeds::FeedPlan;
use tokio::{io::AsyncReadExt as _, process::Command};

use crate::support::plane;

const REQUESTS: usize = 500;
const ROWS: usize = 5_000_000;

/// Sends requests one after another, as a control plane does. Returns the requests per second and the p99 latency in
/// milliseconds.
async fn timed(call: impl AsyncFn(usize)) -> (f64, f64) {
    let mut took = Vec::new();
    for n in 0..REQUESTS {
        let start = Instant::now();
        call(n).await;
        took.push(start.elapsed());
    }
    took.sort();
    (REQUESTS as f64 / took.iter().sum::<Duration>().as_secs_f64(), took[REQUESTS * 99 / 100].as_secs_f64() * 1e3)
}

#[tokio::main]
async fn main() {
    let (mut bed, plane) =
        plane::data_plane(&["all"; 3], &FeedPlan { rate: 1.0, ..FeedPlan::new(REQUESTS) }, true).await;
    let ids = Vec::from_iter(bed.server.names().map(str::to_owned));
    let (message, post) =
        (|n: usize| plane.start_message(&ids[n], &ids[n]), || plane.http.post(format!("{}/bare", plane.partner.url)));
    let bare = timed(async |n| drop(post().json(&message(n)).send().await.unwrap())).await;
    let starts = timed(async |n| drop(plane.ok(n, "start", &message(n)).await)).await;
    bed.even().await;
    let ends = timed(async |n| drop(plane.tell(n, &ids[n], "terminate").await)).await;
    for (name, (rate, p99)) in [("a bare POST", bare), ("start", starts), ("terminate", ends)] {
        println!("{name}: {rate:.0} per second, p99 {p99:.1} ms; {:.3} times the rate of the bare loop", rate / bare.0);
    }

    plane.partner.state().posts.clear();
    let (start, count) = (Instant::now(), format!(r#"seq {ROWS} | sed 's/.*/{{"seq":&}}/'"#));
    let mut feed = Command::new("sh").args(["-c", &count]).stdout(Stdio::piped()).spawn().unwrap();
    let (mut rows, mut body) = (feed.stdout.take().unwrap(), Vec::new());
    while (&mut rows).take(1 << 20).read_to_end(&mut body).await.unwrap() > 0 {
        post().body(std::mem::take(&mut body)).send().await.unwrap();
    }
    let bare = ROWS as f64 / start.elapsed().as_secs_f64();
    let (start, mut message) = (Instant::now(), plane.start_message("rows", ""));
    (message["profile"], message["metadata"]["last"]) = ("count-push".into(), ROWS.into());
    plane.ok(0, "start", &message).await;
    plane.partner.gets("transfers/rows/dataflow/completed", 1).await;
    let ours = ROWS as f64 / start.elapsed().as_secs_f64();
    assert_eq!(plane.partner.bytes("rows"), plane.partner.bytes("bare"));
    println!("rows from a command: {ours:.0} per second, bare loop {bare:.0}; ratio {:.2}", ours / bare);
}
