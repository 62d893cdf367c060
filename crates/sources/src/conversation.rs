//! The control messages of a connection: the `hello` steps, keepalives and automatic replies.

mod deadline;
mod keepalive;
mod replies;
mod saving;

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::{
    decoder::{ConditionMatcher, FieldRedactor},
    record::Position,
};
use tenure_connector::source::{Chunk, End, HeldReplies, Source, SourceReport};
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{
        Codec, Compression, ControlMessages, Document, Hello, Keepalive, LoginRequest, MessageKind, Step, fill_message,
    },
};
use tenure_net::socket::FeedSocket;
use tenure_net::transcript::{Transmission, report};

pub(crate) use self::saving::Saver;
use self::{
    deadline::HelloDeadline,
    keepalive::KeepaliveTimer,
    replies::{Answer, ReplyQueue, Rules},
};
use crate::{
    answered::AnsweredMessages,
    decompressed::Decompressed,
    duplex::{DuplexSource, Outgoing},
    placeholders::PlaceholderValues,
    read_ahead::{ReadAhead, Received},
    saved::SavedValue,
};

/// The messages that a flow sends and expects on its connection.
pub(crate) struct Script {
    steps: Vec<Turn>,
    keepalive: Option<Keepalive>,
    replies: Rules,
    acknowledges: bool,
    names: PlaceholderValues,
    /// The terminator appended to each message.
    ending: &'static str,
    read_ahead: ReadAhead,
    /// The upstream's compression, with the codec whose limits apply to the decompressed data.
    compression: Option<(Compression, Box<Codec>)>,
    /// The timeout for all `hello` steps together.
    timeout: Duration,
    /// Must be set if a step saves values or sends a request.
    pub(crate) saver: Option<Box<Saver>>,
}

enum Turn {
    Send(String),
    /// A message that is filled in when its turn comes, because earlier steps save values.
    SendTemplate(String),
    /// The condition, and the pointers of the values to save.
    Expect(ConditionMatcher, BTreeMap<String, String>),
    Request(Box<LoginRequest>),
}

