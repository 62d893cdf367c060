//! Counts the messages that match an `answers` rule, and warns if they seem to be the feed's data. Such messages are
//! not stored by default, which is right for a ping, but loses an event that the upstream wants acknowledged.

use tenure_connector::source::SourceReport;
use tenure_document::flow::{reason::Code, spec::AnswerRule};

/// A rule whose condition or reply contains one of these words responds to pings.
const PING_WORDS: [&str; 5] = ["ping", "pong", "heartbeat", "alive", "keepalive"];
/// Maximum size of a ping that has a fixed reply, in bytes without white space.
const MAX_PING_BYTES: usize = 128;
/// Number of acknowledged messages in a row that raises the notice. Fewer may be part of a login.
const MIN_ACKNOWLEDGED_MESSAGES: u64 = 4;
const NOTICE: &str = "the latest messages seem to be data, but were acknowledged and not stored, because they \
    match a rule in `answers`; add `then: store` to the rule, or make its `to` match only pings";

/// How an `answers` rule responds.
#[derive(Clone, Copy)]
pub(crate) enum ReplyKind {
    /// The rule responds to pings, or discards its messages on purpose.
    Control,
    /// The reply repeats a value of the message.
    Echo,
    Fixed,
}

impl ReplyKind {
    pub(crate) fn of(rule: &AnswerRule) -> ReplyKind {
        let Some(template) = &rule.send else { return ReplyKind::Control };
        if has_ping_word(&format!("{} {template}", rule.to)) {
            ReplyKind::Control
        } else if template.contains("{/") {
            ReplyKind::Echo
        } else {
            ReplyKind::Fixed
        }
    }

    /// True if `request` has more content than a ping with this reply would have.
    pub(crate) fn acknowledges_data(self, request: &str, reply: &str) -> bool {
        let size = |text: &str| text.bytes().filter(|byte| !byte.is_ascii_whitespace()).count();
        match self {
            ReplyKind::Control => false,
            ReplyKind::Echo => size(request) > size(reply),
            ReplyKind::Fixed => size(request) > MAX_PING_BYTES,
        }
    }
}

/// True if a word of `text` starts like one of [`PING_WORDS`], as in `serverPing`, but not in `shipping`.
fn has_ping_word(text: &str) -> bool {
    let (lower, bytes) = (text.to_ascii_lowercase(), text.as_bytes());
    let starts_word = |at: usize| {
        bytes[..at].last().is_none_or(|last| {
            !last.is_ascii_alphabetic() || last.is_ascii_lowercase() && bytes[at].is_ascii_uppercase()
        })
    };
    PING_WORDS.into_iter().any(|word| lower.match_indices(word).any(|(at, _)| starts_word(at)))
}

/// The messages of one connection that were not passed to the codec.
#[derive(Default)]
pub(crate) struct AnsweredMessages {
    report: SourceReport,
    /// The number of messages that seemed to be data, since the codec last received a message.
    acknowledged: u64,
}

impl AnsweredMessages {
    /// Notes a message that matched a rule.
    pub(crate) fn dropped(&mut self, bytes: &[u8], is_data: bool) {
        self.report.filtered += 1;
        self.report.filtered_bytes += bytes.len() as u64;
        self.acknowledged += u64::from(is_data);
        if is_data && self.acknowledged >= MIN_ACKNOWLEDGED_MESSAGES {
            self.report.problem = Some((Code::DataAnswered, Some(NOTICE.into())));
        }
    }

    /// Notes bytes that were passed to the codec.
    pub(crate) fn passed_on(&mut self, bytes: &[u8]) {
        if !bytes.trim_ascii().is_empty() {
            (self.acknowledged, self.report.problem) = (0, Some((Code::DataAnswered, None)));
        }
    }

    pub(crate) fn take_report(&mut self) -> SourceReport {
        std::mem::take(&mut self.report)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_reply_to_a_ping_is_not_treated_as_an_acknowledgement_of_data() {
        let long = json!({ "id": "x".repeat(MAX_PING_BYTES) }).to_string();
        for (at, send, request, reply, expected) in [
            ("/id", Some(r#"{"ack":{/id}}"#), r#"{"id":1,"price":2}"#, r#"{"ack":1}"#, true),
            ("/id", Some("ACK"), long.as_str(), "ACK", true),
            ("/id", None, long.as_str(), "", false),
            ("/id", Some(r#"{"id":{/id}}"#), r#"{ "id": 1 }"#, r#"{"id":1}"#, false),
            ("/op", Some(r#"{"op":1}"#), r#"{"t":null,"s":null,"op":1}"#, r#"{"op":1}"#, false),
            ("/shipping", Some("[{/id}]"), r#"{"shipping":1,"id":2}"#, "[2]", true),
            ("/serverPing", Some("[{/id}]"), r#"{"serverPing":1,"id":2}"#, "[2]", false),
            ("/Ping", Some("[{/Ping}]"), r#"{"Ping":1,"time":1700000000}"#, "[1]", false),
        ] {
            let rule: AnswerRule = serde_json::from_value(json!({ "to": { "at": at }, "send": send })).unwrap();
            assert_eq!(ReplyKind::of(&rule).acknowledges_data(request, reply), expected, "{send:?} to {request}");
        }
    }

    #[test]
    fn a_warning_is_raised_if_data_messages_are_acknowledged_but_not_stored() {
        let mut answered = AnsweredMessages::default();
        (0..1000).for_each(|_| answered.dropped(b"ping", false));
        let counted = SourceReport { filtered: 1000, filtered_bytes: 4000, problem: None };
        assert_eq!(answered.take_report(), counted);
        for count in 1..=MIN_ACKNOWLEDGED_MESSAGES {
            answered.dropped(b"event\r", true);
            answered.passed_on(b"\n");
            let is_raised = matches!(answered.take_report().problem, Some((Code::DataAnswered, Some(_))));
            assert_eq!(is_raised, count == MIN_ACKNOWLEDGED_MESSAGES);
        }
        answered.passed_on(b"record\n");
        answered.dropped(b"event\n", true);
        assert_eq!(answered.take_report().problem, Some((Code::DataAnswered, None)));
    }
}
