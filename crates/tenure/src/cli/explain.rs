//! `tenure explain`: what is promised for a flow, and why. The promises follow from the document,
//! so no cluster is needed. If one answers and runs the flow, what it reports can withdraw a promise.

mod doubts;

use clap::Args;
use serde::Serialize;
use tenure_connect::sink::sqlite::ONE_MACHINE;
use tenure_core::{
    flow::{
        Fencing, OnLeaseLoss, Promise, Replay, Spec,
        promise::promise,
        reason::{self, About},
        spec::{Codec, OnConflict, PositionOrder, Sink},
    },
    session::Timing,
};

use super::{Ask, failure::Failure, format::Format, show};
use crate::documents::Gathered;

/// How long a line of explanation may be.
const WIDTH: usize = 90;

/// What to explain.
#[derive(Args)]
pub(super) struct Explain {
    /// Files, directories, or - for standard input.
    #[arg(required_unless_present = "reasons", value_name = "FILE")]
    files: Vec<String>,
    /// Explain every reason code instead: what it means, and what to do.
    #[arg(long, conflicts_with = "files")]
    reasons: bool,
}

/// One flow, explained.
#[derive(Serialize)]
struct Explained {
    id: String,
    path: String,
    promise: Promise,
    on_lease_loss: OnLeaseLoss,
    because: Vec<(&'static str, String)>,
    notes: Vec<String>,
}

impl Explain {
    pub(super) fn run(&self, ask: &Ask) -> Result<(), Failure> {
        let format = ask.output;
        if self.reasons {
            return reasons(format);
        }
        let all = Gathered::from_paths(&self.files)?;
        if !all.mistakes.is_empty() {
            return Err(Failure::Documents(all.mistakes));
        }
        if all.found.is_empty() {
            return Err(Failure::no_document(&self.files));
        }
        let mut explained: Vec<Explained> = all.found.iter().map(|found| explain(&found.spec)).collect();
        for (explained, doubt) in explained.iter_mut().zip(doubts::about(ask, &all.found)) {
            doubt.into_iter().for_each(|doubt| explained.withdraw(doubt));
        }
        match format {
            Format::Table => explained.iter().try_for_each(|one| show::line(one.text() + "\n")),
            Format::Json | Format::Ndjson => show::list(format, &explained, &explained),
        }
    }
}

fn reasons(format: Format) -> Result<(), Failure> {
    let all: Vec<About> = reason::all().collect();
    if format != Format::Table {
        return show::list(format, &all, &all);
    }
    let mut table = show::table(&["CODE", "MEANING", "REMEDY"]);
    table.add_rows(all.iter().map(|about| [about.code, about.meaning, about.remedy]));
    show::print(&table)
}

fn explain(spec: &Spec) -> Explained {
    let promise = promise(spec.document());
    let strict = spec.on_lease_loss();
    let because = vec![
        ("data", data(spec, promise)),
        ("stale holder", format!("{}\nbecause {}", promise.fencing, fencing_because(spec))),
        ("readers", readers(promise.one_reader).to_owned()),
        ("doubt", doubt(strict, spec, promise)),
        ("gaps", gaps(strict)),
    ];
    Explained {
        id: spec.id.to_string(),
        path: path(spec),
        promise,
        on_lease_loss: strict,
        because,
        notes: notes(spec, promise),
    }
}

impl Explained {
    /// Replaces the promise about the data.
    fn withdraw(&mut self, doubt: doubts::Doubt) {
        let because = match doubt {
            doubts::Doubt::Suspected(why) => why,
            doubts::Doubt::Reported(why) => {
                if self.promise.replay == Replay::Resumes {
                    self.promise.replay = Replay::Depends;
                }
                format!("the running flow reports: {why}")
            }
        };
        self.because[0].1 = format!("no guarantee can be confirmed\nbecause {because}");
    }

