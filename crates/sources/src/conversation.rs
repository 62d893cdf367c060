//! The control messages of a connection: the `hello` steps, keepalives and automatic replies.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use serde_json::value::RawValue;
use tenure_codec::{decoder::ConditionMatcher, list::at_pointer, record::Position};
use tenure_core::flow::{
    Reason,
    reason::Code,
    spec::{Codec, Compression, ControlMessages, Document, Hello, MessageKind, MessageValue, Step, fill_message},
};
use tenure_net::transcript::{Transmission, report};
use tenure_pipeline::source::{Chunk, End, Source, SourceReport};
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use crate::{
    answered::{AnsweredMessages, ReplyKind},
    decompressed::Decompressed,
    duplex::{DuplexSource, Outgoing},
    placeholders::{PlaceholderValues, ended},
    read_ahead::{ReadAhead, Received},
};

/// The messages that a flow sends and expects on its connection.
pub(crate) struct Script {
    steps: Vec<Turn>,
    /// The interval and the template of the keepalive.
    keepalive: Option<(Duration, Option<String>)>,
    replies: Vec<Reply>,
    names: PlaceholderValues,
    /// The terminator appended to each message.
    ending: &'static str,
    read_ahead: ReadAhead,
    /// The upstream's compression, with the codec whose limits apply to the decompressed data.
    compression: Option<(Compression, Box<Codec>)>,
    /// Deadline for completing the `hello` steps.
    deadline: Instant,
}

enum Turn {
    Send(String),
    Expect(ConditionMatcher),
}

struct Reply {
    to: ConditionMatcher,
    /// The reply template. With `None`, the matching message is dropped without a reply.
    template: Option<String>,
    kind: ReplyKind,
}

impl Script {
    /// Prepares the messages that a flow sends and expects. `ending` is a terminator that is appended to outgoing
    /// messages if it is missing. The exception is a `hello` given as a single string, which gets no terminator.
    pub(crate) fn of(
        document: &Document,
        names: PlaceholderValues,
        ending: &'static str,
        deadline: Instant,
    ) -> Result<Script, Reason> {
        let ControlMessages { hello, keepalive, answers } = document.source.control_messages();
        let steps = match hello {
            None => Vec::new(),
            Some(Hello::Text(text)) => {
                let value = |name: &str| names.message_value(name);
                vec![Turn::Send(fill_message(text, MessageKind::Hello, !ending.is_empty(), value)?)]
            }
            Some(Hello::Steps(steps)) => {
                let turn = |step: &Step| match step {
                    Step::Send(template) => names.step(template, ending).map(Turn::Send),
                    Step::Expect(condition) => Ok(Turn::Expect(ConditionMatcher::new(condition))),
                };
                steps.iter().map(turn).collect::<Result<Vec<_>, _>>()?
            }
        };
        let keepalive = keepalive.map(|keepalive| (keepalive.every.0, keepalive.send.clone()));
        let replies = answers
            .iter()
            .map(|rule| Reply {
                to: ConditionMatcher::new(&rule.to),
                template: rule.send.clone(),
                kind: ReplyKind::of(rule),
            })
            .collect();
        Ok(Script {
            steps,
            keepalive,
            replies,
            names,
            ending,
            read_ahead: ReadAhead::new(&document.codec),
            compression: document.source.compression().map(|format| (format, Box::new(Codec::clone(&document.codec)))),
            deadline,
        })
    }
}

/// Queues a message for the upstream, and reports it to the transcript.
fn send(line: &mut impl DuplexSource, outgoing: Outgoing) {
    report(match &outgoing {
        Outgoing::Text(text) => Transmission::Sent(text),
        Outgoing::Ping => Transmission::Ping,
    });
    line.send(outgoing);
}

/// Runs the `hello` steps and returns the source to read from. The source is `line` itself, unless a wrapper is needed
/// for decompression, keepalives, automatic replies or buffered data.
pub(crate) async fn begin<L: DuplexSource + 'static>(line: L, mut script: Script) -> Result<Box<dyn Source>, Reason> {
    match script.compression.take() {
        Some((format, codec)) => Box::pin(run_hello(Decompressed::new(Box::new(line), format, &codec), script)).await,
        None => run_hello(line, script).await,
    }
}

