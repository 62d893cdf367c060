//! Datagrams between nodes, for the application: frames, one way, without answers or promises.

use std::{
    collections::VecDeque,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::sync::{Notify, mpsc};

use crate::{
    frame::APP_FRAME_MAX,
    handshake::{Channel, SharedClusterId},
    oneway::{self, OneWay, Outbox},
    transport::{Stream, Transport},
};

/// Receives the frames that other processes send to this server.
#[derive(Debug)]
pub struct AppInbox(mpsc::Receiver<Incoming>);

/// The server's end of an inbox; goes into its configuration.
#[derive(Clone, Debug)]
pub struct AppInlet(mpsc::Sender<Incoming>);

/// What comes over a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Incoming {
    /// A frame.
    Frame {
        /// Names the connection; never used twice in a process.
        line: u64,
        /// What was sent.
        frame: Vec<u8>,
    },
    /// The other side has closed the connection, or its kernel has. Nothing more comes over it.
    Closed {
        /// Names the connection.
        line: u64,
    },
}

static LINES: AtomicU64 = AtomicU64::new(0);

impl AppInbox {
    /// An inbox in which at most `capacity` frames wait. When it is full the senders wait, and drop
    /// their oldest frames.
    pub fn new(capacity: usize) -> (AppInlet, AppInbox) {
        let (inlet, inbox) = mpsc::channel(capacity.max(1));
        (AppInlet(inlet), AppInbox(inbox))
    }

    /// The next frame, or the end of a connection, which comes after all its frames; `None` when the server has
    /// stopped.
    pub async fn next(&mut self) -> Option<Incoming> {
        self.0.recv().await
    }
}

impl AppInlet {
    pub(crate) async fn take(self, mut stream: Box<dyn Stream>) -> std::io::Result<()> {
        let line = LINES.fetch_add(1, Ordering::Relaxed);
        let ended = loop {
            let frame = match oneway::read(&mut stream, APP_FRAME_MAX).await {
                Ok(Some(frame)) => frame,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            };
            if self.0.send(Incoming::Frame { line, frame }).await.is_err() {
                return Ok(());
            }
        };
        // A receiver that does not listen any more need not know.
        drop(self.0.send(Incoming::Closed { line }).await);
        ended
    }
}

/// Sends frames to one server. It connects by itself, again and again; while it cannot, the oldest
/// frames are dropped. Dropping it ends it.
#[derive(Debug)]
pub struct AppSender(OneWay<Queue>);

struct Queue {
    frames: Mutex<Frames>,
    news: Notify,
    capacity: usize,
    cluster: SharedClusterId,
    opened: Box<dyn Fn() + Send + Sync>,
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("frames", &self.frames).field("capacity", &self.capacity).finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct Frames {
    waiting: VecDeque<Vec<u8>>,
    dropped: u64,
}

impl AppSender {
    /// Sends to the server at `addr`, keeping at most `capacity` frames while it cannot. Each time that it has
    /// connected it calls `opened`: who listens there may have heard nothing yet.
    pub fn connect(
        transport: Arc<dyn Transport>,
        addr: impl Into<String>,
        capacity: usize,
        opened: impl Fn() + Send + Sync + 'static,
    ) -> AppSender {
        let queue = Queue {
            frames: Mutex::default(),
            news: Notify::new(),
            capacity: capacity.max(1),
            cluster: SharedClusterId::default(),
            opened: Box::new(opened),
        };
        AppSender(OneWay::connect(transport, addr.into(), queue))
    }

    /// Queues a frame and returns at once. A frame larger than [`APP_FRAME_MAX`] is dropped.
    pub fn send(&self, frame: Vec<u8>) {
        self.0.outbox.push(frame);
    }

    /// How many frames were dropped so far.
    pub fn dropped(&self) -> u64 {
        self.0.outbox.frames().dropped
    }
}

impl Queue {
    fn frames(&self) -> MutexGuard<'_, Frames> {
        self.frames.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, frame: Vec<u8>) {
        let mut frames = self.frames();
        if frame.len() > APP_FRAME_MAX {
            frames.dropped += 1;
            return;
        }
        if frames.waiting.len() == self.capacity {
            frames.waiting.pop_front();
            frames.dropped += 1;
        }
        frames.waiting.push_back(frame);
        self.news.notify_one();
    }
}

impl Outbox for Queue {
    const CHANNEL: Channel = Channel::App;

    fn cluster(&self) -> SharedClusterId {
        Arc::clone(&self.cluster)
    }

    async fn next(&self) -> Vec<u8> {
        loop {
            if let Some(frame) = self.frames().waiting.pop_front() {
                return frame;
            }
            self.news.notified().await;
        }
    }

    fn opened(&self) {
        (self.opened)();
    }

    fn failed(&self) {
        self.frames().dropped += 1;
    }
}