    fn text(&self) -> String {
        let mut lines = vec![format!("{}: {}", self.id, self.path)];
        let notes = self.notes.iter().map(|note| ("note", note.clone()));
        for (name, text) in self.because.iter().cloned().chain(notes) {
            let parts = text.split('\n').flat_map(wrapped);
            lines.extend(parts.enumerate().map(|(n, part)| format!("  {:<13} {part}", if n == 0 { name } else { "" })));
        }
        lines.join("\n")
    }
}

/// A sentence, cut into lines that fit beside their names.
fn wrapped(text: &str) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.is_empty() => line.push_str(word),
            Some(line) if line.len() + 1 + word.len() <= WIDTH => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

fn path(spec: &Spec) -> String {
    let tls = if spec.source.tcp.as_ref().is_some_and(|tcp| tcp.tls) { " with TLS" } else { "" };
    format!("{}{tls} -> {} -> {}", spec.source.kind(), spec.codec.kind(), spec.sink.kind())
}

fn pointer(spec: &Spec) -> Option<&str> {
    match &spec.codec {
        Codec::Ndjson(codec) => codec.position.as_ref().map(|p| p.pointer()),
        Codec::Lines(_) => None,
    }
}

fn data(spec: &Spec, promise: Promise) -> String {
    if spec.source.ingest.is_none() {
        return format!("{}\nbecause {}", promise.replay, replay_because(spec, promise));
    }
    let (how_often, repeats) = match (promise.fencing, order(spec)) {
        (Fencing::Enforced, PositionOrder::Increasing) => {
            ("exactly once", "positions rise, so a body that is sent again unchanged is dropped as a repeat")
        }
        (Fencing::Enforced, PositionOrder::Opaque) => {
            ("at least once", "repeats are dropped only with `order: increasing`")
        }
        (Fencing::LeaseOnly, _) => ("at least once", "this sink keeps no position with its data, so repeats may pass"),
    };
    format!(
        "{how_often}, if the sender repeats each POST until it gets 204\nbecause a POST is answered when the sink has its records; {repeats}"
    )
}

fn replay_because(spec: &Spec, promise: Promise) -> String {
    match (pointer(spec), &spec.sink) {
        (Some(at), Sink::Http(_)) => format!(
            "each record carries its position at {at:?}, and the cluster's store is told once a second how far the receiver is"
        ),
        (_, Sink::Stdout(_)) => {
            "the stdout sink keeps no position, so a new holder cannot know where the last one was".to_owned()
        }
        (Some(at), _) if promise.replay == Replay::Depends => format!(
            "each record carries its position at {at:?}, but {} does not use {{position}}; {}",
            ask(spec),
            match order(spec) {
                PositionOrder::Increasing =>
                    "positions rise, so what the feed sends again is dropped: what it sends is stored exactly once",
                PositionOrder::Opaque =>
                    "positions are opaque, so what the feed sends again is stored again: what it sends is stored at least once",
            }
        ),
        (Some(at), _) => format!(
            "each record carries its position at {at:?}, and the {} sink stores it in the data's own transaction; a record that has nothing there can be stored twice",
            spec.sink.kind()
        ),
        (None, _) => "the codec names no position; give `codec: { ndjson: { position: POINTER } }` if the feed has one"
            .to_owned(),
    }
}

fn fencing_because(spec: &Spec) -> &'static str {
    match spec.sink {
        Sink::Postgres(_) | Sink::Sqlite(_) | Sink::MongoDb(_) => {
            "every transaction checks and advances this flow's row in tenure_flow_fence, and a new holder raises it before it reads"
        }
        Sink::Http(_) => "a receiver checks no token",
        Sink::Stdout(_) => "standard output cannot refuse a writer",
    }
}

fn readers(one: bool) -> &'static str {
    if one {
        "the upstream takes one connection (`readers: one`), so the old holder must have let go before the new one connects"
    } else {
        "the upstream takes any number of connections; give `source.readers: one` if it does not"
    }
}

fn doubt(on: OnLeaseLoss, spec: &Spec, promise: Promise) -> String {
    let given = spec.supervision.on_lease_loss.is_some();
    let chosen = if given { "as the document says" } else { "by default" };
    match on {
        OnLeaseLoss::RideThrough => format!(
            "{on} ({chosen}): a holder that cannot reach the cluster goes on, and each commit still proves to the sink that it may\n\
             for a moment two holders may read the feed; only one of them can store"
        ),
        OnLeaseLoss::Stop => {
            let why = match (promise.fencing, promise.one_reader) {
                (Fencing::LeaseOnly, _) => "the sink cannot tell a stale holder from the right one",
                (Fencing::Enforced, true) => "the upstream takes one connection",
                (Fencing::Enforced, false) => "it was asked for",
            };
            format!(
                "{on} ({chosen}): a holder that cannot reach the cluster stops before its session can have ended, because {why}\nan outage of the cluster's store that outlasts a session stops the feed"
            )
        }
    }
}

