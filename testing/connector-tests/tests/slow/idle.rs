//! Measures the memory used by an idle feed. The test runs in its own process, because it reads the process's memory
//! usage.

use std::{
    net::TcpListener,
    sync::{Arc, atomic::Ordering},
};

use futures_util::future::{BoxFuture, join_all};
use tenure_codec::record::Batch;
use tenure_connector::{
    gauge::{Gauge, PipelinePhase},
    sink::{ClaimError, Claimed, FlowSink, PendingWrite},
    stop::{Stop, StopSignal},
};
use tenure_document::flow::OnLeaseLoss::RideThrough;
use tenure_flow_rules::{
    grant::{Grant, Permit},
    supervisor::Exit,
};
use tenure_pipeline::{
    pipeline,
    pipeline::{Parts, memory::MemoryBudget},
};
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_testbed::this_binary;
use tokio::runtime::Builder;

use crate::support::{eventually, grant, spec, world};

/// A sink for feeds that never send anything.
struct Unused;

impl FlowSink for Unused {
    fn claim(&self, _: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        Box::pin(std::future::ready(Ok(Claimed::default())))
    }

    fn fence(&self, _: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        panic!("nothing was stopped")
    }

    fn write(&self, _: Permit<'_>, _: u64, _: Batch) -> PendingWrite {
        panic!("nothing was sent")
    }
}

/// Returns the resident memory of this process in bytes. This leaves out the pages of the program's file, because the
/// kernel maps and reclaims those in large groups, whatever the feeds do.
fn resident() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages = |field: usize| statm.split(' ').nth(field).unwrap().parse::<usize>().unwrap();
    (pages(1) - pages(2)) * rustix::param::page_size()
}

#[test]
fn an_idle_tcp_feed_uses_less_than_2560_bytes_of_memory() {
    this_binary::alone(|| Builder::new_current_thread().enable_all().build().unwrap().block_on(measure_idle_feeds()));
}

async fn measure_idle_feeds() {
    const WARM_UP_FEEDS: usize = 200;
    const FEEDS: usize = 3000;
    // Each feed takes two descriptors, and many shells allow only 1,024 by default.
    tenure_system::descriptors::raise_limit();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    // Keep the server ends of the connections open until the process exits. They only use kernel memory.
    std::thread::spawn(move || listener.incoming().map(Result::unwrap).collect::<Vec<_>>());
    let (sink, opener, world) = (Arc::new(Unused), Arc::new(Sources::new(ExecList::default())), world());
    let node = MemoryBudget::default();
    // On a real node each flow has its own spec. Here all flows share one, so that the specs do not add to the measured
    // memory.
    let spec = spec(&format!(
        r#"{{"id": "f", "source": {{"tcp": {{"address": "{address}"}}}}, "codec": {{"ndjson": {{"position": "/seq"}}}},
             "sink": {{"sqlite": {{"path": "x", "table": "t", "columns": {{"seq": "/seq"}}}}}}}}"#
    ));
    let stop_all: Vec<StopSignal> = (0..WARM_UP_FEEDS + FEEDS).map(|_| StopSignal::new()).collect();
    let mut tasks = Vec::with_capacity(WARM_UP_FEEDS + FEEDS);
    let mut gauges = Vec::with_capacity(WARM_UP_FEEDS + FEEDS);
    let mut before = 0;
    for (at, stop) in stop_all.iter().enumerate() {
        if at == WARM_UP_FEEDS {
            running(&gauges).await;
            before = resident();
        }
        let gauge = Arc::new(Gauge::default());
        gauges.push(gauge.clone());
        let (spec, sink, opener, world) = (spec.clone(), sink.clone(), opener.clone(), world.clone());
        let memory = node.clone();
        let (grant, stop, on_phase) = (grant(RideThrough, 1), stop.clone(), Arc::new(drop::<PipelinePhase>));
        let body: BoxFuture<'static, Exit> =
            Box::pin(pipeline::run(Parts { grant, spec, sink, opener, world, memory, stop, gauge, on_phase }));
        tasks.push(tokio::spawn(body));
        if at % 100 == 0 {
            running(&gauges).await;
        }
    }
    running(&gauges).await;
    let each = (resident() - before) / FEEDS;
    println!("an idle TCP feed: {each} bytes");
    assert!(each < 2560, "{each} bytes");
    stop_all.iter().for_each(|stop| stop.raise(Stop::Flush));
    assert!(join_all(tasks).await.into_iter().all(|exit| exit.unwrap() == Exit::Stopped));
    assert!(gauges.iter().all(|gauge| gauge.bytes.load(Ordering::Relaxed) == 0));
}

async fn running(gauges: &[Arc<Gauge>]) {
    let open = || gauges.iter().all(|gauge| gauge.phase() == PipelinePhase::Running);
    eventually("all feeds are open", open).await;
}
