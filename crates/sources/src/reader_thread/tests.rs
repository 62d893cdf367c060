use std::{
    future::poll_fn,
    os::fd::AsRawFd as _,
    sync::{atomic::AtomicU64, mpsc},
    task::{Poll, Waker},
    time::Duration,
};

use serde_json::{Value, json};
use tenure_connector::{gauge::Gauge, world::World};
use tenure_document::{
    flow::{Spec, spec::SourceKind},
    moment::Moment,
};
use tenure_flow_rules::reads::{MAX_POLLS_PER_ROUND, MAX_ROUND_DURATION};
use tenure_net::{tls::Trust, upstreams::Upstreams};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinHandle,
};

use super::*;
use crate::{conversation::Script, placeholders::PlaceholderValues, tcp};

/// A clock that only the test advances.
#[derive(Default)]
struct TestClock(AtomicU64);

impl World for TestClock {
    fn now(&self) -> Moment {
        Moment(self.0.load(Ordering::Relaxed))
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }
}

fn flow(address: &str, hello: &Value) -> Spec {
    let flow = json!({
        "id": "f",
        "source": {"tcp": {"address": address, "hello": hello}},
        "codec": {"ndjson": {"position": "/n"}},
        "sink": {"sqlite": {"path": "x", "table": "t", "columns": {"n": "/n"}}},
    });
    serde_json::from_str::<Document>(&flow.to_string()).unwrap().check().unwrap()
}

type Action = Box<dyn FnOnce(&Gauge) -> Poll<Exit> + Send>;

/// A stand-in for a pipeline, which performs one action in each poll.
struct TestPipeline {
    actions: mpsc::Sender<Action>,
    waker: Arc<Mutex<Option<Waker>>>,
    task: JoinHandle<Exit>,
}

impl TestPipeline {
    /// Returns a pipeline that has arrived on the reader thread.
    async fn start((thread, clock): &(Arc<ReaderThread>, Arc<TestClock>)) -> TestPipeline {
        let ((actions, incoming), waker) = (mpsc::channel::<Action>(), Arc::<Mutex<Option<Waker>>>::default());
        let (gauge, (arrived, arrival)) = (Arc::<Gauge>::default(), oneshot::channel());
        gauge.may_run_late.store(true, Ordering::Relaxed);
        let (own_waker, own_gauge, mut arrived) = (Arc::clone(&waker), Arc::clone(&gauge), Some(arrived));
        let pipeline = poll_fn(move |cx| {
            *own_waker.lock() = Some(cx.waker().clone());
            arrived.take_if(|_| IS_READER_THREAD.get()).map(|arrived| arrived.send(()));
            incoming.try_recv().map_or(Poll::Pending, |action| action(&own_gauge))
        });
        let (spec, world) = (flow("feed:1", &json!("SUBSCRIBE")), Arc::clone(clock) as Arc<dyn World>);
        let view = PipelineView { spec: &spec, gauge: &gauge, world: &world };
        let task = tokio::spawn(thread.run(Box::pin(pipeline), &view));
        arrival.await.unwrap();
        TestPipeline { actions, waker, task }
    }

    fn perform(&self, action: impl FnOnce(&Gauge) -> Poll<Exit> + Send + 'static) {
        self.actions.send(Box::new(action)).unwrap();
        self.waker.lock().iter().for_each(Waker::wake_by_ref);
    }

    /// Performs an action, and returns whether the reader thread has done so.
    fn check(&self, action: impl FnOnce(&Gauge) + Send + 'static) -> impl Future<Output = bool> {
        let (sender, receiver) = oneshot::channel();
        self.perform(move |gauge| {
            action(gauge);
            sender.send(IS_READER_THREAD.get()).unwrap();
            Poll::Pending
        });
        async { receiver.await.unwrap() }
    }
}

#[tokio::test]
async fn a_pipeline_that_does_more_than_reading_returns_to_its_task_until_it_has_finished() {
    let pipeline = TestPipeline::start(&Default::default()).await;
    assert!(pipeline.check(|gauge| gauge.may_run_late.store(false, Ordering::Relaxed)).await);
    assert!(!pipeline.check(|gauge| gauge.may_run_late.store(true, Ordering::Relaxed)).await);
    assert!(pipeline.check(|_| ()).await);
    pipeline.perform(|_| Poll::Ready(Exit::Finished));
    assert_eq!(pipeline.task.await.unwrap(), Exit::Finished);
}

#[tokio::test]
async fn a_flood_or_a_panic_removes_only_its_own_pipeline_from_the_thread() {
    let node = Default::default();
    let (flooded, panicking) = (TestPipeline::start(&node).await, TestPipeline::start(&node).await);
    let other = TestPipeline::start(&node).await;
    assert!(flooded.check(|gauge| gauge.bytes.store(1 << 20, Ordering::Relaxed)).await);
    assert!(!flooded.check(|_| ()).await);
    panicking.perform(|_| std::panic::resume_unwind(Box::new("on purpose")));
    assert_eq!(panicking.task.await.unwrap_err().into_panic().downcast_ref(), Some(&"on purpose"));
    assert!(other.check(|_| ()).await);
}

