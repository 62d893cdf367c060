//! `tenure explain`: prints a flow's delivery guarantees and the reasons for them. The guarantees follow from the
//! document, so no cluster is needed. If a reachable cluster runs the flow and reports a problem that affects the
//! delivery guarantee, that problem is printed instead of the guarantee.

mod backfill;
mod catalog;
mod caveats;
mod continuity;
mod survival;
mod unstored;

use clap::{ArgGroup, Args};
use serde::Serialize;
use tenure_control::session::Timing;
use tenure_document::flow::{
    Fencing, FlowGuarantees, OnLeaseLoss, Replay, Spec,
    guarantees::guarantees,
    reason::{self, CodeDescription},
    spec::{Position, PositionOrder, PositionStore},
};
use tenure_flow_rules::survival::Survival;
use tenure_system::document_files;

use super::{ClientOptions, failure::Failure, files::Files, format::Format, show};

/// Maximum width of a line of explanation, in characters.
const WIDTH: usize = 90;

/// The arguments of `tenure explain`.
#[derive(Args)]
#[command(group = ArgGroup::new("input").required(true).multiple(true))]
pub(super) struct Explain {
    #[command(flatten)]
    files: Files,
    /// List every reason code with its meaning and remedy, instead of explaining a flow.
    #[arg(long, group = "input", conflicts_with_all = ["paths", "files"])]
    reasons: bool,
}

/// The explanation of one flow, as `--output json` prints it.
#[derive(Serialize)]
struct Explanation {
    /// The flow's ID, or for a catalog the `id` of its template.
    id: String,
    /// The catalog whose flows are explained, if the document is a catalog.
    #[serde(skip_serializing_if = "Option::is_none")]
    catalog: Option<String>,
    path: String,
    promise: FlowGuarantees,
    on_lease_loss: OnLeaseLoss,
    /// Whether the flow loses records in each kind of event. Empty if that cannot be derived from the document.
    events: Vec<Survival>,
    because: Vec<(&'static str, String)>,
    notes: Vec<String>,
}

impl Explain {
    pub(super) fn run(&self, ask: &ClientOptions) -> Result<(), Failure> {
        let format = ask.output;
        if self.reasons {
            return reasons(format);
        }
        let all = document_files::read(&self.files.all())?;
        if !all.errors.is_empty() {
            return Err(Failure::Documents(all.errors));
        }
        if all.flows.is_empty() && all.catalogs.is_empty() {
            return Err(Failure::no_document(&self.files.all()));
        }
        let mut explained: Vec<Explanation> = all.flows.iter().map(|found| explain(&found.spec)).collect();
        for (explained, lease_loss) in explained.iter_mut().zip(caveats::about(ask, &all.flows)) {
            lease_loss.into_iter().for_each(|lease_loss| explained.withdraw(lease_loss));
        }
        for found in &all.catalogs {
            explained.extend(catalog::explain_catalog(ask, &found.document)?);
        }
        match format {
            Format::Table => explained.iter().try_for_each(|one| show::line(one.text() + "\n")),
            Format::Json | Format::Ndjson => show::list(format, &explained, &explained),
        }
    }
}

fn reasons(format: Format) -> Result<(), Failure> {
    let all: Vec<CodeDescription> = reason::all().collect();
    if format != Format::Table {
        return show::list(format, &all, &all);
    }
    let mut table = show::table(&["CODE", "MEANING", "REMEDY"]);
    table.add_rows(all.iter().map(|about| [about.code, about.meaning, about.remedy]));
    show::print(&table)
}

fn explain(spec: &Spec) -> Explanation {
    let promise = guarantees(spec.document());
    let strict = spec.on_lease_loss();
    let mut because = vec![
        (
            "data",
            unstored::data(spec)
                .or_else(|| backfill::data(spec, promise.replay))
                .or_else(|| continuity::data(spec))
                .unwrap_or_else(|| data(spec, promise)),
        ),
        ("stale holder", format!("{}\nbecause {}", promise.fencing, spec.sink.settings().fencing_reason())),
        ("readers", continuity::readers(spec).unwrap_or_else(|| readers(promise.one_reader).to_owned())),
        ("doubt", lease_loss(strict, spec, promise)),
        ("gaps", gaps(spec)),
    ];
    because.extend(backfill::entry(spec));
    let events = tenure_flow_rules::survival::survival(spec.document());
    because.extend(survival::entries(spec, promise.replay, &events));
    Explanation {
        id: spec.id.to_string(),
        catalog: None,
        path: path(spec),
        promise,
        on_lease_loss: strict,
        events,
        because,
        notes: unstored::notes(spec, promise).unwrap_or_else(|| notes(spec, promise)),
    }
}

impl Explanation {
    /// Replaces the delivery guarantee with an explanation of why it cannot be confirmed.
    fn withdraw(&mut self, lease_loss: caveats::Caveat) {
        if matches!(self.promise.replay, Replay::Resumes | Replay::Repeats) {
            self.because.retain(|(name, _)| *name != survival::SURVIVES);
            self.events.clear();
        }
        let because = match lease_loss {
            caveats::Caveat::Suspected(why) => why,
            caveats::Caveat::Reported(why) => {
                if self.promise.replay == Replay::Resumes {
                    self.promise.replay = Replay::Depends;
                }
                format!("the running flow reports: {why}")
            }
        };
        self.because[0].1 = format!("no guarantee can be confirmed\nbecause {because}");
    }

