//! Applies the `answers` rules to the messages of one connection.

use std::{collections::VecDeque, task::Waker};

use serde_json::value::RawValue;
use tenure_codec::decoder::{ConditionMatcher, FieldRedactor};
use tenure_connector::source::HeldReplies;
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{AnswerAction, Document, MessageKind, MessageValue, fill_message},
    },
    list::at_pointer,
};

use super::quote;
use crate::{
    answered::ReplyKind,
    placeholders::{PlaceholderValues, ended},
};

pub(super) struct Rules {
    all: Vec<Rule>,
    /// The code for `then: reconnect`. A finite feed that is interrupted in this way has not ended normally.
    reconnect_code: Code,
    /// Applied to the messages that errors quote.
    pub(super) redactor: Option<Box<FieldRedactor>>,
}

struct Rule {
    to: ConditionMatcher,
    template: Option<String>,
    kind: ReplyKind,
    then: AnswerAction,
}

/// What a rule does about a message.
pub(super) struct Answer {
    /// The reply, or the reason why the connection ends. `None` if the rule has no reply.
    pub(super) reply: Option<Result<String, Reason>>,
    /// Whether the reply waits until the message's records are committed.
    pub(super) is_held: bool,
    /// Whether the message is kept from the codec. False if it is a JSON array that also contains feed data.
    pub(super) is_dropped: bool,
    /// Whether the message seems to be data rather than a ping.
    pub(super) acknowledges_data: bool,
}

impl Rules {
    pub(super) fn of(document: &Document) -> Rules {
        let all = document.source.control_messages().answers.iter().map(|rule| Rule {
            to: ConditionMatcher::new(&rule.to),
            template: rule.send.clone(),
            kind: ReplyKind::of(rule),
            then: rule.then,
        });
        let reconnect_code = if document.source.finite { Code::SourceFailed } else { Code::SourceClosed };
        Rules { all: all.collect(), reconnect_code, redactor: FieldRedactor::of(&document.codec) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Applies the first rule that matches a message.
    pub(super) fn answer(&mut self, message: &[u8], names: &PlaceholderValues, ending: &str) -> Option<Answer> {
        self.all.iter_mut().find_map(|Rule { to, template, kind, then }| {
            let request = to.find(message)?;
            let value = |name: &str| {
                if name.starts_with('/') { Some(echoed(request.text, name)) } else { names.message_value(name) }
            };
            let reply = match then {
                AnswerAction::Reconnect => {
                    let message = quote(request.text.as_bytes(), self.redactor.as_deref());
                    let detail = format!("reconnecting because the upstream sent {message}");
                    Some(Err(Reason::new(self.reconnect_code, detail).announced()))
                }
                AnswerAction::Discard | AnswerAction::Store => template.as_deref().map(|template| {
                    let text = fill_message(template, MessageKind::Reply, !ending.is_empty(), value)?;
                    Ok(ended(text, ending))
                }),
            };
            let acknowledges_data = matches!(&reply, Some(Ok(reply)) if kind.acknowledges_data(request.text, reply));
            let is_held = *then == AnswerAction::Store;
            Some(Answer { reply, is_held, is_dropped: request.is_alone && !is_held, acknowledges_data })
        })
    }
}

/// Returns the value at `pointer` in a message as it was written, or `null` if the message has no such value.
fn echoed(message: &str, pointer: &str) -> MessageValue {
    let value = serde_json::from_str::<&RawValue>(message).ok().and_then(|root| at_pointer(root, pointer));
    MessageValue::Json(value.map_or("null", RawValue::get).to_owned())
}

/// The replies of rules with `then: store`, in the order of their messages.
#[derive(Default)]
pub(super) struct ReplyQueue {
    waiting: VecDeque<String>,
    sent: u64,
    released: u64,
    /// Wakes the flow to send the replies that it has released.
    pub(super) waker: Option<Waker>,
}

impl ReplyQueue {
    pub(super) fn hold(&mut self, reply: String) {
        self.waiting.push_back(reply);
    }

    /// Removes the next reply, if it has been released.
    pub(super) fn pop_released(&mut self) -> Option<String> {
        let reply = (self.sent < self.released).then(|| self.waiting.pop_front())??;
        self.sent += 1;
        Some(reply)
    }
}

impl HeldReplies for ReplyQueue {
    fn total(&self) -> u64 {
        self.sent + self.waiting.len() as u64
    }

    fn release(&mut self, total: u64) {
        self.released = total;
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}
