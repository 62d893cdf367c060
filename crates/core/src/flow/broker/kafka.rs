//! Tracks a flow's offsets in the partitions of a Kafka topic.

use std::{cmp::Ordering, collections::BTreeMap, fmt, ops::Range};

use serde::{Deserialize, Serialize};

use super::{BrokerLoss, direction, named_start, position_lost};
use crate::flow::{
    Reason,
    reason::Code,
    spec::{BrokerStart, KafkaSource},
};

/// Maximum number of partitions that one flow reads. Every commit stores the offsets of all of them.
const MAX_PARTITIONS: usize = 2_000;
/// Maximum number of partitions that the description of a loss lists.
const MAX_LISTED_PARTITIONS: usize = 20;
const POSITION_FORMS: &str =
    "must be earliest, latest, or the next offset to read in each partition, as in 0:1207,1:88";

/// The brokers' description of a topic.
#[derive(Clone, Debug)]
pub struct TopicState {
    /// The topic's ID, which changes when the topic is recreated. Kafka before 2.8 has none.
    pub id: Option<String>,
    /// The offsets that can be read in each of the flow's partitions.
    pub offsets: BTreeMap<i32, Range<i64>>,
}

/// A position in a topic. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TopicPosition {
    /// The next offset to read in each partition.
    pub next: BTreeMap<i32, i64>,
    /// See [`TopicState::id`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

/// Returns the partitions that a flow reads, in a topic that has `count` of them.
///
/// # Errors
/// Fails if there are none, or too many.
pub fn partitions(source: &KafkaSource, count: i32) -> Result<Vec<i32>, Reason> {
    let own: Vec<i32> = (0..count).filter(|partition| source.reads(*partition)).take(MAX_PARTITIONS + 1).collect();
    let problem = match own.len() {
        0 => "none of them belongs to the flow's `share`; use fewer shares".to_owned(),
        1..=MAX_PARTITIONS => return Ok(own),
        _ => format!("a flow can read at most {MAX_PARTITIONS}; split the topic with `share`"),
    };
    Err(Reason::new(Code::SourceFailed, format!("topic {} has {count} partitions, but {problem}", source.topic)))
}

impl TopicPosition {
    /// Parses the stored form, or a list such as `0:1207,1:88`.
    pub fn parse(text: &str) -> Option<TopicPosition> {
        let pair = |pair: &str| {
            let (partition, offset) = pair.split_once([':', '='])?;
            Some((partition.trim().parse().ok()?, offset.trim().parse().ok()?))
        };
        let position = match is_list(text) {
            true => TopicPosition { next: text.split(',').map(pair).collect::<Option<_>>()?, id: None },
            false => serde_json::from_str(text).ok()?,
        };
        position.next.iter().all(|(partition, offset)| *partition >= 0 && *offset >= 0).then_some(position)
    }

    /// Returns the position from which a flow continues in the topic.
    ///
    /// # Errors
    /// Fails with `position_lost` if the `stored` position does not belong to this topic.
    pub fn resume(source: &KafkaSource, stored: Option<&str>, topic: &TopicState) -> Result<TopicPosition, Reason> {
        if let Some(start) = stored.map_or(Some(source.start), named_start) {
            let first = |offsets: &Range<i64>| if start == BrokerStart::Latest { offsets.end } else { offsets.start };
            let next = topic.offsets.iter().map(|(partition, offsets)| (*partition, first(offsets))).collect();
            return Ok(TopicPosition { next, id: topic.id.clone() });
        }
        let parsed = TopicPosition::covering(stored.unwrap_or_default(), topic.offsets.keys().copied());
        let mut position = parsed.map_err(|problem| position_lost(format!("the position {problem}")))?;
        position.update(source, topic)?;
        Ok(position)
    }

    /// Parses a position. A user's list must name all `partitions`, because an omitted one would be read from its start.
    fn covering(text: &str, mut partitions: impl Iterator<Item = i32>) -> Result<TopicPosition, String> {
        let position = TopicPosition::parse(text).ok_or(POSITION_FORMS)?;
        match partitions.find(|partition| is_list(text) && !position.next.contains_key(partition)) {
            Some(partition) => {
                Err(format!("has no offset for partition {partition}; list all of the flow's partitions"))
            }
            None => Ok(position),
        }
    }

