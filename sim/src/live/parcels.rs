//! Carries parcels (the parts of a backlog that one node passes to another). Requests and responses can be late or
//! lost.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure_control::store_entry::Node;
use tenure_document::{id::NodeName, token::Holder};
use tenure_node::parcels::{AnnounceError, ParcelOutcome, ParcelReceiver, ParcelTransport};

use super::{LiveWorld, records};
use crate::{
    event::Event,
    executor::{Pid, lock},
    net::Place,
    sinks::Line,
};

/// Even on a healthy network, the connection is reset during one in this many requests, and as many responses.
const RESET_ONE_IN: u64 = 10;
const RESET_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(super) struct Transport {
    pub(super) live: LiveWorld,
    pub(super) line: Line,
}

impl ParcelTransport for Transport {
    fn send(&self, name: &NodeName, node: &Node, parcel: Vec<u8>) -> BoxFuture<'static, ParcelOutcome> {
        let machine = machine_of(name);
        let (this, line, holder) = (self.clone(), self.line.clone(), node.holder);
        let luck = lock(&self.live.0).rng.below(RESET_ONE_IN);
        let (loses_request, loses_response) = (luck == 0, luck == 1);
        Box::pin(async move {
            let deliver = move |respond| this.deliver(machine, holder, parcel, respond);
            if !loses_request
                && let Some(outcome) = line.ask(Place::Machine(machine), deliver).await
                && !loses_response
            {
                return outcome;
            }
            line.executor.sleep(RESET_DELAY).await;
            ParcelOutcome::Unknown("the connection was reset".to_owned())
        })
    }

    fn announce(
        &self,
        name: &NodeName,
        _: &Node,
        request: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, AnnounceError>> {
        let (this, machine) = (self.clone(), machine_of(name));
        Box::pin(async move {
            let line = this.line.clone();
            let deliver = move |respond: Box<dyn FnOnce(Result<Vec<u8>, String>) + Send>| {
                let Some((to, receiver)) = this.listener(machine) else {
                    return respond(Err("connection refused".to_owned()));
                };
                let follow = async move { respond(receiver.follow(&request).ok_or_else(|| "unreadable".to_owned())) };
                this.line.executor.spawn(to, Box::pin(follow));
            };
            line.ask(Place::Machine(machine), deliver)
                .await
                .unwrap_or_else(|| Err("the connection was reset".to_owned()))
                .map_err(AnnounceError)
        })
    }
}

fn machine_of(name: &NodeName) -> usize {
    name.as_str()[1..].parse().expect("a node's name ends with the number of its machine")
}

impl Transport {
    fn listener(&self, machine: usize) -> Option<(Pid, ParcelReceiver)> {
        (lock(&self.live.0).processes.iter())
            .find(|(_, process)| process.machine == machine && process.disk.is_some() && !process.has_exited)
            .map(|(pid, process)| (*pid, process.node.parcel_receiver()))
    }

    fn deliver(self, machine: usize, holder: Holder, parcel: Vec<u8>, respond: Box<dyn FnOnce(ParcelOutcome) + Send>) {
        let listener = self.listener(machine);
        let Transport { live, line: Line { executor, history, pid: from, .. } } = self;
        let Some((to, receiver)) = listener else {
            return respond(ParcelOutcome::Refused("connection refused".to_owned()));
        };
        let receive = async move {
            if let Err(rejection) = receiver.receive(holder, &parcel).await {
                return respond(ParcelOutcome::Refused(rejection.to_string()));
            }
            let records: Vec<_> = records::find(&parcel).collect();
            if let Some(((flow, first), (_, last))) = records.first().zip(records.last()) {
                history.record(Event::ParcelAccepted { flow: flow.clone(), from, to, records: *first..=*last });
            }
            live.note_parcel(from, to, records);
            respond(ParcelOutcome::Accepted);
        };
        executor.spawn(to, Box::pin(receive));
    }
}