async fn run_hello<L: DuplexSource + 'static>(line: L, script: Script) -> Result<Box<dyn Source>, Reason> {
    let Script { steps, keepalive, replies, names, ending, read_ahead, compression: _, deadline } = script;
    let mut talk = Conversation {
        line,
        early: VecDeque::new(),
        read_ahead,
        keepalive_timer: None,
        replies,
        answered: AnsweredMessages::default(),
        names,
        ending,
    };
    // Look for an expected response only among the messages received after the last send.
    let mut from = 0;
    for step in steps {
        match step {
            Turn::Send(text) => {
                send(&mut talk.line, Outgoing::Text(text));
                poll_fn(|cx| talk.line.poll_flush(cx)).await?;
                from = talk.early.len();
            }
            Turn::Expect(test) => from = talk.expect(test, from, deadline).await?,
        }
    }
    talk.line.finish_hello();
    if talk.replies.is_empty() {
        // The flow has no automatic replies, so there is no need to wait for complete messages. Pass on the buffered
        // partial line as ordinary data.
        talk.early.extend(talk.read_ahead.rest().map(|bytes| EarlyMessage { bytes, text: None, end: End::Open }));
    }
    if keepalive.is_none() && talk.replies.is_empty() && talk.early.is_empty() {
        return Ok(Box::new(talk.line));
    }
    talk.keepalive_timer =
        keepalive.map(|(every, template)| KeepaliveTimer { every, template, next: Box::pin(sleep(every)) });
    Ok(Box::new(talk))
}

/// Maximum number of bytes quoted from an unexpected response.
const MAX_QUOTED_BYTES: usize = 300;
/// Maximum number of bytes to buffer while waiting for an expected response.
const MAX_EARLY_BYTES: usize = 8 * 1024 * 1024;

/// Wraps a connection to send keepalives and automatic replies. It also buffers any data that arrived during the
/// `hello` steps.
struct Conversation<L> {
    line: L,
    /// Data that arrived during the `hello` steps.
    early: VecDeque<EarlyMessage>,
    read_ahead: ReadAhead,
    keepalive_timer: Option<KeepaliveTimer>,
    replies: Vec<Reply>,
    answered: AnsweredMessages,
    names: PlaceholderValues,
    ending: &'static str,
}

/// An owned copy of a [`Received`].
struct EarlyMessage {
    bytes: Vec<u8>,
    text: Option<Box<[u8]>>,
    end: End,
}

impl EarlyMessage {
    /// Returns the start of the message for an error message, or the reason why it could not be read.
    fn quote(&self) -> String {
        if let End::Undecodable(error) = self.end {
            return error.to_string();
        }
        let text = self.text.as_deref().unwrap_or(&self.bytes);
        String::from_utf8_lossy(&text[..text.len().min(MAX_QUOTED_BYTES)]).trim().to_owned()
    }
}

struct KeepaliveTimer {
    every: Duration,
    /// The message, which is filled in each time it is sent. `None` stands for a ping frame.
    template: Option<String>,
    next: Pin<Box<Sleep>>,
}

impl<L: DuplexSource> Conversation<L> {
    /// Waits for the expected response and returns its index in `early`. The response is removed from `early`, unless
    /// it arrived in a JSON array that also contains data.
    async fn expect(&mut self, mut test: ConditionMatcher, from: usize, deadline: Instant) -> Result<usize, Reason> {
        let (mut seen, mut came) = (from, 0);
        loop {
            for at in seen..self.early.len() {
                if let Some(found) = self.early[at].text.as_deref().and_then(|text| test.find(text)) {
                    if found.is_alone {
                        self.early.remove(at);
                    }
                    return Ok(at);
                }
            }
            seen = self.early.len();
            let Conversation { line, early, read_ahead, .. } = self;
            let mut keep = |Received { bytes, text, end }: Received<'_>| {
                came += bytes.len();
                report(Transmission::Received(text.unwrap_or(bytes)));
                early.push_back(EarlyMessage { bytes: bytes.to_vec(), text: text.map(Box::from), end });
            };
            let received = poll_fn(|cx| line.poll_next(cx, &mut |chunk| read_ahead.push(chunk, &mut keep)));
            let error = match timeout_at(deadline, received).await {
                Ok(Ok(())) if came <= MAX_EARLY_BYTES => {
                    self.reply_from(seen, &mut test)?;
                    continue;
                }
                Ok(Ok(())) => Reason::new(
                    Code::SourceFailed,
                    "the upstream sent too much data before the response that the hello expects",
                ),
                Ok(Err(reason)) => reason,
                Err(_) => Reason::new(Code::SourceFailed, "the upstream did not send the expected response in time"),
            };
            let last =
                self.early.iter().skip(from).rfind(|message| !message.bytes.trim_ascii().is_empty()).map_or_else(
                    || "received nothing".to_owned(),
                    |message| format!("last message received: {}", message.quote()),
                );
            return Err(Reason::new(error.code, format!("{}; the flow was waiting for {test}; {last}", error.detail)));
        }
    }

    /// Replies to the messages that arrived during a `hello` step, because the upstream may wait for a reply before it
    /// continues.
    fn reply_from(&mut self, mut at: usize, awaited: &mut ConditionMatcher) -> Result<(), Reason> {
        while let Some(message) = self.early.get(at) {
            let text = message.text.as_deref().filter(|text| awaited.find(text).is_none());
            let auto_reply = text.and_then(|text| auto_reply(&mut self.replies, text, &self.names, self.ending));
            let is_alone = auto_reply.as_ref().is_some_and(|auto_reply| auto_reply.is_alone);
            if let Some(AutoReply { is_alone: true, acknowledges_data, .. }) = &auto_reply {
                self.answered.dropped(&message.bytes, *acknowledges_data);
            }
            if let Some(text) = auto_reply.and_then(|auto_reply| auto_reply.text) {
                send(&mut self.line, Outgoing::Text(text?));
            }
            if is_alone {
                self.early.remove(at);
            } else {
                at += 1;
            }
        }
        Ok(())
    }

    /// Sends the keepalives that are due, reads from the connection, and replies to the messages that arrived.
    fn poll_line(
        &mut self,
        cx: &mut Context<'_>,
        take: &mut dyn FnMut(Chunk<'_>),
        on_answered: &mut dyn FnMut(&[u8]),
    ) -> Poll<Result<(), Reason>> {
        let Conversation { line, read_ahead, keepalive_timer, replies, answered, names, ending, .. } = self;
        if let Some(KeepaliveTimer { every, template, next }) = keepalive_timer {
            while next.as_mut().poll(cx).is_ready() {
                let text = template.as_deref().map(|template| names.step(template, ending)).transpose()?;
                send(line, text.map_or(Outgoing::Ping, Outgoing::Text));
                next.as_mut().reset(Instant::now() + *every);
            }
        }
        if replies.is_empty() {
            return line.poll_next(cx, take);
        }
        let mut answers = Vec::new();
        let read = line.poll_next(cx, &mut |chunk| {
            read_ahead.push(chunk, &mut |Received { bytes, text, end }| {
                let auto_reply = text.and_then(|text| auto_reply(replies, text, names, ending));
                if let Some(AutoReply { is_alone: true, acknowledges_data, .. }) = &auto_reply {
                    answered.dropped(bytes, *acknowledges_data);
                    on_answered(text.unwrap_or(bytes));
                    report(Transmission::Received(text.unwrap_or(bytes)));
                } else {
                    answered.passed_on(bytes);
                    take(Chunk { bytes, end });
                }
                answers.extend(auto_reply.and_then(|auto_reply| auto_reply.text));
            });
        });
        // This only queues the replies, and the next poll sends them. The caller polls again immediately, because more
        // data may be ready.
        for text in answers {
            send(line, Outgoing::Text(text?));
        }
        read
    }
}