impl Script {
    /// Prepares the messages that a flow sends and expects. `ending` is a terminator that is appended to outgoing
    /// messages if it is missing. The exception is a `hello` given as a single string, which gets no terminator.
    pub(crate) fn of(
        document: &Document,
        names: PlaceholderValues,
        ending: &'static str,
        default_timeout: Duration,
    ) -> Result<Script, Reason> {
        let ControlMessages { hello, hello_timeout, keepalive, .. } = document.source.control_messages();
        let steps = match hello {
            None => Vec::new(),
            Some(Hello::Text(text)) => {
                let value = |name: &str| names.message_value(name);
                vec![Turn::Send(fill_message(text, MessageKind::Hello, !ending.is_empty(), value)?)]
            }
            Some(Hello::Steps(steps)) => {
                let saves = steps.iter().any(|step| !step.saved_names().is_empty());
                let turn = |step: &Step| match step {
                    Step::Send(template) if saves => Ok(Turn::SendTemplate(template.clone())),
                    Step::Send(template) => names.step(template, ending).map(Turn::Send),
                    Step::Expect(condition) => {
                        Ok(Turn::Expect(ConditionMatcher::new(condition), condition.save.clone()))
                    }
                    Step::Request(request) => Ok(Turn::Request(request.clone())),
                };
                steps.iter().map(turn).collect::<Result<Vec<_>, _>>()?
            }
        };
        Ok(Script {
            steps,
            keepalive: keepalive.cloned(),
            replies: Rules::of(document),
            acknowledges: document.source.control_messages().acknowledges(),
            names,
            ending,
            read_ahead: ReadAhead::new(&document.codec),
            compression: document.source.compression().map(|format| (format, Box::new(Codec::clone(&document.codec)))),
            timeout: hello_timeout.map_or(default_timeout, |timeout| timeout.0),
            saver: None,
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

/// Runs the `hello` steps of a new connection within their own timeout, and returns the source to read from.
pub(crate) type Greeting = BoxFuture<'static, Result<Box<dyn Source>, Reason>>;

/// Returns the greeting for `line`. Its source is `line` itself, unless a wrapper is needed for decompression,
/// keepalives, automatic replies or buffered data.
pub(crate) fn begin<L: DuplexSource + 'static>(line: L, mut script: Script) -> Greeting {
    Box::pin(async move {
        let mut saver = script.saver.take();
        let source = match script.compression.take() {
            Some((format, codec)) => {
                Box::pin(run_hello(Decompressed::new(Box::new(line), format, &codec), script, saver.as_deref_mut()))
                    .await
            }
            None => run_hello(line, script, saver.as_deref_mut()).await,
        };
        let Some(Saver { secrets, .. }) = saver.map(|saver| *saver) else { return source };
        source.map_err(|reason| secrets.redact_reason(reason)).map(|source| secrets.guard(source))
    })
}

async fn run_hello<L: DuplexSource + 'static>(
    line: L,
    script: Script,
    mut saver: Option<&mut Saver>,
) -> Result<Box<dyn Source>, Reason> {
    let Script { steps, keepalive, replies, acknowledges, names, ending, read_ahead, timeout, .. } = script;
    let deadline = HelloDeadline::after(timeout);
    let mut talk = Conversation {
        line,
        early: VecDeque::new(),
        read_ahead,
        keepalive_timer: None,
        held: acknowledges.then(Box::default),
        replies,
        answered: AnsweredMessages::default(),
        early_end: None,
        names,
        ending,
    };
    // Look for an expected response only among the messages received after the last send.
    let mut from = 0;
    for step in steps {
        let text = match step {
            Turn::Send(text) => text,
            Turn::SendTemplate(template) => talk.names.step(&template, ending)?,
            Turn::Expect(test, pointers) => {
                let saved;
                (from, saved) = talk.expect(test, &pointers, saver.as_deref(), from, deadline).await?;
                saver.iter_mut().try_for_each(|saver| saver.add(saved.clone(), &mut talk.names))?;
                continue;
            }
            Turn::Request(request) => {
                let saver = saver.as_deref_mut().expect("a script with a request has a saver");
                Box::pin(saver.request(&request, &mut talk.names, deadline)).await?;
                continue;
            }
        };
        send(&mut talk.line, Outgoing::Text(text));
        deadline.limit("the upstream did not read the hello", poll_fn(|cx| talk.line.poll_flush(cx))).await?;
        from = talk.early.len();
    }
    if talk.replies.is_empty() {
        // The flow has no automatic replies, so there is no need to wait for complete messages. Pass on the buffered
        // partial line as ordinary data.
        talk.early.extend(talk.read_ahead.rest().map(|bytes| EarlyMessage {
            bytes,
            text: None,
            end: End::Open,
            reply: None,
        }));
    }
    if keepalive.is_none() && talk.replies.is_empty() && talk.early.is_empty() {
        return Ok(Box::new(talk.line));
    }
    talk.keepalive_timer = keepalive.map(KeepaliveTimer::start);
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
    /// Why a message among that data ends the connection. The data is passed on first.
    early_end: Option<Box<Reason>>,
    read_ahead: ReadAhead,
    keepalive_timer: Option<KeepaliveTimer>,
    replies: Rules,
    /// Present if a rule has `then: store` and a reply.
    held: Option<Box<ReplyQueue>>,
    answered: AnsweredMessages,
    names: PlaceholderValues,
    ending: &'static str,
}

/// An owned copy of a [`Received`].
struct EarlyMessage {
    bytes: Vec<u8>,
    text: Option<Box<[u8]>>,
    end: End,
    /// The reply to send once the message is stored.
    reply: Option<String>,
}

impl EarlyMessage {
    /// Returns the start of the message for an error message, or the reason why it could not be read.
    fn quote(&self, redactor: Option<&FieldRedactor>) -> String {
        if let End::Undecodable(error) = self.end {
            return error.to_string();
        }
        quote(self.text.as_deref().unwrap_or(&self.bytes), redactor)
    }
}

/// Returns the start of a message, for an error message.
fn quote(text: &[u8], redactor: Option<&FieldRedactor>) -> String {
    let redacted = redactor.map(|redactor| redactor.quotable(text));
    let text = redacted.as_deref().unwrap_or(text);
    String::from_utf8_lossy(&text[..text.len().min(MAX_QUOTED_BYTES)]).trim().to_owned()
}

impl<L: DuplexSource> Conversation<L> {
    /// Waits for the expected response and returns its index in `early`, and the values at `pointers`. The response is
    /// removed from `early`, unless it arrived in a JSON array that also contains data.
    async fn expect(
        &mut self,
        mut test: ConditionMatcher,
        pointers: &BTreeMap<String, String>,
        saver: Option<&Saver>,
        from: usize,
        deadline: HelloDeadline,
    ) -> Result<(usize, Vec<SavedValue>), Reason> {
        let (mut seen, mut came) = (from, 0);
        loop {
            for at in seen..self.early.len() {
                if let Some(found) = self.early[at].text.as_deref().and_then(|text| test.find(text)) {
                    let saved = saving::from_message(found.text, pointers)?;
                    if found.is_alone {
                        self.early.remove(at);
                    }
                    return Ok((at, saved));
                }
            }
            if let Some(reason) = self.early_end.take() {
                return Err(*reason);
            }
            seen = self.early.len();
            let Conversation { line, early, read_ahead, .. } = self;
            let mut keep = |Received { bytes, text, end }: Received<'_>| {
                came += bytes.len();
                saver.iter().zip(text).for_each(|(saver, text)| saver.announce(text));
                report(Transmission::Received(text.unwrap_or(bytes)));
                early.push_back(EarlyMessage { bytes: bytes.to_vec(), text: text.map(Box::from), end, reply: None });
            };
            let received = poll_fn(|cx| line.poll_next(cx, &mut |chunk| read_ahead.push(chunk, &mut keep)));
            let error = match deadline.limit("the upstream did not send the expected response", received).await {
                Ok(()) if came <= MAX_EARLY_BYTES => {
                    self.reply_from(seen, &mut test);
                    continue;
                }
                Ok(()) => Reason::new(
                    Code::SourceFailed,
                    "the upstream sent too much data before the response that the hello expects",
                ),
                Err(reason) => reason,
            };
            let last =
                self.early.iter().skip(from).rfind(|message| !message.bytes.trim_ascii().is_empty()).map_or_else(
                    || "received nothing".to_owned(),
                    |message| format!("last message received: {}", message.quote(self.replies.redactor.as_deref())),
                );
            return Err(Reason::new(error.code, format!("{}; the flow was waiting for {test}; {last}", error.detail)));
        }
    }

    /// Replies to the messages that arrived during a `hello` step, because the upstream may wait for a reply before it
    /// continues.
    fn reply_from(&mut self, mut at: usize, awaited: &mut ConditionMatcher) {
        while let Some(message) = self.early.get(at) {
            let text = message.text.as_deref().filter(|text| awaited.find(text).is_none());
            let Some(answer) = text.and_then(|text| self.replies.answer(text, &self.names, self.ending)) else {
                at += 1;
                continue;
            };
            if answer.is_dropped {
                self.answered.dropped(&message.bytes, answer.acknowledges_data);
            }
            match answer.reply {
                Some(Ok(reply)) if answer.is_held => self.early[at].reply = Some(reply),
                Some(Ok(reply)) => send(&mut self.line, Outgoing::Text(reply)),
                Some(Err(reason)) => self.early_end = self.early_end.take().or(Some(Box::new(reason))),
                None => (),
            }
            if answer.is_dropped {
                self.early.remove(at);
            } else {
                at += 1;
            }
        }
    }

    /// Sends the keepalives that are due, reads from the connection, and replies to the messages that arrived.
    fn poll_line(
        &mut self,
        cx: &mut Context<'_>,
        take: &mut dyn FnMut(Chunk<'_>),
        on_answered: &mut dyn FnMut(&[u8]),
    ) -> Poll<Result<(), Reason>> {
        if let Some(reason) = self.early_end.take() {
            return Poll::Ready(Err(*reason));
        }
        self.send_released();
        if let Some(timer) = &mut self.keepalive_timer {
            while timer.is_due(cx) {
                let text = timer.template.as_deref().map(|template| self.names.step(template, self.ending));
                send(&mut self.line, text.transpose()?.map_or(Outgoing::Ping, Outgoing::Text));
            }
        }
        let read = if self.replies.is_empty() {
            self.line.poll_next(cx, take)
        } else {
            self.poll_answering(cx, take, on_answered)
        };
        match &mut self.keepalive_timer {
            Some(timer) => {
                timer.check(cx, read, || self.line.socket().is_some_and(|socket| socket.has_unreported_data()))
            }
            None => read,
        }
    }

    fn poll_answering(
        &mut self,
        cx: &mut Context<'_>,
        take: &mut dyn FnMut(Chunk<'_>),
        on_answered: &mut dyn FnMut(&[u8]),
    ) -> Poll<Result<(), Reason>> {
        let Conversation { line, read_ahead, replies, held, answered, names, ending, .. } = self;
        let mut answers = Vec::new();
        let read = line.poll_next(cx, &mut |chunk| {
            read_ahead.push(chunk, &mut |Received { bytes, text, end }| {
                let answer = text.and_then(|text| replies.answer(text, names, ending));
                if let Some(Answer { is_dropped: true, acknowledges_data, .. }) = &answer {
                    answered.dropped(bytes, *acknowledges_data);
                    on_answered(text.unwrap_or(bytes));
                    report(Transmission::Received(text.unwrap_or(bytes)));
                } else {
                    answered.passed_on(bytes);
                    take(Chunk { bytes, end });
                }
                answers.extend(answer.and_then(|answer| Some((answer.reply?, answer.is_held))));
            });
        });
        // This only queues the replies, and the next poll sends them. The caller polls again immediately, because more
        // data may be ready.
        for (reply, is_held) in answers {
            match held.as_mut().filter(|_| is_held) {
                Some(held) => held.hold(reply?),
                None => send(line, Outgoing::Text(reply?)),
            }
        }
        read
    }

    fn send_released(&mut self) {
        while let Some(reply) = self.held.as_mut().and_then(|held| held.pop_released()) {
            send(&mut self.line, Outgoing::Text(reply));
        }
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
        if let Some(held) = &mut self.held {
            held.waker = Some(cx.waker().clone());
        }
        if let Some(EarlyMessage { bytes, end, reply, .. }) = self.early.pop_front() {
            take(Chunk { bytes: &bytes, end });
            self.held.iter_mut().zip(reply).for_each(|(held, reply)| held.hold(reply));
            return Poll::Ready(Ok(()));
        }
        let read = self.poll_line(cx, take, answered);
        if let Poll::Ready(Err(_)) = read {
            self.read_ahead.rest().into_iter().for_each(|rest| take(Chunk { bytes: &rest, end: End::Open }));
        }
        read
    }

    fn held_replies(&mut self) -> Option<&mut dyn HeldReplies> {
        Some(self.held.as_deref_mut()?)
    }

    fn position_committed(&mut self, position: Option<&Position>) {
        self.names.set_position(position);
    }

    fn take_report(&mut self) -> SourceReport {
        self.answered.take_report()
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.held.is_some() {
            // A stop does not wait for an upstream that no longer reads. That upstream sends the messages again.
            self.send_released();
            let _unsent = self.line.poll_flush(cx);
        }
        self.line.poll_close(cx)
    }

    fn needs_polling(&self) -> bool {
        self.keepalive_timer.is_some() || !self.replies.is_empty() || self.line.needs_polling()
    }

    fn socket(&mut self) -> Option<&mut FeedSocket> {
        self.line.socket()
    }
}
