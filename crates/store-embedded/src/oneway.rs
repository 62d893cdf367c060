//! A one-way connection that sends frames to one server and reconnects automatically. The server never responds.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    task::JoinHandle,
};

use crate::{
    frame,
    handshake::{Channel, Dialer, SharedClusterId},
    transport::{Stream, Transport},
};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// The server closes a connection that has been idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The source of the frames for a one-way connection, with callbacks for connection events.
pub(crate) trait Outbox: Send + Sync + 'static {
    /// The purpose of the connection.
    const CHANNEL: Channel;

    /// Returns the ID of the cluster that the server must belong to.
    fn cluster(&self) -> SharedClusterId;

    /// Waits for the next frame. The future is cancel-safe: dropping it loses no frame.
    fn next(&self) -> impl Future<Output = Vec<u8>> + Send;

    /// Called after each successful connect.
    fn opened(&self);

    /// Called when the last frame could not be sent.
    fn failed(&self);
}

/// Sends the frames from an outbox in a background task. Dropping it stops the task.
#[derive(Debug)]
pub(crate) struct OneWay<O> {
    pub(crate) outbox: Arc<O>,
    task: JoinHandle<()>,
}

impl<O: Outbox> OneWay<O> {
    pub(crate) fn connect(transport: Arc<dyn Transport>, addr: String, outbox: O) -> OneWay<O> {
        let outbox = Arc::new(outbox);
        let dialer = Dialer::new(transport, CONNECT_TIMEOUT);
        let task = tokio::spawn(deliver(Arc::clone(&outbox), dialer, addr));
        OneWay { outbox, task }
    }
}

impl<O> Drop for OneWay<O> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn deliver<O: Outbox>(outbox: Arc<O>, dialer: Dialer, addr: String) {
    let mut retries = 0;
    loop {
        match dialer.dial(&addr, &outbox.cluster(), O::CHANNEL).await {
            Ok(stream) => {
                retries = 0;
                outbox.opened();
                write(&*outbox, stream).await;
            }
            Err(e) => tracing::debug!("cannot connect to {addr} to send frames: {e}; retrying"),
        }
        tokio::time::sleep(tenure_backoff::delay(INITIAL_BACKOFF, MAX_BACKOFF, retries)).await;
        retries = retries.saturating_add(1);
    }
}

/// Writes frames from the outbox until the connection closes or fails.
async fn write(outbox: &impl Outbox, stream: Box<dyn Stream>) {
    let (mut from, mut to) = tokio::io::split(stream);
    loop {
        // The server never sends data, so a read completes only when the connection has closed. Watch for that here, so
        // that the next frame is not written to a dead connection and lost.
        let frame = tokio::select! {
            frame = outbox.next() => frame,
            _ended = from.read_u8() => return,
        };
        let written = async {
            to.write_all(&frame::wrap(&frame)?).await?;
            to.flush().await
        };
        let written: Result<io::Result<()>, _> = tokio::time::timeout(WRITE_TIMEOUT, written).await;
        if !matches!(written, Ok(Ok(()))) {
            return outbox.failed();
        }
    }
}

/// The receiving side: reads the next frame. Returns `None` if the connection was closed or reached the idle timeout.
pub(crate) async fn read(stream: &mut Box<dyn Stream>, max: usize) -> io::Result<Option<Vec<u8>>> {
    tokio::time::timeout(IDLE_TIMEOUT, frame::read(stream, max)).await.unwrap_or(Ok(None))
}
