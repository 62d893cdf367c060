//! Describes what can be verified about a flow that reads from a message broker.

use std::collections::BTreeMap;

use tenure_document::flow::{
    Spec,
    broker_position::{kafka::TopicPosition, nats::StreamPosition},
    spec::{Column, KafkaSource, MetaName},
};

/// A flow that reads from a broker.
#[derive(Clone, PartialEq, Debug)]
pub struct BrokerFlow {
    /// The columns that identify a row's message, or the reason why there are none.
    pub columns: Result<OffsetColumns, &'static str>,
    /// The source, if it has partitions.
    kafka: Option<KafkaSource>,
}

/// The columns that identify the message from which a row came.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OffsetColumns {
    /// The `{ meta: offset }` column.
    pub offset: String,
    /// The `{ meta: partition }` column. A NATS stream has none, and counts as partition 0.
    pub partition: Option<String>,
    /// How to recognise a message that was stored twice.
    pub repeats: RepeatEvidence,
}

/// Distinguishes a message that was stored twice from a message that holds several records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepeatEvidence {
    /// The user has declared that each message holds one record, by passing the offset column to `--sequence`.
    SingleRecords,
    /// The rows of one delivery have the same value in this `{ meta: received_at }` column, even after a replay.
    ArrivalTime(String),
    /// The two cannot be distinguished.
    Nothing,
}

/// A summary of the rows of one partition that have the same value in the `--per` column.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartitionTally {
    /// The value of the `--per` column.
    pub group: Option<String>,
    /// The partition, unless the rows have none.
    pub partition: Option<i64>,
    /// The highest offset. Rows without an offset have a tally of their own, in which this is `None`.
    pub last: Option<i64>,
    /// The number of offsets with several arrival times, if those are the evidence, and otherwise with several rows.
    pub repeated: i64,
    /// The lowest of those offsets.
    pub first_repeated: Option<i64>,
}

impl BrokerFlow {
    /// Returns `None` for any other kind of source. `sequence` is the column that `--sequence` names.
    pub(crate) fn of(spec: &Spec, sequence: Option<&str>) -> Option<BrokerFlow> {
        let source = Some(spec.source.capabilities()).filter(|source| source.keeps_position)?;
        let column = |meta| {
            let mut columns = spec.sink.table()?.columns.iter();
            columns.find(|(_, it)| matches!(it, Column::Meta(it) if it.meta == meta)).map(|(name, _)| name.clone())
        };
        let kafka = spec.source.get::<KafkaSource>().cloned();
        let columns = match (column(MetaName::Offset), column(MetaName::Partition)) {
            _ if !source.metadata.contains(&MetaName::Offset) => {
                Err("MQTT messages have no offsets; if the records are numbered, check them with --sequence")
            }
            (None, _) | (_, None) if kafka.is_some() => {
                Err("add the columns `{ meta: partition }` and `{ meta: offset }`")
            }
            (None, _) => Err("add a column `{ meta: offset }`"),
            (Some(offset), partition) => {
                let repeats = match sequence == Some(&offset) {
                    true => RepeatEvidence::SingleRecords,
                    false => column(MetaName::ReceivedAt).map_or(RepeatEvidence::Nothing, RepeatEvidence::ArrivalTime),
                };
                Ok(OffsetColumns { offset, partition, repeats })
            }
        };
        Some(BrokerFlow { columns, kafka })
    }

    /// True unless the partition belongs to another `share` of the topic.
    pub(crate) fn reads(&self, partition: i64) -> bool {
        self.kafka.as_ref().is_none_or(|source| i32::try_from(partition).is_ok_and(|it| source.reads(it)))
    }

    /// True if the flow reads only a part of its topic, or several partitions, which have no common order.
    pub(crate) fn is_partitioned(&self, position: &str) -> bool {
        self.kafka.as_ref().is_some_and(|source| source.share.is_some()) || self.next_offsets(position).len() > 1
    }

    /// Returns the first unread offset of each partition in a stored position.
    pub(crate) fn next_offsets(&self, position: &str) -> BTreeMap<i64, i64> {
        if self.kafka.is_some() {
            let next = TopicPosition::parse(position).into_iter().flat_map(|it| it.next);
            return next.map(|(partition, offset)| (partition.into(), offset)).collect();
        }
        StreamPosition::parse(position)
            .map(|it| (0, 1_i64.saturating_add_unsigned(it.sequence())))
            .into_iter()
            .collect()
    }
}

impl OffsetColumns {
    /// Returns the column of arrival times, if it is the evidence for repeats.
    pub(crate) fn arrival(&self) -> Option<&String> {
        if let RepeatEvidence::ArrivalTime(column) = &self.repeats { Some(column) } else { None }
    }

    /// Returns the names of all columns that the check reads.
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        [Some(&self.offset), self.partition.as_ref(), self.arrival()].into_iter().flatten()
    }
}
