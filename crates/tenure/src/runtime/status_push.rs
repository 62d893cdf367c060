//! How nodes reach each other: reports travel one-way, into this server's own read model and to every other server.

use std::{
    collections::HashMap,
    io::ErrorKind,
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde::Serialize;
use tenure_connect::world::World;
use tenure_core::{
    catalog::CatalogStatus,
    failure_detector::{Dialed, FailureReport},
    record::Node,
};
use tenure_store_embedded::{AppInbox, Incoming};
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    sync::mpsc,
    time::{sleep, timeout},
};
use tracing::{debug, warn};

use super::{
    engine::{Engine, StatusSender},
    failure_detector::{Heard, Neighbours},
    reporter::{Newcomers, Push},
};
use crate::{read_model::ReadModel, status::NodeReport};

/// How many pushes may wait to be told; ten thousand flows in full are ten.
const PUSHES_MAX: usize = 64;
/// How often the list of servers is looked at. Until a server hears a node, it cannot tell that its process is gone.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// A host that answers does so within this.
const ANSWER: Duration = Duration::from_millis(500);
/// A process that ends closes one thing after the other. Who was just taken on is dropped within this, or lives.
const ENDING: Duration = Duration::from_millis(100);
/// So often a connection may be taken on and dropped, and so long after that the next one is tried: a process
/// with thousands of connections needs a while to end.
const DROPPED: usize = 40;
const NEXT_DIAL: Duration = Duration::from_millis(5);

/// The lines to the other servers, by address.
type Senders = Arc<Mutex<HashMap<String, StatusSender>>>;

/// Where a node's reports go, whether somebody new listens there, and who else can be reached. `read_model` is this
/// node's own, if it is a server.
pub fn out(engine: Engine, world: Arc<dyn World>, read_model: Option<ReadModel>) -> (Push, Newcomers, Neighbourhood) {
    let (senders, newcomers): (Senders, Newcomers) = Default::default();
    let neighbourhood = Neighbourhood { engine: engine.clone(), senders: Arc::clone(&senders) };
    tokio::spawn(keep_senders(engine, Arc::clone(&senders), Arc::clone(&newcomers)));
    let (line, mut pushes) = mpsc::channel::<NodeReport>(PUSHES_MAX);
    tokio::spawn(async move {
        while let Some(push) = pushes.recv().await {
            tell_all(&senders, &push);
            if let Some(read_model) = &read_model {
                read_model.reported(world.now(), push);
            }
        }
    });
    // The node's loop writes nothing down and waits for no reader of the model.
    let push: Push = Arc::new(move |push| {
        if line.try_send(push).is_err() {
            debug!("a report is dropped, because the one before it is not sent yet");
        }
    });
    (push, newcomers, neighbourhood)
}

fn tell_all(senders: &Senders, push: &impl Serialize) {
    let frame = match serde_json::to_vec(push) {
        Ok(frame) => frame,
        Err(error) => return warn!(%error, "a report cannot be encoded"),
    };
    for sender in senders.lock().unwrap_or_else(PoisonError::into_inner).values() {
        sender(frame.clone());
    }
}

/// One sender per other server, as servers come and go.
async fn keep_senders(engine: Engine, senders: Senders, newcomers: Newcomers) {
    loop {
        let servers = engine.other_servers();
        {
            let mut senders = senders.lock().unwrap_or_else(PoisonError::into_inner);
            senders.retain(|addr, _| servers.contains(addr));
            for addr in servers {
                senders.entry(addr.clone()).or_insert_with(|| {
                    let newcomers = Arc::clone(&newcomers);
                    engine.status_sender(&addr, move || newcomers.store(true, Ordering::Relaxed))
                });
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Hands on what other nodes say, for as long as the process lives.
pub async fn listen(mut inbox: AppInbox, listener: mpsc::Sender<Heard>) {
    while let Some(incoming) = inbox.next().await {
        let heard = match incoming {
            Incoming::Closed { line } => Some(Heard::Closed { line }),
            Incoming::Frame { line, frame } => read(line, &frame),
        };
        if let Some(heard) = heard
            && listener.send(heard).await.is_err()
        {
            return;
        }
    }
}

fn read(line: u64, frame: &[u8]) -> Option<Heard> {
    if let Ok(report) = serde_json::from_slice(frame) {
        return Some(Heard::Report { line, report });
    }
    if let Ok(status) = serde_json::from_slice(frame) {
        return Some(Heard::Catalog(status));
    }
    // Reports are soft state: a push of another version is passed over, and the next one may do.
    let unreadable = |error| debug!(%error, "a report that this version cannot read");
    serde_json::from_slice(frame).map(Heard::Found).map_err(unreadable).ok()
}

/// The other nodes, as a server reaches them.
#[derive(Clone)]
pub struct Neighbourhood {
    engine: Engine,
    senders: Senders,
}

impl Neighbourhood {
    /// Tells every other server how a catalog is doing, one-way.
    pub fn tell_catalog(&self, status: &CatalogStatus) {
        tell_all(&self.senders, status);
    }
}

impl Neighbours for Neighbourhood {
    fn dial(&self, node: &Node) -> BoxFuture<'static, Dialed> {
        let address = node.peer.as_ref().unwrap_or(&node.api).clone();
        // Another host's loopback address is one's own, and says nothing about the node.
        let all_here = self.engine.peer().is_some_and(|mine| is_loopback(&mine));
        if !all_here && is_loopback(&address) {
            return Box::pin(std::future::ready(Dialed::Silent));
        }
        Box::pin(async move { dial(&address).await })
    }

    fn tell(&self, failure: &FailureReport) {
        tell_all(&self.senders, failure);
    }

    fn succeed(&self, node: &Node) -> BoxFuture<'static, ()> {
        let (engine, peer) = (self.engine.clone(), node.peer.clone());
        Box::pin(async move {
            if let Some(peer) = peer {
                engine.succeed(&peer).await;
            }
        })
    }
}

fn is_loopback(address: &str) -> bool {
    ["127.", "localhost:", "[::1]:"].iter().any(|host| address.starts_with(host))
}

/// Asks the host itself whether somebody listens there.
async fn dial(address: &str) -> Dialed {
    for _ in 0..DROPPED {
        match timeout(ANSWER, TcpStream::connect(address)).await {
            Ok(Ok(mut stream)) => {
                if timeout(ENDING, stream.read_u8()).await.is_err() {
                    return Dialed::Taken;
                }
            }
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Dialed::Refused,
            // It was taken on, and dropped before we knew.
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionReset => (),
            Ok(Err(_)) | Err(_) => return Dialed::Silent,
        }
        sleep(NEXT_DIAL).await;
    }
    Dialed::Silent
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_process_that_is_ending_is_dialed_until_its_host_refuses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ends = tokio::spawn(async move {
            for _ in 0..DROPPED / 2 {
                drop(listener.accept().await.unwrap());
            }
        });
        assert_eq!(dial(&address).await, Dialed::Refused);
        ends.await.unwrap();
    }

    #[tokio::test]
    async fn a_host_that_takes_connections_is_not_found_gone_however_silent_it_is() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(dial(&listener.local_addr().unwrap().to_string()).await, Dialed::Taken);
    }
}