impl<L: DuplexSource> Source for Conversation<L> {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        self.poll_with_answered(cx, take, &mut |_| ())
    }

    fn poll_with_answered(
        &mut self,
        cx: &mut Context<'_>,
        take: &mut dyn FnMut(Chunk<'_>),
        answered: &mut dyn FnMut(&[u8]),
    ) -> Poll<Result<(), Reason>> {
        if let Some(EarlyMessage { bytes, end, .. }) = self.early.pop_front() {
            take(Chunk { bytes: &bytes, end });
            return Poll::Ready(Ok(()));
        }
        let read = self.poll_line(cx, take, answered);
        if let Poll::Ready(Err(_)) = read {
            self.read_ahead.rest().into_iter().for_each(|rest| take(Chunk { bytes: &rest, end: End::Open }));
        }
        read
    }

    fn position_committed(&mut self, position: Option<&Position>) {
        self.names.set_position(position);
    }

    fn take_report(&mut self) -> SourceReport {
        self.answered.take_report()
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.line.poll_close(cx)
    }

    fn needs_polling(&self) -> bool {
        self.keepalive_timer.is_some() || !self.replies.is_empty() || self.line.needs_polling()
    }

    fn may_pause(&self) -> bool {
        self.line.may_pause()
    }
}

/// The automatic reply to a message.
struct AutoReply {
    /// The reply, or the reason why it cannot be sent. `None` if the rule has no reply.
    text: Option<Result<String, Reason>>,
    /// Whether the triggering message arrived on its own, and can therefore be dropped. False if it arrived in a JSON
    /// array that also contains feed data.
    is_alone: bool,
    /// Whether the triggering message seems to be data rather than a ping.
    acknowledges_data: bool,
}

fn auto_reply(replies: &mut [Reply], message: &[u8], names: &PlaceholderValues, ending: &str) -> Option<AutoReply> {
    replies.iter_mut().find_map(|Reply { to, template, kind }| {
        let request = to.find(message)?;
        let value = |name: &str| {
            if name.starts_with('/') { Some(echoed(request.text, name)) } else { names.message_value(name) }
        };
        let text = template.as_deref().map(|template| {
            fill_message(template, MessageKind::Reply, !ending.is_empty(), value).map(|text| ended(text, ending))
        });
        let acknowledges_data = matches!(&text, Some(Ok(reply)) if kind.acknowledges_data(request.text, reply));
        Some(AutoReply { text, is_alone: request.is_alone, acknowledges_data })
    })
}

/// Returns the value at `pointer` in a message as it was written, or `null` if the message has no such value.
fn echoed(message: &str, pointer: &str) -> MessageValue {
    let value = serde_json::from_str::<&RawValue>(message).ok().and_then(|root| at_pointer(root, pointer));
    MessageValue::Json(value.map_or("null", RawValue::get).to_owned())
}