fn gaps(on: OnLeaseLoss) -> String {
    let timing = Timing::default();
    let session = format!("its session ends ({} with the default --session-ttl)", show::span(timing.ttl));
    let until = match on {
        OnLeaseLoss::RideThrough => format!("the others find its process gone or, if they cannot, {session}"),
        OnLeaseLoss::Stop => session,
    };
    format!(
        "without a reader for as long as a reconnect takes when it is moved; when its node dies, until {until}, and somebody else connects"
    )
}

fn notes(spec: &Spec, promise: Promise) -> Vec<String> {
    let mut notes = Vec::new();
    if promise.replay == Replay::Depends && spec.source.ingest.is_none() {
        notes.push(format!("if the feed can go on from a position, put {{position}} into {}", ask(spec)));
    }
    if promise.replay == Replay::Resumes && order(spec) == PositionOrder::Opaque {
        notes.push("positions are opaque: if the feed sends the record at {position} again, it is stored again; give `position: { at: .., order: increasing }` if positions rise".to_owned());
    }
    if promise.replay == Replay::FireAndForget {
        notes.push("what the upstream sends while nobody reads is gone; Tenure cannot bring it back".to_owned());
    }
    match &spec.sink {
        Sink::Sqlite(sqlite) => notes.extend([
            format!(
                "{} is one file: a process that is frozen inside a transaction stalls it for everybody who writes to it, and nothing remote can end that",
                sqlite.path
            ),
            ONE_MACHINE.to_owned(),
        ]),
        Sink::Postgres(_) => {
            notes.push("a holder frozen inside a transaction is ended by the next one's claim, within half a second".to_owned());
            notes.push("`sslmode` in the connection string means what it means to psql: `verify-full` checks whose server it is; `require`, or none, does so only if `sslrootcert` is given".to_owned());
        }
        Sink::MongoDb(sink) => notes.extend([
            "it needs transactions: a replica set (one member is enough), a sharded cluster, or Amazon DocumentDB 5.0 or later (not elastic)",
            "a holder frozen inside a transaction is ended by the next one's claim within two seconds if all nodes use one user, else by the server after a minute",
            match sink.on_conflict {
                None => "a record whose `_id` or unique key is already stored is rejected, and a hundred in a row stop the flow; `on_conflict: skip` or `update` changes that",
                Some(OnConflict::Skip) => "`on_conflict: skip`: a record whose `_id` or unique key is already stored is left out",
                Some(OnConflict::Update) if sink.fields.is_empty() => "`on_conflict: update`: a record replaces the document with the same `_id` or unique key",
                Some(OnConflict::Update) => "`on_conflict: update`: a record sets the flow's fields in the document with the same `_id` or unique key, and keeps the others",
            },
        ].map(str::to_owned)),
        Sink::Http(_) => notes.push("records that the codec cannot read are not sent, and are kept in `rejected/` in the data directory of the node".to_owned()),
        Sink::Stdout(_) => notes.push("the records go to the standard output of whichever node has the flow".to_owned()),
    }
    if spec.resumes_by_event_id() {
        notes.push("the position is sent as Last-Event-ID; an upstream that has forgotten it does not say so, and events without an id of their own may be stored again".to_owned());
    } else if spec.source.http.is_some() && promise.replay == Replay::FireAndForget {
        notes.push("an answer that ends is asked for again, and what it repeats is stored again".to_owned());
    }
    if spec.source.exec.is_some() {
        notes.push(
            "the command must be listed in tenure.toml of every node that may run the flow; it runs once per holder"
                .to_owned(),
        );
    }
    if spec.supervision.freshness.is_none() {
        notes.push("no freshness is given: a feed that is connected and silent counts as running".to_owned());
    }
    notes
}