    /// Adds the topic's new partitions, which are read from offset 0 regardless of `start`.
    ///
    /// # Errors
    /// Fails with `position_lost` if the topic was recreated.
    pub fn update(&mut self, source: &KafkaSource, topic: &TopicState) -> Result<(), Reason> {
        if let Some((known, found)) = self.id.as_ref().zip(topic.id.as_ref()).filter(|(known, found)| known != found) {
            return Err(position_lost(format!(
                "topic {} was recreated, or belongs to another cluster: its ID is {found}, but the flow's offsets are \
                 for {known}",
                source.topic
            )));
        }
        self.id = self.id.take().or_else(|| topic.id.clone());
        for partition in topic.offsets.keys() {
            self.next.entry(*partition).or_insert(0);
        }
        Ok(())
    }

    /// Moves over the offsets that retention has deleted. Call this only when no fetched message is waiting.
    ///
    /// # Errors
    /// Fails without moving if there are such offsets, and the source has `on_gap: stop`.
    pub fn skip_deleted(&mut self, source: &KafkaSource, topic: &TopicState) -> Result<Option<BrokerLoss>, Reason> {
        let (mut after, mut ranges, mut count) = (self.clone(), Vec::new(), 0_u64);
        for (partition, offsets) in &topic.offsets {
            if let Some(next) = after.next.get_mut(partition).filter(|next| **next < offsets.start) {
                ranges.push(format!("{next} to {} of partition {partition}", offsets.start - 1));
                count = count.saturating_add(offsets.start.abs_diff(*next));
                *next = offsets.start;
            }
        }
        if ranges.is_empty() {
            return Ok(None);
        }
        if ranges.len() > MAX_LISTED_PARTITIONS {
            let more = ranges.split_off(MAX_LISTED_PARTITIONS).len();
            ranges.push(format!("and those of {more} more partitions"));
        }
        let loss = BrokerLoss {
            detail: format!(
                "topic {} deleted the offsets {} before the flow read them",
                source.topic,
                ranges.join(", ")
            ),
            count: Some(count),
            position_before: Some(self.to_string()),
            position_after: Some(after.to_string()),
        };
        let loss = loss.allowed_by(source.on_gap)?;
        *self = after;
        Ok(Some(loss))
    }

    /// Moves a partition forward to `next`. Returns false if it was there already.
    pub fn advance(&mut self, partition: i32, next: i64) -> bool {
        self.next.get_mut(&partition).filter(|known| **known < next).map(|known| *known = next).is_some()
    }

    /// Checks that retention explains why a broker has rejected the offset of a partition. `topic` must be newer than
    /// that rejection.
    ///
    /// # Errors
    /// Fails with `position_lost` if the offset was beyond the partition's end.
    pub fn check_rejected(&self, source: &KafkaSource, partition: i32, topic: &TopicState) -> Result<(), Reason> {
        let (name, next) = (&source.topic, self.next.get(&partition).copied().unwrap_or(0));
        let offsets = topic.offsets.get(&partition).cloned().unwrap_or_default();
        if next < offsets.start {
            return Ok(());
        }
        Err(position_lost(format!(
            "the broker rejected offset {next} of partition {partition} of topic {name}, which ends at {}; the \
             partition may have been truncated or recreated",
            offsets.end
        )))
    }

    /// Returns the number of offsets between this position and the ends of the flow's partitions.
    pub fn lag(&self, topic: &TopicState) -> u64 {
        let behind = |(partition, offsets): (&i32, &Range<i64>)| {
            u64::try_from(offsets.end.saturating_sub(*self.next.get(partition)?)).ok()
        };
        topic.offsets.iter().filter_map(behind).fold(0, u64::saturating_add)
    }
}

fn is_list(text: &str) -> bool {
    !text.trim_start().starts_with('{')
}

impl fmt::Display for TopicPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

/// See [`SourceSettings::check_position`](crate::flow::spec::SourceSettings::check_position).
pub(crate) fn check_seek(source: &KafkaSource, text: &str, current: Option<&str>) -> Result<Option<Ordering>, String> {
    if let Some(start) = named_start(text) {
        return Ok(Some(direction(start)));
    }
    let mut current = current.and_then(TopicPosition::parse).map(|it| it.next).unwrap_or_default();
    current.retain(|partition, _| source.reads(*partition));
    let wanted = TopicPosition::covering(text, current.keys().copied())?.next;
    let moves = |order| current.iter().any(|(partition, next)| wanted.get(partition).unwrap_or(&0).cmp(next) == order);
    Ok(match (moves(Ordering::Less), moves(Ordering::Greater)) {
        (true, true) => None,
        (true, false) => Some(Ordering::Less),
        (false, true) => Some(Ordering::Greater),
        (false, false) => (!current.is_empty()).then_some(Ordering::Equal),
    })
}
