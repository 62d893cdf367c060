//! The user's list of feeds: it changes, and its source lies, stalls, shrinks and comes back.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tenure_codec::list::RowList;
use tenure_core::{
    catalog::RowSource,
    id::{FlowId, NodeName},
    moment::Rng,
};
use tenure_pipeline::row_reader::RowReader;

use crate::{
    executor::{Executor, lock},
    time::Time,
};

/// The numbers of the feeds that may have a row: more than fit into a commit.
pub const FEEDS: Range<u64> = 100..180;
/// Every secret has it.
pub const MARKER: &str = "MARKER";
/// The label of rows that must change nothing.
pub(super) const POISON: &str = "poison";

/// How the source answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Manner {
    Truthful,
    Fails,
    Stalls,
    Empty,
    /// So many of the last rows are missing.
    Lacks(usize),
    /// The first two rows have no port.
    TwoBad,
    /// Half of the rows have none, and the others are wrong.
    HalfBad,
    /// The first row has no id.
    Nameless,
    /// The first row's id ends in a space, and a new customer brings thirty rows with invalid ids.
    InvalidIds,
    /// The first row comes twice, and one row has the id of a flow that a person wrote.
    Clashes,
    /// Nobody listens where the rows point, except for the last row.
    WrongPort,
}

/// A feed's row: what restarts it when it changes, and what does not.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Row {
    pub(super) key: u64,
    pub(super) label: u64,
}

/// An answer that has to count, as the source knows it.
pub(super) struct Answer {
    pub(super) at: Time,
    /// The flows that it shows to have no row.
    pub(super) lacks: BTreeSet<FlowId>,
    /// The list is empty, or a row has no id.
    pub(super) needs_approval: bool,
}

/// See the module's head.
pub struct List {
    pub(super) rows: BTreeMap<u64, Row>,
    pub(super) manner: Manner,
    pub(super) answers: BTreeMap<NodeName, Vec<Answer>>,
    pub(super) dice: Rng,
}

/// The flow of a feed.
pub fn flow_id(feed: u64) -> FlowId {
    FlowId::new(&format!("f{feed}")).expect("a good id")
}

impl List {
    /// With a row for every feed.
    pub fn new(dice: Rng) -> List {
        let rows = FEEDS.map(|feed| (feed, Row::default())).collect();
        List { rows, manner: Manner::Truthful, answers: BTreeMap::new(), dice }
    }

    fn answer(&mut self, to: &NodeName, at: Time) -> Result<RowList, String> {
        let row = |(n, row): (&u64, &Row)| json!({ "n": n, "port": 1, "key": format!("{MARKER}{}", row.key), "label": row.label });
        let mut rows: Vec<Value> = self.rows.iter().map(row).collect();
        let poisoned = |n: &Value, port: Option<u16>| json!({ "n": n, "port": port, "key": MARKER, "label": POISON });
        match self.manner {
            Manner::Truthful => (),
            Manner::Fails | Manner::Stalls => return Err("the source fails".to_owned()),
            Manner::Empty => rows.clear(),
            Manner::Lacks(some) => rows.truncate(rows.len() - some),
            Manner::TwoBad => rows[..2].iter_mut().for_each(|row| *row = poisoned(&row["n"], None)),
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

/// A server's way to the list.
pub struct ListReader {
    /// The heap.
    pub executor: Arc<Executor>,
    /// None in a run without a catalog.
    pub list: Option<Arc<Mutex<List>>>,
    /// Who reads.
    pub node: NodeName,
}

impl RowReader for ListReader {
    fn read<'a>(&'a self, _: &'a RowSource) -> BoxFuture<'a, Result<RowList, String>> {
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
