//! Tracks a flow's offsets in the partitions of a Kafka topic.
//!
//! An offset alone does not identify a message, because a replica that becomes the leader with a shorter log reuses
//! offsets. Each election starts a new *leader epoch*, and each batch names the epoch in which it was written. The flow
//! stores that epoch, and asks a later leader where the epoch ends in its log (KIP-320).

use std::{cmp::Ordering, collections::BTreeMap, fmt, ops::Range};

use serde::{Deserialize, Serialize};

use super::{BrokerLoss, MAX_BROKER_POSITION_BYTES, direction, named_start, position_lost};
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
    /// The epochs of each partition whose leader reports them.
    pub epochs: BTreeMap<i32, LeaderEpochs>,
    /// The flow's other partitions, each with the reason why it cannot be read. Their positions stay as they are.
    pub unavailable: BTreeMap<i32, Reason>,
}

impl TopicState {
    /// Returns the warning for a flow that reads only some of its partitions.
    pub fn warning(&self) -> Option<String> {
        let (first, list) = (self.unavailable.values().next()?, listed_partitions(self.unavailable.keys()));
        Some(format!(
            "the flow cannot read {list} and keeps trying; it reads the other partitions, and its lag covers only \
             those: {}",
            first.detail
        ))
    }
}

/// What the leader of a partition reports about its epochs.
#[derive(Clone, Copy, Debug)]
pub struct LeaderEpochs {
    /// The leader's own epoch.
    pub current: i32,
    /// The response for [`TopicPosition::epoch_to_check`], if there is such an epoch and the leader can locate it.
    pub checked: Option<EpochEnd>,
}

/// The end of an epoch in a leader's log.
#[derive(Clone, Copy, Debug)]
pub struct EpochEnd {
    /// The requested epoch, or the latest earlier one if the log has nothing from the requested epoch.
    pub epoch: i32,
    /// The offset after the epoch's last message.
    pub offset: i64,
}

/// A position in a topic. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TopicPosition {
    /// The next offset to read in each partition.
    pub next: BTreeMap<i32, i64>,
    /// See [`TopicState::id`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    /// The latest known leader epoch of a partition, and the offset at which the flow entered that epoch. The offsets
    /// from there to `next` were written in that epoch.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    epochs: BTreeMap<i32, (i32, i64)>,
}

