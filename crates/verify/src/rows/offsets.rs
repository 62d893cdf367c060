//! Checks the rows of broker flows by their offsets. Missing offsets prove nothing: filters, compaction and transaction
//! markers all advance a position without a row.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckedRows, count};
use crate::{
    broker::{OffsetColumns, PartitionTally, RepeatEvidence},
    finding::{Finding, some_of},
    target::DocumentedFlow,
};

const NOT_CHECKED: &str = "rows were not checked for repeats or compared with the fence's position";

/// The first unread offsets, by flow and partition.
type NextOffsets<'a> = BTreeMap<&'a str, BTreeMap<i64, i64>>;

impl<'a> CheckedRows<'a> {
    /// Reports rows beyond the stored offsets, messages that were stored twice, and whatever could not be checked.
    pub fn judge_offsets(&self, partitions: &[PartitionTally]) -> Vec<Finding> {
        let (mut findings, mut next, columns) = (Vec::new(), NextOffsets::new(), self.table.offset_columns());
        let mut skipped: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
        let mut skip = |flow: &'a str, what, why| skipped.entry((what, why)).or_default().extend([flow]);
        for (known, broker) in self.table.flows.iter().filter_map(|it| Some((it, it.broker.as_ref()?))) {
            match &broker.columns {
                Err(why) => skip(&known.id, "rows were not checked by offset", *why),
                Ok(own) if Some(own) != columns => {
                    skip(&known.id, NOT_CHECKED, "the table's flows use different `meta` columns")
                }
                Ok(_) => next.extend([(&*known.id, broker.next_offsets(self.position(known).unwrap_or_default()))]),
            }
        }
        for tally in partitions {
            let Some((known, columns)) = self.writer_of(tally).zip(columns) else { continue };
            let Some(offsets) = next.get(&*known.id) else { continue };
            let Some((partition, last)) = tally.partition.zip(tally.last) else {
                skip(&known.id, "rows without an offset were not checked", "they may be older than the `meta` columns");
                continue;
            };
            let Some(unread) = offsets.get(&partition) else {
                skip(&known.id, NOT_CHECKED, "the fence has no offset for their partition or stream");
                continue;
            };
            if tally.repeated > 0 && columns.repeats == RepeatEvidence::Nothing {
                let why = "a message may hold several records; add a column `{ meta: received_at }`, or pass the offset \
                    column to --sequence if each message holds one record";
                skip(&known.id, "rows that share an offset may or may not be duplicates", why);
            }
            let found = self.violations(columns, tally, (partition, last), *unread);
            findings.extend(found.map(|it| it.unless(self.excuse(known, partition, &next)).of(&known.id)));
        }
        findings.extend(skipped.into_iter().map(|((what, why), flows)| {
            Finding::unchecked("not_compared", &self.table.name, format!("{what}: {}", some_of(flows, "flow")), why)
        }));
        findings
    }

    /// True if the partitions identify the flow of every row, so that no check needs a `--per` column.
    pub fn is_split_by_partition(&self, partitions: &[PartitionTally]) -> bool {
        self.table.sequence.is_none()
            && !partitions.is_empty()
            && partitions.iter().all(|it| self.writer_of(it).is_some())
    }

    fn writer_of(&self, tally: &PartitionTally) -> Option<&'a DocumentedFlow> {
        if let Some(flow) = self.flow_of(tally.group.as_deref()) {
            return self.table.known(flow);
        }
        let partition = tally.partition.filter(|_| self.table.per.is_none() && !self.has_other_writers)?;
        let mut readers = self.table.flows.iter().filter(|it| it.broker.as_ref().is_none_or(|it| it.reads(partition)));
        readers.next().filter(|_| readers.next().is_none())
    }

    fn violations(
        &self,
        columns: &OffsetColumns,
        tally: &PartitionTally,
        (partition, last): (i64, i64),
        unread: i64,
    ) -> impl Iterator<Item = Finding> {
        let place = format!("{}.{}", self.table.name, columns.offset);
        let within = columns.partition.as_ref().map(|_| format!(" in partition {partition}")).unwrap_or_default();
        let remedy = "a writer bypassed the fence, or the fence row was rolled back";
        let beyond = (last >= unread).then(|| {
            let what = format!("the rows{within} go up to offset {last}, but the flow resumes at offset {unread}");
            Finding::violation("past_the_fence", &place, what, remedy)
        });
        let repeated = tally.first_repeated.filter(|_| columns.repeats != RepeatEvidence::Nothing).map(|first| {
            let messages = count(tally.repeated, "message");
            let what = format!("{messages}{within} stored more than once, the first at offset {first}");
            Finding::violation("duplicate", &place, what, remedy)
        });
        beyond.into_iter().chain(repeated)
    }

    /// Returns a legitimate reason why a partition may have been read twice.
    fn excuse(&self, known: &DocumentedFlow, partition: i64, next: &NextOffsets<'_>) -> Option<&'static str> {
        let was_rewound = |flow: &str| self.fences.get(flow).is_some_and(|fence| fence.origin > 0);
        if was_rewound(&known.id) {
            return Some(
                "the flow was rewound or started again from scratch, and tenure_gaps does not show to which offset",
            );
        }
        // A position keeps the partitions of a former `share`, until the position is discarded.
        let mut others = next.iter().filter(|(flow, _)| self.table.per.is_none() && **flow != known.id);
        let was_shared = others.any(|(flow, offsets)| offsets.contains_key(&partition) || was_rewound(flow));
        was_shared.then_some("another flow of this table may have read the partition before its `share` changed")
    }

    /// Returns a legitimate reason why numbers in a broker flow's `--sequence` column may be missing.
    pub(super) fn broker_excuse_for_holes(&self, known: &DocumentedFlow) -> Option<&'static str> {
        let broker = known.broker.as_ref()?;
        if self.rejected.get(&known.id).is_some_and(|rejected| rejected.losses > 0) {
            Some("the broker lost messages before the flow read them; see `tenure flow history`")
        } else if !known.resumes {
            Some("an MQTT broker drops messages without notice if they have QoS 0, or if its queue is full")
        } else {
            broker
                .is_partitioned(self.position(known)?)
                .then_some("they may be in a partition that the flow has not read that far")
        }
    }
}
