//! Generates the flows of a run, and their feeds.

use std::time::Duration;

use tenure_document::{
    flow::{Document, Spec},
    id::FlowId,
    moment::Rng,
};
use tenure_node::read_model::ClusterSnapshot;

use crate::upstream::{Class, Feed, Numbering};

/// The number of databases that the flows write to.
pub(super) const SINKS: usize = 2;
/// One in this many flows has a sink without a fence.
const UNFENCED_ONE_IN: usize = 25;
/// One in this many flows has the sink option `linger`.
const LINGERING_ONE_IN: usize = 7;

/// Returns flow number `n` and its feed. With `is_packed`, its sink has `commits: packed`.
pub(super) fn flow(n: usize, is_packed: bool, dice: &mut Rng) -> (Spec, Feed) {
    let class = match dice.below(10) {
        0 | 1 => Class::Forgets,
        2 | 3 => Class::Overlaps(1 + dice.below(20)),
        _ => Class::Resumes,
    };
    let alone = dice.below(5) == 0;
    // Most feeds send records often, and one in five is quiet.
    let every = Duration::from_millis(match dice.below(5) {
        0 => 15_000 + dice.below(25_000),
        _ => 400 + dice.below(10_000),
    });
    let first = Duration::from_millis(1_000 + dice.below(5_000));
    // A feed that cannot resume gets no invalid record, because the checks do not know which records it has delivered.
    let poison = (class != Class::Forgets && dice.below(8) == 0).then(|| 1 + dice.below(30));
    // Even a feed that cannot resume is sent the position, so that no feed is live. Separate runs test live feeds.
    let hello = r#","hello":"FROM {position}""#;
    let readers = if alone { r#","readers":"one""# } else { "" };
    let position = r#""position":{"at":"/n","order":"increasing"}"#;
    let sink = dice.below(SINKS as u64);
    let linger = if n % LINGERING_ONE_IN == 1 { r#","linger":"300ms""# } else { "" };
    let commits = if is_packed { r#","commits":"packed""# } else { "" };
    let text = format!(
        r#"{{"id":"f{n:03}","source":{{"tcp":{{"address":"up:1"{hello}}}{readers}}},"codec":{{"ndjson":{{{position}}}}},
            "sink":{{"postgres":{{"url":{{"env":"DB{sink}"}},"table":"t","columns":{{"n":"/n"}}{linger}{commits}}}}}}}"#
    );
    let feed = Feed {
        class,
        numbering: Numbering::Consecutive,
        alone,
        unfenced: false,
        every,
        first,
        poison,
        is_acknowledged: false,
        broadcast: None,
    };
    if n % UNFENCED_ONE_IN == UNFENCED_ONE_IN / 2 {
        // The `stdout` sink stores no position, so this flow cannot resume.
        let text = format!(
            r#"{{"id":"f{n:03}","source":{{"tcp":{{"address":"up:1"}}}},"codec":{{"ndjson":{{}}}},"sink":{{"stdout":{{}}}}}}"#
        );
        return (document(&text), Feed { class: Class::Forgets, alone: false, unfenced: true, poison: None, ..feed });
    }
    (document(&text), feed)
}

pub(super) fn document(text: &str) -> Spec {
    let document: Document = serde_json::from_str(text).expect("a flow document");
    document.check().expect("a good flow document")
}

pub(super) fn relabelled(spec: &Spec, n: usize) -> Option<Spec> {
    let mut document = spec.document().clone();
    document.labels.insert("again".to_owned(), n.to_string());
    document.check().ok()
}

/// Returns true if the flow exists and no user has requested that it stop.
pub(super) fn is_to_run(snapshot: &ClusterSnapshot, flow: &FlowId) -> bool {
    snapshot.records().flows.get(flow).is_some_and(|flow| flow.value.desired.outcome().is_none())
}
