//! The list of feeds that a catalog reads. The rows change during a run, and the list's source can fail, stall, or
//! return wrong or incomplete rows before it recovers.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tenure_connector::row_reader::RowReader;
use tenure_document::{
    catalog::{ListError, RowSource},
    host::{Host, HostLocation, Zone},
    id::{FlowId, NodeName},
    list::RowList,
    moment::Rng,
};

use crate::{
    executor::{Executor, lock},
    time::Time,
};

/// The numbers of the feeds that may have a row. There are more of them than fit into one commit.
pub const FEEDS: Range<u64> = 100..180;
/// A string that every secret contains, so that unencrypted secrets can be found in the store.
pub const MARKER: &str = "MARKER";
/// The label of rows that must change nothing.
pub(super) const POISON: &str = "poison";

/// A host with this port has a link-local address, which no row may choose.
const METADATA_PORT: u16 = 3;

/// An upstream sends nothing to a flow that has this topic in its greeting, or as its label `topic`.
pub const SILENT_TOPIC: &str = "nothing";

/// How the source responds to a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Manner {
    Truthful,
    Fails,
    Stalls,
    Empty,
    /// This many rows are missing from the end of the list.
    Lacks(usize),
    /// The first two rows have no port.
    TwoBad,
    /// Half of the rows have no port. The others are valid, but have wrong values that must not be applied.
    HalfBad,
    /// The first row has no id.
    Nameless,
    /// The first row's id ends in a space, and a new customer brings thirty rows with invalid ids.
    InvalidIds,
    /// The first row appears twice, and another row has the ID of a flow that a user created.
    Clashes,
    /// All rows except the last have a port on which nothing listens.
    WrongPort,
    /// The list is correct, but a tenth of its feeds are silent, and a twentieth are down.
    SomeIdle,
}

fn is_silent(feed: u64) -> bool {
    feed.is_multiple_of(10)
}

fn is_down(feed: u64) -> bool {
    feed % 20 == 1
}

/// True if the feed sends records under [`Manner::SomeIdle`].
pub(super) fn is_working(feed: u64) -> bool {
    !is_silent(feed) && !is_down(feed)
}

/// A feed's row. A change of `key` restarts the flow, but a change of `label` does not.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Row {
    pub(super) key: u64,
    pub(super) label: u64,
}

/// The source's own record of a response that the catalog must count as a valid read.
pub(super) struct Answer {
    pub(super) at: Time,
    /// The flows that have no row in the response.
    pub(super) lacks: BTreeSet<FlowId>,
    /// The list is empty, or a row has no id.
    pub(super) needs_approval: bool,
}

/// The list's rows, the current behaviour of its source, and the responses that each server has received.
pub struct List {
    pub(super) rows: BTreeMap<u64, Row>,
    pub(super) manner: Manner,
    pub(super) answers: BTreeMap<NodeName, Vec<Answer>>,
    pub(super) dice: Rng,
}

/// Returns the ID of a feed's flow.
pub fn flow_id(feed: u64) -> FlowId {
    FlowId::new(&format!("f{feed}")).expect("a good id")
}

impl List {
    /// Creates a list with a row for every feed.
    pub fn new(dice: Rng) -> List {
        let rows = FEEDS.map(|feed| (feed, Row::default())).collect();
        List { rows, manner: Manner::Truthful, answers: BTreeMap::new(), dice }
    }

    fn answer(&mut self, to: &NodeName, at: Time) -> Result<RowList, ListError> {
        let row = |(n, row): (&u64, &Row)| json!({ "n": n, "port": 1, "key": format!("{MARKER}{}", row.key), "label": row.label });
        let mut rows: Vec<Value> = self.rows.iter().map(row).collect();
        let poisoned = |n: &Value, port: Option<u16>| json!({ "n": n, "port": port, "key": MARKER, "label": POISON });
        match self.manner {
            Manner::Truthful => (),
            Manner::Fails | Manner::Stalls => return Err("the source fails".into()),
            Manner::Empty => rows.clear(),
            Manner::Lacks(some) => rows.truncate(rows.len() - some),
            Manner::TwoBad => {
                rows.iter_mut()
                    .zip([None, Some(METADATA_PORT)])
                    .for_each(|(row, port)| *row = poisoned(&row["n"], port));
            }
            Manner::HalfBad => {
                rows.iter_mut()
                    .zip([None, Some(1)].into_iter().cycle())
                    .for_each(|(row, port)| *row = poisoned(&row["n"], port));
            }
            Manner::Nameless => rows[0]["n"] = Value::Null,
            Manner::InvalidIds => {
                rows[0]["n"] = json!(format!("{} ", rows[0]["n"]));
                rows.extend((0..30).map(|n| poisoned(&json!(format!("X{n}")), Some(1))));
            }
            Manner::Clashes => rows.extend([poisoned(&rows[0]["n"], Some(1)), poisoned(&json!("000"), Some(1))]),
            Manner::WrongPort => rows.iter_mut().rev().skip(1).for_each(|row| row["port"] = json!(2)),
            Manner::SomeIdle => {
                for (row, feed) in rows.iter_mut().zip(self.rows.keys().copied()) {
                    row["topic"] = json!(if is_silent(feed) { SILENT_TOPIC } else { "trades" });
                    row["port"] = json!(if is_down(feed) { 2 } else { 1 });
                }
            }
        }
        if self.manner != Manner::HalfBad {
            let feed = |n: &Value| n.as_u64().or_else(|| n.as_str()?.trim().parse().ok());
            let has: BTreeSet<u64> = rows.iter().filter_map(|row| feed(&row["n"])).collect();
            let lacks = FEEDS.filter(|n| !has.contains(n)).map(flow_id).collect();
            let needs_approval = rows.is_empty() || self.manner == Manner::Nameless;
            self.answers.entry(to.clone()).or_default().push(Answer { at, lacks, needs_approval });
        }
        let mut list = RowList::default();
        rows.iter().try_for_each(|row| list.push(row))?;
        Ok(list)
    }
}

/// Reads the list on behalf of one server.
pub struct ListReader {
    /// The executor that runs all tasks.
    pub executor: Arc<Executor>,
    /// None in a run without a catalog.
    pub list: Option<Arc<Mutex<List>>>,
    /// The server that reads the list.
    pub node: NodeName,
}

impl RowReader for ListReader {
    fn locate<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Option<HostLocation>> {
        let zone = if host.port() == Some(METADATA_PORT) { Zone::LinkLocal } else { Zone::Public };
        Box::pin(std::future::ready(Some(HostLocation { zone, is_allowed: zone == Zone::Public, is_own_port: false })))
    }

    fn read<'a>(&'a self, _: &'a RowSource) -> BoxFuture<'a, Result<RowList, ListError>> {
        Box::pin(async move {
            let list = self.list.as_ref().ok_or("this run has no list")?;
            let (manner, takes) = {
                let mut list = lock(list);
                (list.manner, list.dice.jitter(Duration::from_millis(800)))
            };
            if manner == Manner::Stalls {
                std::future::pending::<()>().await;
            }
            self.executor.sleep(takes).await;
            lock(list).answer(&self.node, self.executor.now())
        })
    }
}