fn order(spec: &Spec) -> PositionOrder {
    match &spec.codec {
        Codec::Ndjson(codec) => codec.position.as_ref().map(|p| p.order()).unwrap_or_default(),
        Codec::Lines(_) => PositionOrder::Opaque,
    }
}

/// Where the position can be put.
fn ask(spec: &Spec) -> &'static str {
    match spec.source.kind() {
        "websocket" => "the url or the hello",
        "http" => "the url or a header",
        _ => "the hello",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(sink: &str, codec: &str, source: &str) -> String {
        let text = format!("id: a\nsource: {source}\ncodec: {codec}\nsink: {sink}\n");
        let all = Gathered::from_text("f", &text);
        assert_eq!(all.mistakes, []);
        explain(&all.found[0].spec).text()
    }

    fn plain(text: &str) -> String {
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    const SQLITE: &str = "{ sqlite: { path: f.db, table: t } }";
    const SEQ: &str = "{ ndjson: { position: /seq } }";

    #[test]
    fn a_resuming_feed_into_a_database_is_promised_exactly_once() {
        let text = said(SQLITE, SEQ, "{ tcp: { address: \"h:1\", hello: \"{position}\" } }");
        assert!(text.starts_with("a: tcp -> ndjson -> sqlite\n  data          exactly once"), "{text}");
        assert!(plain(&text).contains("frozen inside a transaction stalls it for everybody"), "{text}");
        assert!(plain(&text).contains("an SQLite file belongs to one machine"), "{text}");
        assert!(text.contains("ride_through (by default)"), "{text}");
        assert!(!plain(&text).contains("does not use {position}"), "{text}");
    }

    #[test]
    fn a_feed_that_is_not_told_its_position_is_not_promised_exactly_once() {
        let opaque = plain(&said(SQLITE, SEQ, "{ websocket: { url: \"ws://h/\" } }"));
        assert!(opaque.contains("it depends on the feed") && opaque.contains("stored at least once"), "{opaque}");
        assert!(opaque.contains("put {position} into the url or the hello"), "{opaque}");
        let rising = "{ ndjson: { position: { at: /seq, order: increasing } } }";
        let rising = plain(&said(SQLITE, rising, "{ exec: { name: x } }"));
        assert!(
            rising.contains("it depends on the feed") && rising.contains("what it sends is stored exactly once"),
            "{rising}"
        );
    }

    #[test]
    fn a_feed_that_cannot_resume_is_promised_at_most_once() {
        let text = said("{ stdout: {} }", "{ lines: {} }", "{ tcp: { address: \"h:1\" } }");
        assert!(text.contains("at most once across a hand-over"), "{text}");
        assert!(text.contains("stop (by default)") && plain(&text).contains("cannot tell a stale holder"), "{text}");
    }

    #[test]
    fn a_postgres_sink_says_when_its_server_is_checked() {
        let text = plain(&said("{ postgres: { url: { env: NOT_SET_HERE }, table: t } }", SEQ, "{ exec: { name: x } }"));
        assert!(text.contains("`require`, or none, does so only if `sslrootcert` is given"), "{text}");
    }

    #[test]
    fn a_feed_that_is_not_asked_for_its_position_is_warned_of() {
        let text = said(SQLITE, SEQ, "{ tcp: { address: \"h:1\" }, readers: one }");
        assert!(plain(&text).contains("does not use {position}"), "{text}");
        assert!(plain(&text).contains("because the upstream takes one connection"), "{text}");
    }

    #[test]
    fn what_is_posted_lands_exactly_once_only_in_a_database_and_with_rising_positions() {
        let rising = "{ ndjson: { position: { at: /seq, order: increasing } } }";
        for (sink, codec, how_often) in [
            (SQLITE, rising, "exactly"),
            (SQLITE, SEQ, "at least"),
            ("{ stdout: {} }", rising, "at least"),
            ("{ http: { url: \"https://h/\" } }", rising, "at least"),
        ] {
            let text = plain(&said(sink, codec, "{ ingest: { token: { env: T } } }"));
            assert!(text.contains(&format!("data {how_often} once, if the sender repeats")), "{text}");
        }
    }
}