    fn text(&self) -> String {
        let catalog = self.catalog.as_ref().map(|name| format!("catalog {name}, flows ")).unwrap_or_default();
        let mut lines = vec![format!("{catalog}{}: {}", self.id, self.path)];
        let notes = self.notes.iter().map(|note| ("note", note.clone()));
        for (name, text) in self.because.iter().cloned().chain(notes) {
            // The text output labels this entry "lease loss". The JSON output must keep the key `doubt` for
            // compatibility.
            let name = if name == "doubt" { "lease loss" } else { name };
            let parts = text.split('\n').flat_map(wrapped);
            lines.extend(parts.enumerate().map(|(n, part)| format!("  {:<13} {part}", if n == 0 { name } else { "" })));
        }
        lines.join("\n")
    }
}

/// Wraps a sentence into lines of at most [`WIDTH`] characters.
fn wrapped(text: &str) -> Vec<String> {
    textwrap::wrap(text, show::wrapping(WIDTH)).into_iter().map(String::from).collect()
}

fn path(spec: &Spec) -> String {
    let qualifier = spec.source.settings().and_then(|source| source.qualifier());
    let qualifier = qualifier.map_or_else(String::new, |words| format!(" {words}"));
    format!("{}{qualifier} -> {} -> {}", spec.source.kind(), spec.codec.kind(), spec.sink.kind())
}

fn data(spec: &Spec, promise: FlowGuarantees) -> String {
    if !spec.source.capabilities().is_pushed {
        return format!("{}\nbecause {}", promise.replay, replay_because(spec, promise));
    }
    let (how_often, repeats) = match (promise.fencing, order(spec)) {
        (Fencing::Enforced, PositionOrder::Increasing | PositionOrder::Consecutive) => (
            "exactly once",
            "positions increase, so the records of a body that is sent again unchanged are dropped as repeats",
        ),
        (Fencing::Enforced, PositionOrder::Opaque) => {
            ("at least once", "repeated records are dropped only with `order: increasing`")
        }
        (Fencing::LeaseOnly, _) => {
            ("at least once", "this sink does not store the position with the data, so it may receive a record twice")
        }
    };
    format!(
        "{how_often}, if the sender retries each POST until it gets 204\nbecause the response is sent only \
         after the sink has the records; {repeats}"
    )
}

fn replay_because(spec: &Spec, promise: FlowGuarantees) -> String {
    match (spec.codec.position().map(Position::pointer), spec.sink.capabilities().position) {
        _ if spec.source.control_messages().acknowledges() => {
            "a message is answered only after the sink has its records, and the upstream must send the others again"
                .to_owned()
        }
        _ if spec.source.capabilities().drops_unread => {
            "the broker keeps no messages while the flow is disconnected".to_owned()
        }
        _ if spec.source.capabilities().acknowledges => {
            "each message is acknowledged only after the sink has its records, and the broker sends the others again"
                .to_owned()
        }
        (Some(at), PositionStore::Checkpoint) => format!(
            "each record has its position at {at:?}, and the position that the receiver has accepted is \
             saved in the cluster's store once a second"
        ),
        (_, PositionStore::Nowhere) => format!(
            "the {} sink stores no position, so a new holder cannot know where the previous one stopped",
            spec.sink.kind()
        ),
        (Some(at), _) if promise.replay == Replay::Depends => format!(
            "each record has its position at {at:?}, but {} does not use {{position}}; {}",
            position_settings(spec),
            match order(spec) {
                PositionOrder::Increasing | PositionOrder::Consecutive =>
                    "positions increase, so repeated records are dropped, and each record that the feed \
                     sends is stored exactly once",
                PositionOrder::Opaque =>
                    "positions are opaque, so repeated records are stored again, and each record that the \
                     feed sends is stored at least once",
            }
        ),
        (Some(at), _) => format!(
            "each record has its position at {at:?}, and the {} sink commits it together with \
             the data; a record without a position can be stored twice",
            spec.sink.kind()
        ),
        (None, _) if spec.has_position() => {
            format!("the {} source reports its own position, and resumes from the stored one", spec.source.kind())
        }
        (None, _) => {
            "the codec defines no position; set `codec: { ndjson: { position: POINTER } }` if the feed has one"
                .to_owned()
        }
    }
}

fn readers(one: bool) -> &'static str {
    if one {
        "the upstream accepts only one connection (`readers: one`), so the old holder must disconnect before \
         the new one connects"
    } else {
        "the upstream is assumed to accept several connections; set `source.readers: one` if it does not"
    }
}

