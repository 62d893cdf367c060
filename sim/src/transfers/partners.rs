//! Tracks what the receivers and the control plane have received, and checks it against the invariants.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tenure_control::transfer::{
    ID_PREFIX,
    notifications::{Notification, SendResult, TransferEvent},
};
use tenure_document::{id::FlowId, moment::Rng};

use crate::{executor::lock, history::History, invariant::Violation};

/// The number of records in a finite feed.
pub(super) const LENGTH: u64 = 30;

/// The receivers and the control plane of all transfers. Clones share the same state.
#[derive(Clone)]
pub struct Partners {
    history: History,
    /// The RNG that decides on their faults, or `None` once the faults have ended.
    dice: Arc<Mutex<Option<Rng>>>,
    accounts: Arc<Mutex<BTreeMap<FlowId, Account>>>,
}

/// What the receiver and the control plane have observed of one transfer.
#[derive(Clone, Default, Debug)]
pub(super) struct Account {
    /// The highest record number that the receiver has received.
    pub(super) received: u64,
    pub(super) repeated: u64,
    /// A suspend or terminate request has succeeded, and no resume request has been sent since.
    pub(super) is_stopped: bool,
    /// The control plane has accepted the notification of the transfer's completion.
    pub(super) is_notified: bool,
    /// The transfer has an asynchronous answer, and the notification of its start has not been accepted yet.
    pub(super) awaits_start: bool,
    /// The message IDs of the first start notification and of the first completion notification.
    messages: [Option<String>; 2],
}

pub(crate) fn flow_id(transfer: &str) -> FlowId {
    FlowId::new(&format!("{ID_PREFIX}{transfer}")).expect("a good id")
}

impl Partners {
    pub(crate) fn new(history: History, dice: Rng) -> Partners {
        Partners { history, dice: Arc::new(Mutex::new(Some(dice))), accounts: Arc::default() }
    }

    /// Returns a random number below `end`, or always 0 once the faults have ended.
    pub(super) fn luck(&self, end: u64) -> u64 {
        lock(&self.dice).as_mut().map_or(0, |dice| dice.below(end))
    }

    pub(super) fn calm(&self) {
        *lock(&self.dice) = None;
    }

    pub(super) fn account<T>(&self, flow: &FlowId, with: impl FnOnce(&mut Account) -> T) -> T {
        with(lock(&self.accounts).entry(flow.clone()).or_default())
    }

    pub(super) fn require(&self, rule: &'static str, holds: bool, about: impl std::fmt::Debug) {
        if !holds {
            self.history.accuse(Violation { rule, detail: format!("{about:?}") });
        }
    }

    pub(super) fn receive(&self, flow: &FlowId, record: u64) {
        self.account(flow, |it| {
            self.require("silent_after_the_answer", !it.is_stopped, (flow, record));
            self.require("nothing_is_skipped", record <= it.received + 1, (flow, record, &it));
            it.repeated += u64::from(record <= it.received);
            it.received = it.received.max(record);
        });
    }

    pub(crate) fn notified(&self, Notification { transfer, message, event, .. }: Notification) -> SendResult {
        let luck = self.luck(3);
        if matches!(event, TransferEvent::Failed(_)) {
            return if luck == 0 { SendResult::Accepted } else { SendResult::Failed };
        }
        self.account(&flow_id(&transfer), |it| {
            let is_end = event == TransferEvent::Completed;
            let first = &mut it.messages[usize::from(is_end)];
            let is_first = first.is_none();
            self.require("one_notification", *first.get_or_insert(message.clone()) == message, (&transfer, message));
            if is_end {
                self.require("start_is_notified_first", !it.awaits_start, (&transfer, &it));
                self.require("completed_is_whole", it.received == LENGTH, (&transfer, &it));
            }
            it.is_notified |= is_end && luck == 0;
            it.awaits_start &= is_end || luck != 0;
            match luck {
                0 => SendResult::Accepted,
                1 if is_first => SendResult::Refused,
                _ => SendResult::Failed,
            }
        })
    }
}
