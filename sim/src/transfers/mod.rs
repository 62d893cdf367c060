//! Runs that test Tenure as a dataspace data plane.
//!
//! A *transfer* is a flow that an external control plane starts, suspends and terminates. A *push* transfer sends its
//! records to an HTTP endpoint, called the receiver. Each run has five nodes and 30 push transfers.
//!
//! # Faults
//!
//! These runs add the following to the standard faults:
//!
//! - **Control plane.** The control plane sends each request to two servers at once. It retries requests that got no
//!   response, and also sends duplicates of old requests.
//! - **Receivers.** Receivers reject batches or stall, and some of their responses are lost.
//!
//! # Invariants
//!
//! All invariants of the standard runs apply, as well as those below.
//!
//! No commit to the store may undo an earlier commit:
//!
//! - `one_flow_an_id`: Each transfer ID has one flow. An update of that flow never undoes a control plane request that
//!   Tenure has already handled.
//! - `final_states_stay`: A transfer that has completed or been terminated never changes state again.
//! - `checkpoints_rise`: A checkpoint (the stored position of a transfer) is replaced only by a newer checkpoint.
//!
//! Every response to the control plane must be correct when it is sent, and Tenure must not contradict it later:
//!
//! - `calls_are_heeded`: A request succeeds unless the transfer has already ended.
//! - `repeats_get_the_same_answer`: A duplicate request gets the same response as the original request.
//! - `silent_after_the_answer`: Once a suspend or terminate request has succeeded, the receiver gets no more records
//!   until the transfer is resumed.
//!
//! The records that the receivers get are checked too:
//!
//! - `nothing_is_skipped`: The records that a receiver gets have no gaps.
//! - `transfers_run`: After the faults have ended, every transfer that should be running delivers new records.
//! - `planned_moves_repeat_nothing`: A planned move to another node does not send any record twice.
//!
//! The remaining invariants cover notifications and the end of a transfer:
//!
//! - `every_start_is_notified`: The control plane receives a notification for every transfer with an asynchronous
//!   answer.
//! - `start_is_notified_first`: That notification is accepted before the notification of the transfer's completion is
//!   sent.
//! - `completed_is_whole`: Tenure reports a transfer as completed only after the receiver has the last record.
//! - `every_end_is_notified`: The control plane receives a notification for every completed transfer.
//! - `one_notification`: All attempts to deliver a notification use the same message ID.
//! - `only_ended_transfers_go_and_whole`: The clean-up of old transfers removes only transfers that have ended. When
//!   the clean-up removes a transfer, it deletes all of that transfer's keys from the store.
//!
//! # What is not simulated
//!
//! - The simulated clocks never stop, and never run slower than the minimum rate that Tenure allows. Faults of that
//!   kind are left out, because transfers rely on working clocks for their safety. Receivers do not check fencing
//!   tokens, so they would accept records from a node whose lease has expired.
//! - The store is never restored from a backup.
//! - Tenure's role as the consumer of a transfer and EDC's older signalling API are not simulated. They are tested with
//!   unit tests of the rules, and with real processes. Pull transfers have [their own runs](crate::run::gateways).

pub(crate) mod connectors;
pub mod partners;

use std::{ops::Range, time::Duration};

use futures_util::{
    FutureExt as _,
    future::{Either, select},
};
use serde_json::json;
use tenure_control::{
    store_entry::{Desired, Flow},
    transfer::{
        FoundTransfer, TransferApi, TransferState,
        profile::AnswerWhen,
        rules::{Denial, NewTransfer, Signal, Verb},
    },
};
use tenure_document::{id::FlowId, moment::Rng};
use tenure_flow_rules::checkpoint::Checkpoint;
use tenure_node::{
    backend::{FlowChange, SignalError, TransferBackend},
    records::{decode, keys, keys::KeyKind, transfers::retire},
};
use tenure_store::{Op, Snapshot, Store as _, Txn};
use tokio::sync::oneshot;

use self::partners::{Partners, flow_id};
use crate::{
    cluster::{Cluster, Surroundings},
    executor::OUTSIDE,
    time::Time,
};

/// The seeds whose runs have transfers.
pub const SEEDS: Range<u64> = 2_000_000..3_000_000;