fn lease_loss(on: OnLeaseLoss, spec: &Spec, promise: FlowGuarantees) -> String {
    let given = spec.supervision.on_lease_loss.is_some();
    let chosen = if given { "set in the document" } else { "by default" };
    match on {
        OnLeaseLoss::RideThrough => format!(
            "{on} ({chosen}): a holder that cannot reach the cluster keeps running the flow, and the sink \
             still checks its fencing token in every commit\ntwo holders may briefly read the feed, but only \
             one of them can store records"
        ),
        OnLeaseLoss::Stop => {
            let why = match (promise.fencing, promise.one_reader) {
                (Fencing::LeaseOnly, _) => "the sink cannot tell a stale holder from the current one",
                (Fencing::Enforced, true) => "the upstream accepts only one connection",
                (Fencing::Enforced, false) => "the document requires it",
            };
            format!(
                "{on} ({chosen}): a holder that cannot reach the cluster stops the flow before its session \
                 can expire, because {why}\nan outage of the cluster's store that lasts longer than the \
                 session TTL interrupts the feed"
            )
        }
    }
}

fn gaps(spec: &Spec) -> String {
    let timing = Timing::default();
    let session = format!("its session expires ({} with the default --session-ttl)", show::span(timing.ttl));
    let until = match spec.on_lease_loss() {
        OnLeaseLoss::RideThrough => {
            format!("the servers detect that its process is gone or, if they cannot, until {session}")
        }
        OnLeaseLoss::Stop => session,
    };
    let failover = format!("after its node dies, it has none until {until}, and another node connects");
    match spec.continuity.as_ref().map(|settings| settings.standby_window()) {
        None => format!("after a planned move, the feed has no reader for as long as a reconnect takes; {failover}"),
        Some(None) => format!("the feed keeps a reader during a planned move; {failover}"),
        Some(Some(_)) => format!(
            "the feed keeps a reader during a planned move; after its node dies, the records wait on the standby \
             until {until}"
        ),
    }
}

