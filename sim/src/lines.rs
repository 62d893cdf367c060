//! The connections between nodes, as the operating system provides them. Status reports are sent one-way to every
//! server, and can be delayed, duplicated or lost. When a process dies, its connections are closed and its machine
//! refuses new ones.

use std::{
    collections::BTreeMap,
    future::ready,
    sync::{Arc, Mutex},
};

use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_control::{
    failure_detector::{Dialed, FailureReport},
    store_entry::Node,
};
use tenure_document::{id::NodeName, moment::Rng};
use tenure_node::{
    read_model::ReadModel,
    runtime::{
        failure_detector::{Neighbours, PeerEvent},
        reporter::Push,
    },
    status::NodeReport,
};
use tokio::sync::mpsc;

use crate::{
    executor::{Executor, Pid, lock},
    net::{Net, Place},
};

/// One in this many reports is delivered twice.
const NEWS_TWICE_ONE_IN: u64 = 50;
/// The capacity of a server's queue, which exceeds the number of messages that can be in transit to one server.
const WAITING: usize = 10_000;

/// All connections between nodes. Clones share the same state.
#[derive(Clone)]
pub struct Lines(Arc<Inner>);

struct Inner {
    executor: Arc<Executor>,
    net: Net,
    dice: Mutex<Rng>,
    /// The endpoint of each machine, by the machine's index.
    ends: Mutex<BTreeMap<usize, End>>,
}

/// The process that is reached at a machine's address.
#[derive(Clone)]
struct End {
    node: NodeName,
    pid: Pid,
    /// The queue of incoming messages. Only servers have one.
    listens: Option<mpsc::Sender<PeerEvent>>,
}

impl Lines {
    /// Creates the connections, with no process at any address yet.
    pub fn new(executor: Arc<Executor>, net: Net, dice: Rng) -> Lines {
        Lines(Arc::new(Inner { executor, net, dice: Mutex::new(dice), ends: Mutex::default() }))
    }

    /// Binds a process to its machine's address. If the process is a server, returns the receiver of its incoming
    /// messages.
    pub fn open(&self, machine: usize, node: NodeName, pid: Pid, is_server: bool) -> Option<mpsc::Receiver<PeerEvent>> {
        let (listens, hears) = is_server.then(|| mpsc::channel(WAITING)).unzip();
        lock(&self.0.ends).insert(machine, End { node, pid, listens });
        hears
    }

    /// Notifies the servers that a dead process's connections are closed, as its kernel would.
    pub fn closed(&self, machine: usize, pid: Pid) {
        self.tell_all(machine, pid, 1, |line| PeerEvent::Closed { line });
    }

    /// Returns the function that sends a process's status reports to the servers. `read_model` is the process's own
    /// read model, if it is a server.
    pub fn push(&self, machine: usize, pid: Pid, world: Arc<dyn World>, read_model: Option<ReadModel>) -> Push {
        let this = self.clone();
        Arc::new(move |report: NodeReport| {
            if let Some(read_model) = &read_model {
                read_model.reported(world.now(), report.clone());
            }
            let times = if lock(&this.0.dice).below(NEWS_TWICE_ONE_IN) == 0 { 2 } else { 1 };
            this.tell_all(machine, pid, times, |line| PeerEvent::Report { line, report: report.clone() });
        })
    }

    fn tell_all(&self, from: usize, pid: Pid, times: usize, say: impl Fn(u64) -> PeerEvent) {
        let ends: Vec<(usize, End)> = lock(&self.0.ends).iter().map(|(at, end)| (*at, end.clone())).collect();
        for (at, end) in ends.into_iter().filter(|(at, _)| *at != from) {
            let Some(listens) = end.listens else { continue };
            for _ in 0..times {
                let Some(span) = self.0.net.leg(Place::Machine(from), Place::Machine(at)) else { continue };
                let (executor, listens, heard) = (Arc::clone(&self.0.executor), listens.clone(), say(pid.0 as u64));
                self.0.executor.after(span, move || {
                    // A closed connection delivers no more reports.
                    if executor.is_alive(pid) || !matches!(heard, PeerEvent::Report { .. }) {
                        drop(listens.try_send(heard));
                    }
                });
            }
        }
    }

    /// Returns the interface through which a process on this machine contacts the other nodes.
    pub fn neighbours(&self, machine: usize, pid: Pid) -> Arc<dyn Neighbours> {
        Arc::new(Here { lines: self.clone(), machine, pid })
    }
}

struct Here {
    lines: Lines,
    machine: usize,
    pid: Pid,
}

impl Neighbours for Here {
    fn dial(&self, node: &Node) -> BoxFuture<'static, Dialed> {
        let (lines, from) = (self.lines.clone(), Place::Machine(self.machine));
        let name = node.api.rsplit_once(':').map_or(String::new(), |(host, _)| host.to_owned());
        Box::pin(async move {
            let Inner { executor, net, ends, .. } = &*lines.0;
            let end = lock(ends).iter().find(|(_, end)| end.node.as_str() == name).map(|(at, end)| (*at, end.pid));
            let Some((at, pid)) = end else { return Dialed::Silent };
            let Some(there) = net.leg(from, Place::Machine(at)) else { return Dialed::Silent };
            executor.sleep(there).await;
            // The kernel accepts connections even while the process is frozen.
            let how = if executor.is_alive(pid) { Dialed::Accepted } else { Dialed::Refused };
            let Some(back) = net.leg(Place::Machine(at), from) else { return Dialed::Silent };
            executor.sleep(back).await;
            how
        })
    }

    fn broadcast(&self, failure: &FailureReport) {
        self.lines.tell_all(self.machine, self.pid, 1, |_| PeerEvent::FailureReported(failure.clone()));
    }

    fn replace_leader(&self, _node: &Node) -> BoxFuture<'static, ()> {
        // The nodes are not members of the simulated store, so there is no leader to replace.
        Box::pin(ready(()))
    }
}
