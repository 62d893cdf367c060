//! The thread that reads all slow feeds of a node, in rounds.
//!
//! Waking up for each small message costs more than handling the message. This thread therefore lets messages collect.
//! In each round, it checks all its sockets with one system call, and then polls the pipelines that have work. They are
//! the same pipelines as everywhere else, but share one processor's caches and one small heap for their batches.
//!
//! A pipeline runs here only while it does nothing but read a slow feed and write its rows. Its own task takes it back
//! for anything else, so a flood, a reconnect, a stop or a panic does not hold up the others. If the thread cannot keep
//! up, the surplus flows return to their tasks too. [`tenure_flow_rules::reads`] has the rules.

mod shared_pipeline;
mod socket;
#[cfg(test)]
mod tests;

use std::{
    cell::Cell,
    io, mem,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_codec::prefetch::prefetch;
use tenure_connector::source::PipelineView;
use tenure_document::flow::Document;
use tenure_flow_rules::{
    backlog::is_live,
    reads::{MAX_READ_DELAY, may_delay_reads},
    supervisor::Exit,
};
use tokio::{
    runtime::{Builder, Handle},
    task::{coop::unconstrained, yield_now},
};
use tracing::warn;

use self::shared_pipeline::{OwnedPipeline, SharedPipeline};
pub(crate) use self::socket::SocketWatch;

/// The number of connections that a node reads without a delay, because so few wake-ups cost little.
const MAX_PROMPT_CONNECTIONS: usize = 16;
/// Maximum number of sockets that one check can report. Further sockets would have to wait for the next check.
const MAX_EVENTS: usize = 32 * 1024;
/// The size of the thread's stack, which must suffice for an unoptimised pipeline too.
const STACK_BYTES: usize = 8 * 1024 * 1024;

thread_local! {
    static IS_READER_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// A node's thread for slow feeds. It starts when it is first needed, and ends when this value is dropped.
#[derive(Default)]
pub(crate) struct ReaderThread {
    /// The number of connections that may be read late.
    connections: AtomicUsize,
    /// The runtime that watches the thread's sockets, or `None` if the thread has failed to start.
    runtime: OnceLock<Option<Handle>>,
    /// The pipelines to poll in the next round.
    woken: Mutex<Vec<Arc<SharedPipeline>>>,
}

impl ReaderThread {
    /// Returns the value that a flow's new connection must keep, if it may be read late.
    pub(crate) fn watch(self: &Arc<Self>, flow: &Document) -> Option<SocketWatch> {
        may_delay_reads(flow).then(|| SocketWatch::new(Arc::clone(self), is_live(flow)))
    }

    /// See [`Opener::run`](tenure_connector::source::Opener::run).
    pub(crate) fn run(
        self: &Arc<Self>,
        pipeline: BoxFuture<'static, Exit>,
        view: &PipelineView<'_>,
    ) -> BoxFuture<'static, Exit> {
        if may_delay_reads(view.spec) {
            Box::pin(OwnedPipeline::new(Arc::clone(self), pipeline, view))
        } else {
            pipeline
        }
    }

    fn has_many_connections(&self) -> bool {
        self.connections.load(Ordering::Relaxed) > MAX_PROMPT_CONNECTIONS
    }

    /// Starts the thread unless it is running.
    fn runtime(self: &Arc<Self>) -> Option<&Handle> {
        let failed =
            |error: &io::Error| warn!(%error, "cannot start a thread for slow feeds; reading each one at once");
        self.runtime.get_or_init(|| start(Arc::downgrade(self)).inspect_err(failed).ok()).as_ref()
    }
}

fn start(shared: Weak<ReaderThread>) -> io::Result<Handle> {
    let (started, result) = std::sync::mpsc::channel();
    // The runtime is created on its own thread, because it must not be dropped inside another runtime.
    thread::Builder::new().name("tenure-reader".into()).stack_size(STACK_BYTES).spawn(move || {
        IS_READER_THREAD.set(true);
        match Builder::new_current_thread().enable_io().max_io_events_per_tick(MAX_EVENTS).build() {
            Ok(runtime) => {
                drop(started.send(Ok(runtime.handle().clone())));
                runtime.block_on(unconstrained(run_rounds(shared)));
            }
            Err(error) => drop(started.send(Err(error))),
        }
    })?;
    result.recv().map_err(io::Error::other)?
}

async fn run_rounds(shared: Weak<ReaderThread>) {
    let mut round = Vec::<Arc<SharedPipeline>>::new();
    loop {
        thread::sleep(MAX_READ_DELAY);
        // The runtime checks the sockets before it continues a task that has yielded.
        yield_now().await;
        let Some(shared) = shared.upgrade() else { return };
        mem::swap(&mut round, &mut shared.woken.lock());
        let mut round_start = None;
        for (index, pipeline) in round.iter().enumerate() {
            round.get(index + 2).into_iter().for_each(|later| prefetch(&**later));
            round.get(index + 1).into_iter().for_each(|next| next.prefetch());
            pipeline.take_turn(&mut round_start);
        }
        round.clear();
    }
}