/// The position after a loss, with the loss's [`BrokerLoss::detail`] and [`BrokerLoss::count`].
type Correction = (TopicPosition, String, Option<u64>);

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
    fn without_epochs(next: BTreeMap<i32, i64>, id: Option<String>) -> TopicPosition {
        TopicPosition { next, id, epochs: BTreeMap::new() }
    }

    /// Parses the stored form, or a list such as `0:1207,1:88`.
    pub fn parse(text: &str) -> Option<TopicPosition> {
        let pair = |pair: &str| {
            let (partition, offset) = pair.split_once([':', '='])?;
            Some((partition.trim().parse().ok()?, offset.trim().parse().ok()?))
        };
        let position = match is_list(text) {
            true => TopicPosition::without_epochs(text.split(',').map(pair).collect::<Option<_>>()?, None),
            false => serde_json::from_str(text).ok()?,
        };
        let is_valid = position.next.iter().all(|(partition, offset)| *partition >= 0 && *offset >= 0)
            && position.epochs.values().all(|(epoch, entered)| *epoch >= 0 && *entered >= 0);
        is_valid.then_some(position)
    }

    /// Returns the position from which a flow continues in the topic.
    ///
    /// # Errors
    /// Fails with `position_lost` if the `stored` position does not belong to this topic. A flow without offsets also
    /// fails if a partition is unavailable, because that partition's start or end would be unknown.
    pub fn resume(source: &KafkaSource, stored: Option<&str>, topic: &TopicState) -> Result<TopicPosition, Reason> {
        if let Some(start) = stored.map_or(Some(source.start), named_start) {
            if let Some(Reason { code, detail }) = topic.unavailable.values().next() {
                return Err(Reason::new(*code, format!("{detail}; a flow needs all of its partitions to start")));
            }
            let first = |offsets: &Range<i64>| if start == BrokerStart::Latest { offsets.end } else { offsets.start };
            let next = topic.offsets.iter().map(|(partition, offsets)| (*partition, first(offsets))).collect();
            return Ok(TopicPosition::without_epochs(next, topic.id.clone()));
        }
        let partitions = topic.offsets.keys().chain(topic.unavailable.keys()).copied();
        let parsed = TopicPosition::covering(stored.unwrap_or_default(), partitions);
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

    /// Returns the epoch whose end must be requested from a leader with the epoch `current`, if an election has taken
    /// place since then.
    pub fn epoch_to_check(&self, partition: i32, current: i32) -> Option<i32> {
        self.epochs.get(&partition).map(|(epoch, _)| *epoch).filter(|epoch| *epoch < current)
    }

    /// Moves to offsets from which the leaders' logs can be read, and returns the loss that has made this necessary.
    /// Call this until it returns `None`, and only when no fetched message is waiting.
    ///
    /// # Errors
    /// Fails without moving if there is a loss, and the source has `on_gap: stop`.
    pub fn reconcile(&mut self, source: &KafkaSource, topic: &TopicState) -> Result<Option<BrokerLoss>, Reason> {
        let Some((after, detail, count)) =
            self.rewind_truncated(source, topic).or_else(|| self.skip_deleted(source, topic))
        else {
            self.adopt_current_epochs(topic);
            return Ok(None);
        };
        let (position_before, position_after) = (Some(self.to_string()), Some(after.to_string()));
        let loss = BrokerLoss { detail, count, position_before, position_after }.allowed_by(source.on_gap)?;
        *self = after;
        Ok(Some(loss))
    }

    /// Returns the offset from which the leader's log differs from what the flow has passed, if there is one.
    fn divergence(&self, partition: i32, leader: &LeaderEpochs) -> Option<i64> {
        let (epoch, end) = (self.epoch_to_check(partition, leader.current)?, leader.checked?);
        let (next, (_, entered)) = (*self.next.get(&partition)?, *self.epochs.get(&partition)?);
        // A leader that has missed the entire epoch may have older messages at its offsets, which the flow has not read.
        let common = if end.epoch < epoch { end.offset.min(entered) } else { end.offset };
        (common < next).then_some(common)
    }

    fn rewind_truncated(&self, source: &KafkaSource, topic: &TopicState) -> Option<Correction> {
        let (mut after, mut ranges) = (self.clone(), Vec::new());
        for (partition, leader) in &topic.epochs {
            if let Some(common) = self.divergence(*partition, leader) {
                ranges.push(format!("{common} to {} of partition {partition}", self.next[partition] - 1));
                after.next.insert(*partition, common);
                after.epochs.insert(*partition, (leader.current, common));
            }
        }
        let detail = format!(
            "topic {} was truncated in a leader election, and has lost the offsets {}, which the flow had passed, and \
             any later ones; other messages now use these offsets",
            source.topic,
            listed(ranges)?
        );
        // Only the former leader knew how many messages the flow had not read yet.
        Some((after, detail, None))
    }

    fn skip_deleted(&self, source: &KafkaSource, topic: &TopicState) -> Option<Correction> {
        let (mut after, mut ranges, mut count) = (self.clone(), Vec::new(), 0_u64);
        for (partition, offsets) in &topic.offsets {
            if let Some(next) = after.next.get_mut(partition).filter(|next| **next < offsets.start) {
                ranges.push(format!("{next} to {} of partition {partition}", offsets.start - 1));
                count = count.saturating_add(offsets.start.abs_diff(*next));
                *next = offsets.start;
                // The epoch may end before the new offset, which would look like a truncation.
                after.epochs.remove(partition);
            }
        }
        let detail =
            format!("topic {} deleted the offsets {} before the flow read them", source.topic, listed(ranges)?);
        Some((after, detail, Some(count)))
    }

    /// Gives an epoch to each offset that the flow has not reached by reading, for example after a seek. The current
    /// epoch cannot end before an offset that the log already has.
    fn adopt_current_epochs(&mut self, topic: &TopicState) {
        for (partition, leader) in &topic.epochs {
            if let Some((next, offsets)) = self.next.get(partition).zip(topic.offsets.get(partition))
                && (1..=offsets.end).contains(next)
            {
                self.epochs.entry(*partition).or_insert((leader.current, *next));
            }
        }
    }

    /// Notes the leader epoch of a batch that ends at the offset `last`, before the flow advances over its messages. A
    /// negative epoch means that the batch has none.
    pub fn enter_batch(&mut self, partition: i32, epoch: i32, last: i64) {
        let Some(next) = self.next.get(&partition).copied().filter(|next| *next <= last) else { return };
        if epoch < 0 {
            self.epochs.remove(&partition);
        } else if self.epochs.get(&partition).is_none_or(|(known, _)| *known != epoch) {
            self.epochs.insert(partition, (epoch, next));
        }
    }

    /// Moves a partition forward to `next`. Returns false if it was there already.
    pub fn advance(&mut self, partition: i32, next: i64) -> bool {
        self.next.get_mut(&partition).filter(|known| **known < next).map(|known| *known = next).is_some()
    }

    /// Checks that retention or an election explains why a broker has rejected the offset of a partition. `topic` must
    /// be newer than that rejection.
    ///
    /// # Errors
    /// Fails with `position_lost` if the offset was beyond the partition's end.
    pub fn check_rejected(&self, source: &KafkaSource, partition: i32, topic: &TopicState) -> Result<(), Reason> {
        let (name, next) = (&source.topic, self.next.get(&partition).copied().unwrap_or(0));
        let offsets = topic.offsets.get(&partition).cloned().unwrap_or_default();
        let divergence = topic.epochs.get(&partition).and_then(|leader| self.divergence(partition, leader));
        if next < offsets.start || divergence.is_some() || topic.unavailable.contains_key(&partition) {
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

/// Joins the descriptions of ranges of offsets. Returns `None` if there are none.
fn listed(mut ranges: Vec<String>) -> Option<String> {
    if ranges.len() > MAX_LISTED_PARTITIONS {
        let more = ranges.split_off(MAX_LISTED_PARTITIONS).len();
        ranges.push(format!("and those of {more} more partitions"));
    }
    (!ranges.is_empty()).then(|| ranges.join(", "))
}

fn listed_partitions<'p>(partitions: impl ExactSizeIterator<Item = &'p i32>) -> String {
    let (count, shown) = (partitions.len(), Vec::from_iter(partitions.take(MAX_LISTED_PARTITIONS).map(i32::to_string)));
    match count {
        1 => format!("partition {}", shown[0]),
        ..=MAX_LISTED_PARTITIONS => format!("the partitions {}", shown.join(", ")),
        _ => format!("{count} partitions, such as {}", shown.join(", ")),
    }
}

fn is_list(text: &str) -> bool {
    !text.trim_start().starts_with('{')
}

impl fmt::Display for TopicPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = serde_json::to_string(self);
        // Checkpoints and seeks rely on this limit. The offsets alone always fit.
        if text.as_ref().is_ok_and(|text| text.len() > MAX_BROKER_POSITION_BYTES) {
            text = serde_json::to_string(&TopicPosition::without_epochs(self.next.clone(), self.id.clone()));
        }
        f.write_str(&text.map_err(|_| fmt::Error)?)
    }
}

/// Removes the epochs from a user's position. They belong to the offsets that the flow reported, so with edited offsets
/// they would look like a truncation.
pub(crate) fn seek_position(text: &str) -> String {
    match TopicPosition::parse(text).filter(|position| !position.epochs.is_empty()) {
        Some(position) => TopicPosition::without_epochs(position.next, position.id).to_string(),
        None => text.to_owned(),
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