fn notes(spec: &Spec, promise: FlowGuarantees) -> Vec<String> {
    let mut notes = Vec::new();
    if promise.replay == Replay::Depends && !spec.source.capabilities().is_pushed {
        notes
            .push(format!("if the feed can resume from a position, put {{position}} into {}", position_settings(spec)));
    }
    if promise.replay == Replay::Resumes && spec.codec.position().map(Position::order) == Some(PositionOrder::Opaque) {
        notes.push(
            "positions are opaque: if the feed sends the record at {position} again, it is stored again; set \
             `position: { at: .., order: increasing }` if positions increase"
                .to_owned(),
        );
    }
    if promise.replay == Replay::FireAndForget && !spec.source.capabilities().keeps_position && spec.backfill.is_none()
    {
        notes.push(
            "records that the upstream sends while no node is connected are lost, because the feed cannot be resumed"
                .to_owned(),
        );
    }
    notes.extend(spec.each_table().iter().find_map(|flow| flow.shared_key_note()));
    notes.extend(continuity::notes(spec));
    notes.extend(spec.sink.settings().notes(spec));
    if let Some(linger) =
        spec.sink.linger().filter(|linger| !linger.is_zero() && !spec.source.capabilities().acknowledges)
    {
        let has_standby = spec.is_standby_mode();
        let after_crash = match promise.replay {
            _ if has_standby => "the standby stores those records",
            Replay::Resumes => "the next holder reads those records again",
            _ => "those records are lost unless the feed sends them again",
        };
        notes.push(format!(
            "`linger`: records wait in the node's memory for up to {} before they are written; if the node dies, \
             {after_crash}",
            show::span(linger)
        ));
    }
    notes.extend(source_notes(spec, promise));
    if spec.supervision.freshness.is_none() {
        notes.push(
            "`supervision.freshness` is not set, so a feed that is connected but sends nothing gets no warning"
                .to_owned(),
        );
    }
    notes
}

fn order(spec: &Spec) -> PositionOrder {
    spec.codec.position().map(Position::order).unwrap_or_default()
}

/// Returns the parts of the source where `{position}` can be used.
fn position_settings(spec: &Spec) -> &'static str {
    spec.source.settings().map_or("", |source| source.position_settings())
}

