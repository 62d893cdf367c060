//! The stdout sink, which prints one record per line. It stores nothing, so it has no fence and no position to resume
//! from.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _, Write},
    sync::Arc,
    thread,
};

use futures_util::future::BoxFuture;
use tenure_codec::record::{Batch, text::readable};
use tenure_connector::{
    sink::{ClaimError, Claimed, FenceState, FlowSink, Hub, PendingWrite, Written},
    world::{World, validity_ended},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    text::printable_lines,
};
use tenure_flow_rules::grant::{Grant, Permit, Validity};
use tokio::sync::{mpsc, oneshot, watch};

/// Maximum number of bytes that can be written to a pipe atomically (`PIPE_BUF` on Linux).
const MAX_ATOMIC_WRITE_BYTES: usize = 4096;

/// The process's standard output, shared by all flows that print to it. A dedicated thread does the writing, because
/// the program that reads the output may be slow. At most one batch is queued for the thread. Other batches wait in
/// their flows.
pub struct StdoutHub {
    jobs: mpsc::Sender<Job>,
    /// The flow whose batch the thread is currently printing.
    current_flow: watch::Receiver<Option<FlowId>>,
    world: Arc<dyn World>,
}

/// A writer that escapes control characters, for use when the output is a terminal. Output to a pipe is not escaped.
struct Terminal<W>(W);

