//! Application datagrams between nodes: one-way frames, with no responses and no delivery guarantee.

use std::{
    collections::VecDeque,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};

use crate::{
    frame::MAX_APP_FRAME_BYTES,
    handshake::{Channel, SharedClusterId},
    oneway::{self, OneWay, Outbox},
    transport::{Stream, Transport},
};

/// Receives the frames that other processes send to this server.
#[derive(Debug)]
pub struct AppInbox(mpsc::Receiver<Incoming>);

/// The sending half of an [`AppInbox`]. Pass it to the server in its configuration.
#[derive(Clone, Debug)]
pub struct AppInlet(mpsc::Sender<Incoming>);

/// An event on an incoming application connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Incoming {
    /// A frame was received.
    Frame {
        /// ID of the connection, unique within this process.
        connection: u64,
        /// The frame's payload.
        frame: Vec<u8>,
    },
    /// The peer, or its kernel, closed the connection. No more frames arrive on it.
    Closed {
        /// ID of the connection.
        connection: u64,
    },
}

static NEXT_CONNECTION_ID: AtomicU64 = AtomicU64::new(0);

impl AppInbox {
    /// Creates an inbox that buffers at most `capacity` frames. While the inbox is full, each sender queues its frames,
    /// and drops the oldest ones if its own queue overflows.
    pub fn new(capacity: usize) -> (AppInlet, AppInbox) {
        let (inlet, inbox) = mpsc::channel(capacity.max(1));
        (AppInlet(inlet), AppInbox(inbox))
    }

    /// Returns the next event, or `None` once the server has shut down. A connection's `Closed` event follows all of
    /// its frames.
    pub async fn next(&mut self) -> Option<Incoming> {
        self.0.recv().await
    }
}

impl AppInlet {
    pub(crate) async fn receive_from(self, mut stream: Box<dyn Stream>) -> std::io::Result<()> {
        let connection = NEXT_CONNECTION_ID.fetch_add(1, Ordering::Relaxed);
        let ended = loop {
            let frame = match oneway::read(&mut stream, MAX_APP_FRAME_BYTES).await {
                Ok(Some(frame)) => frame,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            };
            if self.0.send(Incoming::Frame { connection, frame }).await.is_err() {
                return Ok(());
            }
        };
        // Ignore the error, because an inbox that has been dropped needs no notification.
        drop(self.0.send(Incoming::Closed { connection }).await);
        ended
    }
}

/// Sends frames to one server, reconnecting automatically. While it is disconnected, the oldest queued frames are
/// dropped. Dropping the sender closes the connection.
#[derive(Debug)]
pub struct AppSender(OneWay<Queue>);

struct Queue {
    frames: Mutex<Frames>,
    frame_queued: Notify,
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
    /// The value of `dropped` when the connection last took a frame from the queue.
    skipped: u64,
    /// The value of `skipped` at the last call of [`AppSender::take_gap`].
    acknowledged: u64,
}

impl AppSender {
    /// Creates a sender for the server at `addr`, which queues at most `capacity` frames. Calls `opened` after every
    /// successful connect, because the receiver may have missed all earlier frames.
    pub fn connect(
        transport: Arc<dyn Transport>,
        addr: impl Into<String>,
        capacity: usize,
        opened: impl Fn() + Send + Sync + 'static,
    ) -> AppSender {
        let queue = Queue {
            frames: Mutex::default(),
            frame_queued: Notify::new(),
            capacity: capacity.max(1),
            cluster: SharedClusterId::default(),
            opened: Box::new(opened),
        };
        AppSender(OneWay::connect(transport, addr.into(), queue))
    }

    /// Queues a frame and returns at once. A frame larger than [`MAX_APP_FRAME_BYTES`] is dropped.
    pub fn send(&self, frame: Vec<u8>) {
        self.0.outbox.push(frame);
    }

    /// Returns the number of frames dropped so far.
    pub fn dropped(&self) -> u64 {
        self.0.outbox.frames().dropped
    }

    /// Returns true if, since the last call, the sender has gone on to send a frame after dropping an earlier one. The
    /// server is then reachable, but has missed something. Dropped frames alone do not count, so the result is false
    /// while the server is down.
    pub fn take_gap(&self) -> bool {
        let frames = &mut *self.0.outbox.frames();
        std::mem::replace(&mut frames.acknowledged, frames.skipped) != frames.skipped
    }
}

impl Queue {
    fn frames(&self) -> MutexGuard<'_, Frames> {
        self.frames.lock()
    }

    fn pop(&self) -> Option<Vec<u8>> {
        let mut frames = self.frames();
        let frame = frames.waiting.pop_front()?;
        frames.skipped = frames.dropped;
        Some(frame)
    }

    fn push(&self, frame: Vec<u8>) {
        let mut frames = self.frames();
        if frame.len() > MAX_APP_FRAME_BYTES {
            frames.dropped += 1;
            return;
        }
        if frames.waiting.len() == self.capacity {
            frames.waiting.pop_front();
            frames.dropped += 1;
        }
        frames.waiting.push_back(frame);
        self.frame_queued.notify_one();
    }
}

impl Outbox for Queue {
    const CHANNEL: Channel = Channel::App;

    fn cluster(&self) -> SharedClusterId {
        Arc::clone(&self.cluster)
    }

    async fn next(&self) -> Vec<u8> {
        loop {
            if let Some(frame) = self.pop() {
                return frame;
            }
            self.frame_queued.notified().await;
        }
    }

    fn opened(&self) {
        (self.opened)();
    }

    fn failed(&self) {
        self.frames().dropped += 1;
    }
}
