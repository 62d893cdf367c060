//! Cuts the connection between a sink and its server at a chosen point of a commit.

#![cfg_attr(not(all(feature = "mysql", feature = "s3")), allow(dead_code, reason = "optional sinks use the rest"))]

use std::{
    io,
    sync::{Arc, Mutex, mpsc},
};

use tenure_testbed::proxy::{FaultProxy, ProxyLink, Towards};

/// The point at which the proxy cuts the connection.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cut {
    /// The last message of a batch does not reach the server.
    BeforeTheLastMessage,
    /// The last message reaches the server, but the response does not reach the client.
    BeforeTheResponse,
    /// The last message reaches the server, and the server never notices that the client has disconnected.
    LeavingAZombie,
    /// The last byte of the last message is held back until [`CommitFaults::thaw`], as if the client were frozen.
    Freezing,
}

pub(crate) struct CommitFaults {
    pub(crate) proxy: FaultProxy,
    cut: Arc<Mutex<Vec<Cut>>>,
    thaw: mpsc::Sender<()>,
}

impl CommitFaults {
    pub(crate) fn start(port: u16) -> CommitFaults {
        CommitFaults::at(port, &LAST_MESSAGE)
    }

    /// Treats a message that contains one of these `patterns` as the last one of a batch.
    pub(crate) fn at(port: u16, patterns: &'static [&'static [u8]]) -> CommitFaults {
        let (cut, (thaw, thawed)) = (Arc::<Mutex<Vec<Cut>>>::default(), mpsc::channel());
        let (scheduled, thawed) = (Arc::clone(&cut), Mutex::new(thawed));
        CommitFaults {
            proxy: FaultProxy::scripted(port, move |link| forward(link, patterns, &scheduled, &thawed)),
            cut,
            thaw,
        }
    }

    /// Schedules one cut, for an upcoming batch.
    pub(crate) fn cut_once(&self, cut: Cut) {
        self.cut.lock().unwrap().push(cut);
    }

    pub(crate) fn thaw(&self) {
        self.thaw.send(()).unwrap();
    }

    /// Cancels the scheduled cuts that have not been made, and returns their number.
    pub(crate) fn cancel_cuts(&self) -> usize {
        std::mem::take(&mut *self.cut.lock().unwrap()).len()
    }

    /// Returns true if all scheduled cuts have been made.
    pub(crate) fn has_cut(&self) -> bool {
        self.cut.lock().unwrap().is_empty()
    }
}

/// Byte patterns that identify the last message of a batch, for PostgreSQL (two kinds), MongoDB, MySQL and S3.
const LAST_MESSAGE: [&[u8]; 5] = [
    b"WITH advanced AS (UPDATE tenure_flow_fence",
    b"FROM tenure_packed_commit_v1(",
    b"commitTransaction",
    b"\x03COMMIT",
    br#""staged":{"#,
];

fn forward(
    link: &ProxyLink,
    patterns: &[&[u8]],
    scheduled: &Mutex<Vec<Cut>>,
    thawed: &Mutex<mpsc::Receiver<()>>,
) -> io::Result<()> {
    loop {
        let (towards, bytes) = link.receive()?;
        let is_last = patterns.iter().any(|last| memchr::memmem::find(&bytes, last).is_some());
        let cut = if towards == Towards::Server && is_last { scheduled.lock().unwrap().pop() } else { None };
        match cut {
            None => link.send(towards, &bytes)?,
            Some(Cut::BeforeTheLastMessage) => return Ok(()),
            Some(Cut::BeforeTheResponse) => {
                link.send(towards, &bytes)?;
                // Wait for the server's response, which means that it has committed, and discard it.
                while link.receive()?.0 == Towards::Server {}
                return Ok(());
            }
            Some(Cut::LeavingAZombie) => return link.send(towards, &bytes).and_then(|()| link.disconnect_client()),
            Some(Cut::Freezing) => {
                let (start, last_byte) = bytes.split_at(bytes.len() - 1);
                link.send(towards, start)?;
                thawed.lock().unwrap().recv().map_err(io::Error::other)?;
                link.send(towards, last_byte)?;
            }
        }
    }
}