fn source_notes(spec: &Spec, promise: FlowGuarantees) -> Vec<String> {
    spec.source.settings().map(|source| source.notes(spec, promise.replay)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tenure_document::load::LoadedDocuments;

    use super::*;

    fn explained(sink: &str, codec: &str, source: &str, rest: &str) -> Explanation {
        let text = format!("id: a\nsource: {source}\ncodec: {codec}\nsink: {sink}\n{rest}\n");
        let all = LoadedDocuments::from_text("f", &text);
        assert_eq!(all.errors, []);
        explain(&all.flows[0].spec)
    }

    fn explanation(sink: &str, codec: &str, source: &str) -> String {
        explained(sink, codec, source, "").text()
    }

    fn single_spaced(text: &str) -> String {
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    const SQLITE: &str = "{ sqlite: { path: f.db, table: t } }";
    const SEQ: &str = "{ ndjson: { position: /seq } }";

    #[test]
    fn explain_promises_exactly_once_delivery_for_a_resumable_feed_with_a_database_sink() {
        let text = explanation(SQLITE, SEQ, "{ tcp: { address: \"h:1\", hello: \"{position}\" } }");
        assert!(text.starts_with("a: tcp -> ndjson -> sqlite\n  data          exactly once"), "{text}");
        assert!(single_spaced(&text).contains("freezes inside a transaction blocks every other writer"), "{text}");
        assert!(single_spaced(&text).contains("an SQLite file belongs to one machine"), "{text}");
        assert!(text.contains("ride_through (by default)"), "{text}");
        assert!(!single_spaced(&text).contains("does not use {position}"), "{text}");
    }

    #[test]
    fn explain_promises_only_at_least_once_delivery_if_the_upstream_is_not_sent_the_position() {
        let opaque = single_spaced(&explanation(SQLITE, SEQ, "{ websocket: { url: \"ws://h/\" } }"));
        assert!(opaque.contains("depends on the feed") && opaque.contains("stored at least once"), "{opaque}");
        assert!(opaque.contains("put {position} into the url or the hello"), "{opaque}");
        let rising = "{ ndjson: { position: { at: /seq, order: increasing } } }";
        let rising = single_spaced(&explanation(SQLITE, rising, "{ exec: { name: x } }"));
        assert!(
            rising.contains("depends on the feed")
                && rising.contains("each record that the feed sends is stored exactly once"),
            "{rising}"
        );
    }

    #[test]
    fn explain_promises_at_most_once_delivery_for_a_feed_that_cannot_resume() {
        let text = explanation("{ stdout: {} }", "{ lines: {} }", "{ tcp: { address: \"h:1\" } }");
        assert!(text.contains("at most once across a handover"), "{text}");
        assert!(
            text.contains("stop (by default)") && single_spaced(&text).contains("cannot tell a stale holder"),
            "{text}"
        );
    }

    #[test]
    fn explain_states_that_a_live_feed_survives_a_store_outage_unless_the_flow_is_strict() {
        for (readers, is_strict) in [("", false), (", readers: one", true)] {
            let text = single_spaced(&explanation(SQLITE, SEQ, &format!("{{ tcp: {{ address: \"h:1\" }}{readers} }}")));
            let (survives, loses) = text.split_once(" survives ").unwrap().1.split_once(" loses ").unwrap();
            assert!(
                survives.contains("a sink that is down") && loses.contains("during a move, a deployment"),
                "{text}"
            );
            assert_eq!(
                (survives.contains("the cluster's store"), loses.contains("the cluster's store")),
                (!is_strict, is_strict),
                "{text}"
            );
        }
    }

    const TCP: &str = "{ tcp: { address: \"h:1\" } }";

    #[test]
    fn explain_suggests_a_continuity_mode_for_a_live_feed() {
        let text = single_spaced(&explanation(SQLITE, SEQ, TCP));
        assert!(text.contains("or a rebalance (to prevent this, set continuity.mode: overlap)"), "{text}");
        assert!(text.contains("killed or frozen (to prevent this, set continuity.mode: standby)"), "{text}");
        assert!(text.contains("`continuity` requires a `position`"), "{text}");
        let text = single_spaced(&explanation(SQLITE, SEQ, "{ tcp: { address: \"h:1\" }, readers: one }"));
        assert!(text.contains("`continuity` cannot protect this flow") && !text.contains("set continuity"), "{text}");
        assert!(text.contains("(to prevent this, set backfill)"), "{text}");
    }

    #[test]
    fn explain_lists_the_disruptions_that_a_flow_survives_in_each_continuity_mode() {
        let sink = "{ sqlite: { path: f.db, table: t, on_conflict: skip, linger: 1s } }";
        for (mode, has_standby) in [("overlap", false), ("standby", true)] {
            let flow = explained(sink, "{ ndjson: {} }", TCP, &format!("continuity: {{ mode: {mode} }}"));
            let text = single_spaced(&flow.text());
            let survives = text.split_once(" survives ").unwrap().1.split_once(" loses ").unwrap().0;
            assert!(survives.contains("a move, a deployment") && text.contains("the table's unique key"), "{text}");
            assert!(!text.contains("at most once") && !text.contains("as long as a reconnect takes"), "{text}");
            assert_eq!(survives.contains("killed or frozen"), has_standby, "{text}");
            assert_eq!(text.contains("the standby stores those records"), has_standby, "{text}");
        }
    }

    fn with_key(columns: &str) -> String {
        let sink = format!("{{ sqlite: {{ path: f.db, table: t, on_conflict: skip, columns: {{ {columns} }} }} }}");
        let rest = "params: { name: a }\ncontinuity: { mode: overlap }";
        single_spaced(&explained(&sink, "{ ndjson: {} }", TCP, rest).text())
    }

    #[test]
    fn explain_notes_that_an_existing_table_must_provide_the_unique_key_if_none_is_declared() {
        let needs_table = |columns: &str| with_key(columns).contains("the key must come from an existing table");
        assert_eq!(["seq: /seq", "seq: { at: /seq, type: bigint unique }"].map(needs_table), [true, false]);
    }

    #[test]
    fn explain_warns_if_a_parameter_column_is_not_part_of_the_primary_key() {
        let text = with_key("feed: { param: name }, seq: { at: /seq, type: bigint primary key }");
        assert!(text.contains("note the key `seq` does not include the parameter column `feed`"), "{text}");
    }

    #[test]
    fn the_json_output_of_explain_lists_the_disruptions_that_a_flow_survives() {
        let sink = "{ sqlite: { path: f.db, table: t, on_conflict: skip } }";
        let flow = explained(sink, "{ ndjson: {} }", TCP, "continuity: { mode: overlap }");
        let json = serde_json::to_value(flow).unwrap();
        assert_eq!(json["promise"]["replay"], "fire_and_forget");
        assert_eq!(json["events"][4], serde_json::json!({ "event": "move", "survives": true }));
        assert_eq!(
            json["events"][6],
            serde_json::json!({ "event": "node_failure", "survives": false, "covered_by": "continuity.mode: standby" })
        );
    }

    #[test]
    fn explain_states_when_the_identity_of_a_postgres_server_is_verified() {
        let text = single_spaced(&explanation(
            "{ postgres: { url: { env: NOT_SET_HERE }, table: t } }",
            SEQ,
            "{ exec: { name: x } }",
        ));
        assert!(text.contains("the identity is verified only if `sslrootcert` is given"), "{text}");
    }

    #[test]
    fn explain_warns_if_the_source_does_not_use_the_position_placeholder() {
        let text = explanation(SQLITE, SEQ, "{ tcp: { address: \"h:1\" }, readers: one }");
        assert!(single_spaced(&text).contains("does not use {position}"), "{text}");
        assert!(single_spaced(&text).contains("because the upstream accepts only one connection"), "{text}");
    }

    #[test]
    fn explain_states_that_a_flow_with_the_bytes_codec_restarts_from_the_first_byte() {
        let source = "{ http: { url: \"https://h/\" }, finite: true }";
        for sink in ["{ http: { url: \"https://r/\" } }", "{ serve: { token: { env: T } } }"] {
            let text = single_spaced(&explanation(sink, "{ bytes: {} }", source));
            assert!(text.contains("from the first byte") && !text.contains("{position}"), "{text}");
        }
    }

    #[test]
    fn explain_promises_lossless_delivery_to_a_serve_sink_only_if_the_feed_can_resume() {
        let text = |source| single_spaced(&explanation("{ serve: { token: { env: T } } }", SEQ, source));
        assert!(text("{ exec: { name: x, hello: \"{position}\" } }").contains("no record is lost, if the reader"));
        assert!(text("{ exec: { name: x } }").contains("depends on the feed"));
    }

    #[test]
    fn an_ingest_source_is_exactly_once_only_with_a_database_sink_and_increasing_positions() {
        let rising = "{ ndjson: { position: { at: /seq, order: increasing } } }";
        for (sink, codec, how_often) in [
            (SQLITE, rising, "exactly"),
            (SQLITE, SEQ, "at least"),
            ("{ stdout: {} }", rising, "at least"),
            ("{ http: { url: \"https://h/\" } }", rising, "at least"),
        ] {
            let text = single_spaced(&explanation(sink, codec, "{ ingest: { token: { env: T } } }"));
            assert!(text.contains(&format!("data {how_often} once, if the sender retries")), "{text}");
        }
    }
}
