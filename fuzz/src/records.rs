//! What the store gives back, and what nodes tell each other: keys, records, reports.

use serde::{Serialize, de::DeserializeOwned};
use tenure_control::{
    cluster_state::{ClusterState, CoordinatorRecord, Fact},
    flow_status::HolderStage,
    mirror::Absorb,
    store_entry::{
        Assignment, ClusterRecord, Cordon, Desired, Flow, FormerDocument, InboxOrder, Node, Outcome, Phase, Purpose,
        StopRecord, Why,
    },
};
use tenure_document::{
    flow::Document,
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::{Holder, Token},
};
use tenure_node::{
    records::{KeyKind, decode, decode_watch, encode, keys},
    status::{FlowReport, NodeReport, Rates, Statuses},
};
use tenure_store::{Change, Entry, Key};

use crate::draw::Draw;

/// A key names one thing, and that thing has that key.
pub(crate) fn store_key(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Some(kind) = keys::parse(text) else { return };
    let written: Key = match kind {
        KeyKind::Flow(id) => keys::flow(&id),
        KeyKind::Node(name) => keys::node(&name),
        KeyKind::Cordon(name) => keys::cordon(&name),
        KeyKind::Assignment(id) => keys::assignment(&id),
        KeyKind::StopRecord(id) => keys::stop_record(&id),
        KeyKind::Order(node, id) => {
            assert!(text.starts_with(keys::inbox(&node).as_ref()));
            keys::order(&node, &id)
        }
        KeyKind::Leadership => keys::LEADERSHIP.into(),
        KeyKind::Cluster => keys::CLUSTER.into(),
        KeyKind::Catalog(name) => keys::catalog(&name),
        KeyKind::Sync(name) => keys::sync(&name),
        KeyKind::Sealing => keys::SEALING.into(),
        KeyKind::Holds => keys::HOLDS.into(),
        KeyKind::Revocations => keys::REVOCATIONS.into(),
        KeyKind::Gateway(name) => keys::gateway(&name),
    };
    assert_eq!(written.as_ref(), text);
    let covered = decode_watch::cluster_state_prefixes().iter().any(|prefix| text.starts_with(prefix.as_ref()));
    assert!(covered || text.starts_with("inbox/"), "nobody watches {text}");
}

/// The kinds of records, by a key of each.
const KEYS: [&str; 8] = ["flow/a", "node/a", "cordon/a", "assign/a", "verdict/a", "inbox/n/a", "office", "cluster"];

/// A record of any kind.
pub(crate) fn store_record(data: &[u8]) {
    let mut draw = Draw::new(data);
    let kind = draw.below(KEYS.len());
    let bytes = draw.rest();
    let read = match kind {
        0 => again::<Flow>(bytes),
        1 => again::<Node>(bytes),
        2 => again::<Cordon>(bytes),
        3 => again::<Assignment>(bytes),
        4 => again::<StopRecord>(bytes),
        5 => again::<InboxOrder>(bytes),
        6 => again::<CoordinatorRecord>(bytes),
        _ => again::<ClusterRecord>(bytes),
    };
    let at = tenure_store::Revision(3);
    let entry = Entry { key: KEYS[kind].into(), value: bytes.to_vec().into(), created: at, modified: at, lease: None };
    let is_order = kind == 5;
    let fact = decode_watch::fact(&entry);
    let is_readable = fact.as_ref().map(|fact| !matches!(fact, Fact::Unreadable(_)));
    assert_eq!(is_readable, (!is_order).then_some(read), "no record is skipped");
    let mut unreadable = decode_watch::UnreadableOrders::new();
    assert_eq!(decode_watch::inbox_input(Change::Put(entry), &mut unreadable).is_some(), read && is_order);
    assert_eq!(unreadable.is_empty(), read || !is_order);
    if let Some(fact) = fact {
        let mut cluster_state = ClusterState::default();
        cluster_state.absorb(fact.clone());
        let once = cluster_state.clone();
        cluster_state.absorb(fact);
        assert_eq!(cluster_state, once, "told twice is told once");
    }
}

fn again<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(bytes: &[u8]) -> bool {
    let Ok(record) = decode::<T>(bytes) else { return false };
    let written = encode(&record);
    assert_eq!(decode::<T>(&written).as_ref(), Ok(&record));
    // A record of another version is never taken for one of this.
    let other = [b"2 ", &written[2..]].concat();
    assert!(decode::<T>(&other).is_err());
    true
}