#[tokio::test]
async fn the_pipelines_that_a_long_round_has_not_reached_return_to_their_tasks() {
    let node = Default::default();
    let (first, slow) = (TestPipeline::start(&node).await, TestPipeline::start(&node).await);
    let last = TestPipeline::start(&node).await;
    // While `first` holds up its round, the other two are queued for the same later round.
    let ((entered, entry), (release, released)) = (oneshot::channel(), mpsc::channel());
    let held = first.check(move |_| {
        entered.send(()).unwrap();
        released.recv().unwrap()
    });
    let clock = Arc::clone(&node.1);
    entry.await.unwrap();
    let (slow, last) = (
        slow.check(move |_| clock.0.store(MAX_ROUND_DURATION.as_millis() as u64, Ordering::Relaxed)),
        last.check(|_| ()),
    );
    release.send(()).unwrap();
    assert_eq!([held.await, slow.await, last.await], [true, true, false]);
}

#[tokio::test]
async fn a_pipeline_that_yields_is_polled_again_in_the_same_round_and_leaves_if_it_keeps_yielding() {
    let pipeline = TestPipeline::start(&Default::default()).await;
    let yield_times = |times: usize| {
        let (sender, receiver) = oneshot::channel();
        let (actions, waker) = (pipeline.actions.clone(), Arc::clone(&pipeline.waker));
        let wake = move |_: &Gauge| {
            waker.lock().iter().for_each(Waker::wake_by_ref);
            Poll::Pending
        };
        pipeline.perform(move |gauge| {
            (1..times).for_each(|_| actions.send(Box::new(wake.clone())).unwrap());
            let report = move |_: &Gauge| {
                sender.send(IS_READER_THREAD.get()).unwrap();
                Poll::Pending
            };
            actions.send(Box::new(report)).unwrap();
            wake(gauge)
        });
        receiver
    };
    assert!(yield_times(1).await.unwrap());
    assert!(!yield_times(MAX_POLLS_PER_ROUND).await.unwrap());
}

#[tokio::test]
async fn aborting_the_task_drops_its_pipeline_on_the_thread() {
    let TestPipeline { actions, task, .. } = TestPipeline::start(&Default::default()).await;
    task.abort();
    assert!(task.await.unwrap_err().is_cancelled());
    assert!(actions.send(Box::new(|_| Poll::Pending)).is_err());
}

#[tokio::test]
async fn a_connection_moves_to_the_thread_only_after_its_hello() {
    let (listener, thread) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::<ReaderThread>::default());
    let hello = json!([{"send": "LOGIN {position|0}"}, {"expect": {"at": "/ok"}}]);
    let flow = flow(&listener.local_addr().unwrap().to_string(), &hello);
    let _other_connections = Vec::from_iter((0..MAX_PROMPT_CONNECTIONS).map(|_| thread.watch(&flow)));
    let Some(SourceKind::Tcp(settings)) = flow.source.given().next() else { panic!("the source is not TCP") };
    let script = Script::of(&flow, PlaceholderValues::default(), "\n", Duration::from_secs(60)).unwrap();
    let call = Upstreams::new(Default::default()).call(&settings.address, &flow.id).await;

    let upstream = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        while stream.read_u8().await.unwrap() != b'\n' {}
        assert!(thread.runtime.get().is_none(), "the reply to the login would be read late");
        stream.write_all(b"{\"ok\": true}\n").await.unwrap();
        stream
    };
    let route = tcp::route(settings, tenure_net::reach::Reach::anywhere(), None);
    let opening = tcp::open(settings, route, script, Trust::default(), call, thread.watch(&flow)).await.unwrap();
    let (source, _stream) = tokio::join!(opening, upstream);
    assert!(source.unwrap().may_delay_reads());
    assert!(matches!(thread.runtime.get(), Some(Some(_))));
}

#[tokio::test]
async fn the_thread_starts_with_the_seventeenth_connection_and_delivers_all_of_its_data() {
    let (listener, thread) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::<ReaderThread>::default());
    let mut connections = Vec::new();
    while connections.len() <= MAX_PROMPT_CONNECTIONS {
        assert!(thread.runtime.get().is_none());
        let mut watch = SocketWatch::new(Arc::clone(&thread), false);
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let descriptor = stream.as_raw_fd();
        watch.finish_hello(&mut stream);
        assert_eq!(stream.as_raw_fd(), descriptor, "another descriptor could be a reserved one");
        connections.push((stream, listener.accept().await.unwrap().0, watch));
    }
    assert!(matches!(thread.runtime.get(), Some(Some(_))));
    let (mut stream, mut upstream, _watch) = connections.pop().unwrap();
    drop((thread, connections));

    let (sent, mut received) = (vec![7; 4_000_000], Vec::new());
    let send = async {
        upstream.write_all(&sent).await?;
        upstream.shutdown().await
    };
    tokio::try_join!(send, stream.read_to_end(&mut received)).unwrap();
    assert!(received == sent);
}