const TRANSFERS: u64 = 30;
/// How long a transfer may keep failing before it is reported. It is short, so that the faults of a run reach it.
pub(crate) const FAIL_AFTER: Duration = Duration::from_secs(2);
const STOP_WITHIN: Duration = Duration::from_secs(10);
/// Long enough for the longest backoff of a flow or a notification, plus the delivery of an entire finite feed.
const SETTLES_WITHIN: Duration = Duration::from_secs(45);

#[derive(Clone)]
pub(crate) struct ControlPlane {
    around: Surroundings,
    cluster: Cluster,
    partners: Partners,
    peace: Time,
}

impl ControlPlane {
    /// Starts the control plane, which begins no new operation after `peace`. Returns `None` if the run has no
    /// transfers.
    pub(crate) fn begin(around: &Surroundings, cluster: &Cluster, peace: Time) -> Option<ControlPlane> {
        let partners = around.partners.clone()?;
        let this = ControlPlane { around: around.clone(), cluster: cluster.clone(), partners: partners.clone(), peace };
        for number in 0..TRANSFERS {
            around
                .executor
                .spawn(OUTSIDE, Box::pin(this.clone().conduct(number, Rng::from_seed(partners.luck(u64::MAX)))));
        }
        let troubled = partners.clone();
        around.executor.after(peace.since(Time::default()), move || troubled.calm());
        around.depot.inspect(move |txn, before| {
            judge(&partners, txn, before);
            Ok(())
        });
        Some(this)
    }

    /// Sends all requests of one transfer. Every second transfer is finite, every third is left running, and two in
    /// five have an asynchronous answer.
    async fn conduct(self, number: u64, mut dice: Rng) {
        let (id, executor) = (format!("t{number}"), &self.around.executor);
        let flow = flow_id(&id);
        executor.sleep(dice.jitter(self.peace.since(Time::default()))).await;
        let answer_when = if number % 5 < 2 { AnswerWhen::Running } else { AnswerWhen::Stored };
        self.partners.account(&flow, |it| it.awaits_start = answer_when == AnswerWhen::Running);
        let verbs = [
            start(&id, number.is_multiple_of(2), answer_when),
            Verb::Suspend,
            Verb::Resume(None),
            Verb::Suspend,
            Verb::Resume(None),
            Verb::Terminate,
            Verb::Resume(None),
        ];
        let mut sent = Vec::new();
        for verb in verbs
            .into_iter()
            .take(if number.is_multiple_of(3) { 3 } else { 7 })
            .take_while(|_| executor.now() < self.peace)
        {
            let is_stop = matches!(verb, Verb::Suspend | Verb::Terminate);
            self.partners.account(&flow, |it| it.is_stopped &= is_stop);
            let signal =
                Signal { message: Some(sent.len().to_string()), verb, api: TransferApi::Dps, control_plane: None };
            let answer = self.insist(&flow, &signal, &mut dice).await;
            let fits = answer.is_ok() || matches!(answer, Err(Denial::NotIn(state)) if state.is_final());
            self.partners.require("calls_are_heeded", fits, (&flow, &signal.message, &answer));
            self.partners.account(&flow, |it| it.is_stopped |= is_stop && answer.is_ok());
            sent.push((signal, answer));

            let (old, then) = &sent[dice.below(sent.len() as u64) as usize];
            let now = self.insist(&flow, old, &mut dice).await;
            self.partners.require("repeats_get_the_same_answer", now == *then, (&flow, then, &now));
            self.cluster.ask(0, flow.clone(), FlowChange::Resume);
            executor.sleep(dice.jitter(Duration::from_secs(10))).await;
            while executor.now() < self.peace && self.partners.account(&flow, |it| it.awaits_start) {
                executor.sleep(Duration::from_millis(500)).await;
            }
        }
    }

    async fn insist(&self, flow: &FlowId, signal: &Signal, dice: &mut Rng) -> Result<TransferState, Denial> {
        loop {
            let [told, _twin] = [dice.below(3), dice.below(3)].map(|server| {
                let ((tell, told), flow, signal) = (oneshot::channel(), flow.clone(), signal.clone());
                self.cluster.call(server as usize, async move |server| {
                    drop(tell.send(server.signal(flow, signal, STOP_WITHIN).await))
                });
                told
            });
            match select(told, self.around.executor.sleep(STOP_WITHIN)).await {
                Either::Left((Ok(Ok(answer)), _)) => return Ok(answer.state),
                Either::Left((Ok(Err(SignalError::Denied(denial))), _)) => return Err(denial),
                _ => (),
            }
            self.around.executor.sleep(Duration::from_millis(300)).await;
        }
    }