/// Reports, one per line, in the order in which they come.
pub(crate) fn status_push(data: &[u8]) {
    let mut statuses = Statuses::default();
    let mut now = Moment(1000);
    for line in data.split(|b| *b == b'\n') {
        let Ok(push) = serde_json::from_slice::<NodeReport>(line) else { continue };
        let written = serde_json::to_vec(&push).expect("news is plain data");
        assert_eq!(serde_json::from_slice::<NodeReport>(&written).ok().as_ref(), Some(&push));
        now = Moment(now.0 + 1000);
        let before: Vec<Option<Token>> =
            push.flows.iter().map(|f| statuses.flow(&f.flow).map(|t| t.report.token)).collect();
        let changed = statuses.receive(now, push.clone(), |_| ()).changed;
        assert!(changed.iter().all(|id| push.flows.iter().any(|f| f.flow == *id)), "only what was named has changed");
        assert!(statuses.receive(now, push.clone(), |_| ()) == Default::default(), "the same push again is no news");
        if !push.complete && push.gone.is_empty() {
            for (flow, before) in push.flows.iter().zip(before) {
                let after = statuses.flow(&flow.flow).map(|told| told.report.token);
                assert!(before <= after, "a lesser token does not overwrite a greater one");
            }
        }
        for flow in &push.flows {
            if let Some(told) = statuses.flow(&flow.flow) {
                assert!(told.since <= told.received_at && told.to_reported_status(now).fresh);
                let _age = told.last_record_age(Moment(u64::MAX));
            }
        }
        assert!(!statuses.is_silent(&push.node, push.session, now));
    }
}

fn document() -> Document {
    let json = r#"{"id":"a","source":{"tcp":{"address":"h:1"}},"codec":{"lines":{}},"sink":{"stdout":{}}}"#;
    serde_json::from_str(json).expect("a document")
}

pub(crate) fn key_seeds() -> Vec<Vec<u8>> {
    KEYS.map(|key| key.as_bytes().to_vec()).to_vec()
}

pub(crate) fn record_seeds() -> Vec<Vec<u8>> {
    let (n1, n2) = (NodeName::new("n1").expect("a name"), NodeName::new("n2").expect("a name"));
    let (session, at) = (SessionId(7), Revision(9));
    let flow = Flow {
        requested_node: Some(n1.clone()),
        desired: Desired::Suspended,
        former_documents: vec![FormerDocument { document: document().into(), until: at }],
        ..Flow::new(document())
    };
    let node = Node {
        holder: Holder(u128::MAX),
        boot: "b".to_owned(),
        data_dir_id: "h".to_owned(),
        api: "h:1".to_owned(),
        peer: Some("h:2".to_owned()),
        runs_flows: true,
        labels: [("zone".to_owned(), "eu".to_owned())].into(),
        capacity: Some(5),
        leaving: true,
        suspected: false,
        self_check: None,
        features: Default::default(),
        version: "1".to_owned(),
        lease: 3,
    };
    let first = Assignment::first(
        n1.clone(),
        session,
        1,
        Purpose::Run,
        at,
        Why::HolderGone { node: n2.clone(), timed_out: false, has_died: false },
    );
    let phase = Phase::Leaving { to: n2, to_session: session, why: Why::Requested };
    let assignment = Assignment { phase, ..first };
    let verdict = StopRecord { outcome: Outcome::Terminated, generation: at, token: Token::first(1, 2), forced: true };
    let order = InboxOrder { assignment: assignment.clone(), flow: flow.clone() };
    let records = [
        encode(&flow),
        encode(&node),
        encode(&Cordon::Draining),
        encode(&assignment),
        encode(&verdict),
        encode(&order),
        encode(&CoordinatorRecord { node: n1, session }),
        encode(&ClusterRecord { id: "c".to_owned(), lineage: 1, loss: None, began_sealed: true }),
    ];
    records.iter().enumerate().map(|(kind, record)| [&[kind as u8], &record[..]].concat()).collect()
}

pub(crate) fn news_seeds() -> Vec<Vec<u8>> {
    let flow = |epoch, stage| FlowReport {
        flow: FlowId::new("a").expect("an id"),
        token: Token::first(1, epoch),
        stage,
        reason: None,
        problems: Default::default(),
        last_error: None,
        rates: Rates { bytes_per_second: 1.5, bytes: 7, ..Rates::default() },
        last_record_age_ms: Some(5),
        open_for_ms: Some(60_000),
        lag: None,
        data: None,
        position: None,
    };
    let push = |number, complete, flows| NodeReport {
        time: None,
        node: NodeName::new("n1").expect("a name"),
        session: SessionId(7),
        number,
        complete,
        flows,
        facts: Vec::new(),
        gone: Vec::new(),
        confirms: number == 2,
        backlogs: None,
    };
    let pushes = [
        push(1, false, vec![flow(2, HolderStage::Running)]),
        push(2, false, vec![flow(1, HolderStage::Waiting), flow(2, HolderStage::Ended)]),
        push(3, true, Vec::new()),
    ];
    let lines = pushes.map(|push| serde_json::to_vec(&push).expect("plain data"));
    vec![lines.join(&b'\n'), lines[0].clone()]
}