impl<W: Write> Write for Terminal<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(printable_lines(&String::from_utf8_lossy(bytes)).as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

struct Job {
    flow: FlowId,
    batch: Batch,
    until: Option<Validity>,
    /// The channel for the result. If the caller drops the write's future, the channel closes and nothing more is
    /// printed.
    reply: oneshot::Sender<Written>,
}

impl StdoutHub {
    /// Starts the thread that prints all flows' records to the process's standard output.
    pub fn start(world: Arc<dyn World>) -> StdoutHub {
        let out = io::stdout();
        if out.is_terminal() { StdoutHub::to(world, Terminal(out)) } else { StdoutHub::to(world, out) }
    }

    /// Starts the thread that prints all flows' records to `out`.
    pub fn to(world: Arc<dyn World>, mut out: impl Write + Send + 'static) -> StdoutHub {
        let (jobs, mut incoming) = mpsc::channel::<Job>(1);
        let (show, current_flow) = watch::channel(None);
        let clock = Arc::clone(&world);
        let body = move || {
            while let Some(Job { flow, batch, until, reply }) = incoming.blocking_recv() {
                // Publish the current flow before checking whether the write was cancelled. This order prevents a race
                // with `claim`, which is only called after the flow's previous write was cancelled. Either `claim` sees
                // this flow and waits, or the check below sees the cancellation and prints nothing.
                show.send_replace(Some(flow));
                let late = || reply.is_closed() || until.as_ref().is_some_and(|until| clock.now() >= until.get());
                let written = print(&mut out, &batch, late);
                drop(reply.send(written));
                show.send_replace(None);
            }
        };
        // If the thread cannot start, the receiver of `jobs` is dropped, and every write reports an error.
        let _started = thread::Builder::new().name("tenure-stdout".to_owned()).spawn(body);
        StdoutHub { jobs, current_flow, world }
    }

    /// Creates the sink handle for one flow.
    pub fn handle(self: &Arc<Self>) -> StdoutSink {
        StdoutSink { hub: Arc::clone(self) }
    }
}

/// Prints a batch in small chunks of complete lines.
///
/// Writing complete lines keeps the output of two flows from mixing. Chunks are small so that printing stops soon after
/// the node's session ends or the write is cancelled. After that, at most one more chunk is printed: the one whose
/// write is already blocked.
fn print(out: &mut impl Write, batch: &Batch, late: impl Fn() -> bool) -> Written {
    let mut lines = batch.rows.iter().map(|row| readable(&[], row.iter()) + "\n").peekable();
    while let Some(mut chunk) = lines.next() {
        while let Some(line) = lines.next_if(|line| chunk.len() + line.len() <= MAX_ATOMIC_WRITE_BYTES) {
            chunk += &line;
        }
        if late() {
            return lease_unconfirmed();
        }
        if let Err(error) = out.write_all(chunk.as_bytes()).and_then(|()| out.flush()) {
            return Written::Failed(Reason::new(Code::SinkUnreachable, format!("standard output: {error}")));
        }
    }
    Written::Committed { rows: batch.rows.len() as u64, rejected: batch.rejected.len() as u64 }
}

fn lease_unconfirmed() -> Written {
    Written::Failed(Reason::new(
        Code::LeaseDoubtful,
        "the node could not renew its session in time; the batch was not fully written to standard output",
    ))
}

impl Hub for StdoutHub {
    fn read_fences(&self, _flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, FenceState>, Reason>> {
        Box::pin(std::future::ready(Ok(BTreeMap::new())))
    }
}

/// One flow's handle to standard output.
pub struct StdoutSink {
    hub: Arc<StdoutHub>,
}

impl FlowSink for StdoutSink {
    /// Waits until the output thread has finished any batch that it is printing for this flow. This ensures that no
    /// output from an earlier, cancelled write appears after this call completes. If no program reads standard output,
    /// the wait can last forever.
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (mut current_flow, flow) = (self.hub.current_flow.clone(), grant.flow.clone());
        Box::pin(async move {
            // Ignore the error. It means that the output thread has exited, so nothing more can be printed.
            drop(current_flow.wait_for(|whose| whose.as_ref() != Some(&flow)).await);
            Ok(Claimed::default())
        })
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        let claim = self.claim(grant);
        Box::pin(async move { claim.await.map(drop) })
    }

    fn write(&self, permit: Permit<'_>, _seq: u64, batch: Batch) -> PendingWrite {
        let (hub, flow, until) = (Arc::clone(&self.hub), permit.grant.flow.clone(), permit.until.cloned());
        PendingWrite::running(async move {
            let printed = async {
                let (reply, receiver) = oneshot::channel();
                let job = Job { flow, batch, until: until.clone(), reply };
                match hub.jobs.send(job).await {
                    Ok(()) => receiver.await.unwrap_or_else(|_| gone()),
                    Err(_) => gone(),
                }
            };
            tokio::select! {
                biased;
                written = printed => written,
                () = validity_ended(hub.world.as_ref(), until.as_ref()) => lease_unconfirmed(),
            }
        })
    }
}

fn gone() -> Written {
    Written::Failed(Reason::new(Code::SinkUnreachable, "the thread that writes to standard output has exited"))
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            atomic::{AtomicBool, AtomicU64, Ordering},
            mpsc,
        },
        time::{Duration, Instant},
    };

    use parking_lot::Mutex;
    use tenure_codec::record::Cell;
    use tenure_document::{flow::OnLeaseLoss, moment::Moment, token::Holder};

    use super::*;

    #[derive(Clone, Default)]
    struct Page(Arc<Mutex<Vec<u8>>>);

    impl Write for Page {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().write(bytes)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn grant(until: u64) -> Grant {
        Grant {
            flow: FlowId::new("f").unwrap(),
            token: tenure_document::token::Token::first(1, 1),
            holder: Holder(1),
            origin: 0,
            context: None,
            on_lease_loss: OnLeaseLoss::Stop,
            validity: Validity::until(Moment(until)),
        }
    }

    fn batch<'a>(cells: impl IntoIterator<Item = Cell<'a>>) -> Batch {
        Batch { rows: cells.into_iter().map(|cell| [cell]).collect(), ..Batch::default() }
    }

    #[tokio::test]
    async fn each_record_is_printed_unchanged_on_its_own_line() {
        let page = Page::default();
        let sink = Arc::new(StdoutHub::to(passing(), page.clone())).handle();
        let g = grant(60_000);
        assert_eq!(sink.claim(&g).await, Ok(Claimed::default()));
        let both = batch([Cell::Json(r#"{"a": 1}"#), Cell::Text("plain")]);
        let written = sink.write(g.permit(Moment(1)).unwrap(), 1, both).await;
        assert_eq!(written, Written::Committed { rows: 2, rejected: 0 });
        assert_eq!(String::from_utf8(page.0.lock().clone()).unwrap(), "{\"a\": 1}\nplain\n");
    }

    #[tokio::test]
    async fn a_write_prints_nothing_if_the_lease_has_expired() {
        let page = Page::default();
        let sink = Arc::new(StdoutHub::to(passing(), page.clone())).handle();
        let g = grant(50);
        let written = sink.write(g.permit(Moment(1)).unwrap(), 1, batch([Cell::Text("late")])).await;
        assert_eq!(written, lease_unconfirmed());
        assert!(page.0.lock().is_empty());
    }

    /// A writer that makes the node's session expire during each write.
    struct Slow(Validity, Page);

    impl Write for Slow {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.set(Moment(0));
            self.1.write(bytes)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn printing_stops_mid_batch_when_the_session_ends() {
        let (page, g) = (Page::default(), grant(60_000));
        let sink = Arc::new(StdoutHub::to(passing(), Slow(g.validity.clone(), page.clone()))).handle();
        let long = "x".repeat(MAX_ATOMIC_WRITE_BYTES / 2);
        let written = sink.write(g.permit(Moment(1)).unwrap(), 1, batch([Cell::Text(&long); 3])).await;
        assert_eq!(written, lease_unconfirmed());
        assert_eq!(sink.claim(&g).await, Ok(Claimed::default()));
        assert_eq!(page.0.lock().len(), MAX_ATOMIC_WRITE_BYTES / 2 + 1, "two lines do not fit into one chunk");
    }

    /// A real-time clock that starts at 100 ms.
    struct Passing(Instant);

    impl World for Passing {
        fn now(&self) -> Moment {
            Moment(100 + self.0.elapsed().as_millis() as u64)
        }
        fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
            Box::pin(tokio::time::sleep(span))
        }
        fn spawn(&self, task: BoxFuture<'static, ()>) {
            drop(tokio::spawn(task));
        }
    }

    fn passing() -> Arc<dyn World> {
        Arc::new(Passing(Instant::now()))
    }

    /// A writer that blocks until it receives a signal.
    struct Stuck(mpsc::Receiver<()>, Page, Arc<AtomicBool>);

    impl Write for Stuck {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.2.store(true, Ordering::Release);
            let _signal = self.0.recv();
            self.1.write(bytes)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn text(text: &str) -> Batch {
        batch([Cell::Text(text)])
    }

    #[tokio::test]
    async fn a_write_to_a_blocked_stdout_fails_when_the_lease_expires() {
        let (_reader, never) = mpsc::channel();
        let sink = Arc::new(StdoutHub::to(passing(), Stuck(never, Page::default(), Arc::default()))).handle();
        let g = grant(150);
        assert_eq!(sink.write(g.permit(Moment(1)).unwrap(), 1, text("x")).await, lease_unconfirmed());
    }

    /// A test clock whose `sleep` returns immediately and extends the session by the requested duration. The third call
    /// to `sleep` does not extend the session, but unblocks the output.
    struct Renewed {
        now: AtomicU64,
        session: Validity,
        sleeps: AtomicU64,
        reader: mpsc::Sender<()>,
    }

    impl World for Renewed {
        fn now(&self) -> Moment {
            Moment(self.now.load(Ordering::Acquire))
        }
        fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
            if self.sleeps.fetch_add(1, Ordering::AcqRel) == 2 {
                self.reader.send(()).unwrap();
                return Box::pin(std::future::pending());
            }
            self.session.set(self.session.get().after(span));
            self.now.fetch_add(span.as_millis() as u64, Ordering::AcqRel);
            Box::pin(std::future::ready(()))
        }
        fn spawn(&self, task: BoxFuture<'static, ()>) {
            drop(tokio::spawn(task));
        }
    }

    #[tokio::test]
    async fn a_slow_write_continues_as_long_as_its_session_is_renewed() {
        let (reader, reads) = mpsc::channel();
        let g = grant(150);
        let (now, session, sleeps) = (AtomicU64::new(100), g.validity.clone(), AtomicU64::new(0));
        let world = Arc::new(Renewed { now, session, sleeps, reader });
        let sink = Arc::new(StdoutHub::to(world.clone(), Stuck(reads, Page::default(), Arc::default()))).handle();
        let written = sink.write(g.permit(Moment(1)).unwrap(), 1, text("x")).await;
        assert_eq!(written, Written::Committed { rows: 1, rejected: 0 });
        assert_eq!(world.now(), Moment(200), "the session's deadline was extended twice");
    }

    #[tokio::test]
    async fn printing_stops_mid_batch_when_the_write_is_cancelled() {
        let (reader, reads) = mpsc::channel();
        let (page, printing) = (Page::default(), Arc::new(AtomicBool::new(false)));
        let sink = Arc::new(StdoutHub::to(passing(), Stuck(reads, page.clone(), Arc::clone(&printing)))).handle();
        let (g, long) = (grant(60_000), "x".repeat(MAX_ATOMIC_WRITE_BYTES));
        let write = tokio::spawn(sink.write(g.permit(Moment(1)).unwrap(), 1, batch([Cell::Text(&long); 2])));
        while !printing.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
        write.abort();
        assert!(write.await.unwrap_err().is_cancelled());
        drop(reader);
        assert_eq!(sink.claim(&g).await, Ok(Claimed::default()));
        assert_eq!(page.0.lock().len(), MAX_ATOMIC_WRITE_BYTES + 1, "the first line was under way");
    }

    #[tokio::test]
    async fn a_cancelled_write_prints_nothing_after_a_new_claim_of_its_flow() {
        let (reader, reads) = mpsc::channel();
        let (page, printing) = (Page::default(), Arc::new(AtomicBool::new(false)));
        let sink = Arc::new(StdoutHub::to(passing(), Stuck(reads, page.clone(), Arc::clone(&printing)))).handle();
        let g = grant(60_000);
        let first = tokio::spawn(sink.write(g.permit(Moment(1)).unwrap(), 1, text("first")));
        // Wait until the thread is printing the batch. A write that is dropped earlier prints nothing at all.
        while !printing.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
        let second = tokio::spawn(sink.write(g.permit(Moment(1)).unwrap(), 2, text("second")));
        while sink.hub.jobs.capacity() > 0 {
            tokio::task::yield_now().await;
        }
        for write in [first, second] {
            write.abort();
            assert!(write.await.unwrap_err().is_cancelled());
        }
        let mut claim = sink.claim(&g);
        assert!(futures_util::poll!(&mut claim).is_pending(), "the first is being printed");
        reader.send(()).unwrap();
        assert_eq!(claim.await, Ok(Claimed::default()));
        let printed = page.0.lock().clone();
        assert_eq!(printed, b"first\n", "all output was printed before the claim returned");
        drop(reader);
        sink.hub.jobs.reserve().await.unwrap();
        sink.hub.current_flow.clone().wait_for(Option::is_none).await.unwrap();
        assert_eq!(page.0.lock().as_slice(), b"first\n");
    }
}
