//! Frames to one server, one way: nothing ever comes back. The connection is made again and again.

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

const CONNECT: Duration = Duration::from_millis(400);
const WRITE: Duration = Duration::from_secs(2);
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_LONGEST: Duration = Duration::from_secs(1);
/// A connection that is silent for so long is closed by the server.
const QUIET_MAX: Duration = Duration::from_secs(600);

/// What is to be sent, and what its owner wants to know.
pub(crate) trait Outbox: Send + Sync + 'static {
    /// What the connection is for.
    const CHANNEL: Channel;

    /// The cluster that the server has to belong to.
    fn cluster(&self) -> SharedClusterId;

    /// The next frame, as soon as there is one. Dropping the future loses none.
    fn next(&self) -> impl Future<Output = Vec<u8>> + Send;

    /// It has connected.
    fn opened(&self);

    /// The last frame was not sent.
    fn failed(&self);
}

/// Sends what is in the outbox. Dropping it ends it.
#[derive(Debug)]
pub(crate) struct OneWay<O> {
    pub(crate) outbox: Arc<O>,
    task: JoinHandle<()>,
}

impl<O: Outbox> OneWay<O> {
    pub(crate) fn connect(transport: Arc<dyn Transport>, addr: String, outbox: O) -> OneWay<O> {
        let outbox = Arc::new(outbox);
        let dialer = Dialer::new(transport, CONNECT);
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
    let mut pause = RETRY_FIRST;
    loop {
        match dialer.dial(&addr, &outbox.cluster(), O::CHANNEL).await {
            Ok(stream) => {
                pause = RETRY_FIRST;
                outbox.opened();
                write(&*outbox, stream).await;
            }
            Err(e) => tracing::debug!("frames for {addr} wait: {e}"),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_LONGEST);
    }
}

/// Ends with the connection.
async fn write(outbox: &impl Outbox, stream: Box<dyn Stream>) {
    let (mut from, mut to) = tokio::io::split(stream);
    loop {
        // Nothing ever comes back, so an answer is the end. Seen here, it costs no frame.
        let frame = tokio::select! {
            frame = outbox.next() => frame,
            _ended = from.read_u8() => return,
        };
        let written = async {
            to.write_all(&frame::wrap(&frame)?).await?;
            to.flush().await
        };
        let written: Result<io::Result<()>, _> = tokio::time::timeout(WRITE, written).await;
        if !matches!(written, Ok(Ok(()))) {
            return outbox.failed();
        }
    }
}

/// The server's end: the next frame, or none when the connection is closed or has been silent for long.
pub(crate) async fn read(stream: &mut Box<dyn Stream>, max: usize) -> io::Result<Option<Vec<u8>>> {
    tokio::time::timeout(QUIET_MAX, frame::read(stream, max)).await.unwrap_or(Ok(None))
}