    /// Runs the final checks after the faults have ended. `pass` advances the simulated time.
    pub(crate) fn conclude(&self, pass: impl Fn(Duration)) {
        pass(SETTLES_WITHIN);
        let account = |flow: &FlowId| self.partners.account(flow, |it| it.clone());
        for flow in
            self.transfers(|it| it.flow.completed || it.flow.document.source.finite && it.flow.desired == Desired::Run)
        {
            self.partners.require("every_end_is_notified", account(&flow).is_notified, (&flow, account(&flow)));
        }
        for flow in self.transfers(|_| true) {
            self.partners.require("every_start_is_notified", !account(&flow).awaits_start, (&flow, account(&flow)));
        }
        let running = self.transfers(|it| it.flow.desired == Desired::Run);
        let before: Vec<_> = running.iter().map(account).collect();
        self.cluster.leave(3, Duration::from_secs(1));
        pass(STOP_WITHIN);
        for (flow, before) in running.iter().zip(before) {
            let now = account(flow);
            self.partners.require("transfers_run", now.received > before.received, (flow, &now));
            self.partners.require("planned_moves_repeat_nothing", now.repeated == before.repeated, (flow, before, now));
        }

        let (ended, open) =
            (self.transfers(|it| it.desired().is_final()), self.transfers(|it| !it.desired().is_final()));
        for _ in 0..3 {
            let txn = self.cluster.look(|server| retire(server.read_model.snapshot().records(), 0)).flatten();
            txn.into_iter().for_each(|txn| drop(self.around.depot.commit(txn)));
            pass(Duration::from_secs(2));
        }
        let all = self
            .around
            .depot
            .memory()
            .read(vec!["".into()])
            .now_or_never()
            .and_then(Result::ok)
            .expect("the store is read");
        let left = all
            .entries
            .iter()
            .map(|entry| &entry.key)
            .find(|key| key.split('/').any(|part| ended.iter().any(|id| id.as_str() == part)));
        self.partners.require(
            "only_ended_transfers_go_and_whole",
            left.is_none() && self.transfers(|_| true) == open,
            left,
        );
    }

    fn transfers(&self, is_such: impl Fn(&FoundTransfer<'_>) -> bool) -> Vec<FlowId> {
        let found = self.cluster.look(|server| {
            FoundTransfer::all(server.read_model.snapshot().records())
                .filter(|(_, it)| is_such(it))
                .map(|(records, _)| records.id.clone())
                .collect()
        });
        found.unwrap_or_default()
    }
}

/// Checks a commit against the values that it has overwritten.
fn judge(partners: &Partners, txn: &Txn, before: &Snapshot) {
    for op in &txn.ops {
        let Op::Put(key, new, _) = op else { continue };
        let Some(old) = before.entries.iter().find(|entry| entry.key == *key) else { continue };
        if let Some(KeyKind::Flow(_)) = keys::parse(key) {
            let [old, new] = [&old.value, new].map(|bytes| decode::<Flow>(bytes).expect("a flow"));
            let Some((was, is)) = old.transfer.as_ref().zip(new.transfer.as_ref()) else { continue };
            partners.require("one_flow_an_id", old != new && is.responses.starts_with(&was.responses), (was, is));
            let stays = (old.desired, old.completed) == (new.desired, new.completed);
            partners.require("final_states_stay", old.desired != Desired::Terminated || stays, key);
        } else if let [Ok(old), Ok(new)] = [&old.value, new].map(|bytes| decode::<Checkpoint>(bytes)) {
            partners.require("checkpoints_rise", (new.token, new.seq) > (old.token, old.seq), (key, old, new));
        }
    }
}

fn start(id: &str, finite: bool, answer: AnswerWhen) -> Verb {
    let document = json!({
        "id": flow_id(id), "source": { "websocket": { "url": "ws://up/", "hello": "FROM {position}" }, "finite": finite },
        "codec": { "ndjson": { "position": "/n" } }, "sink": { "http": { "url": { "value": "http://receiver/" } } },
    });
    let document = serde_json::from_value(document).expect("a flow document");
    let (id, profile) = (id.to_owned(), "push".to_owned());
    let new = NewTransfer {
        id: id.clone(),
        profile,
        callback: None,
        document,
        pulls: false,
        answer,
        gateway: None,
        renewal: None,
        is_non_finite: false,
    };
    Verb::Create(id, Ok(Box::new(new)))
}
