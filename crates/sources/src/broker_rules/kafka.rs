//! Tracks a flow's offsets in the partitions of a Kafka topic.
//!
//! An offset alone does not identify a message, because a replica that becomes the leader with a shorter log reuses
//! offsets. Each election starts a new *leader epoch*, and each batch names the epoch in which it was written. The flow
//! stores that epoch, and asks a later leader where the epoch ends in its log (KIP-320).

use std::{collections::BTreeMap, ops::Range};

use tenure_document::flow::{
    Reason,
    broker_position::{kafka::TopicPosition, named_start},
    reason::Code,
    spec::{BrokerStart, KafkaSource},
};
use tenure_flow_rules::broker::BrokerLoss;

use super::position_lost;

/// Maximum number of partitions that one flow reads. Every commit stores the offsets of all of them.
const MAX_PARTITIONS: usize = 2_000;
/// Maximum number of partitions that the description of a loss lists.
const MAX_LISTED_PARTITIONS: usize = 20;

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
    /// The response for [`TopicRules::epoch_to_check`], if there is such an epoch and the leader can locate it.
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

/// Moves a [`TopicPosition`] through its topic.
pub trait TopicRules {
    /// Returns the position from which a flow continues in the topic.
    ///
    /// # Errors
    /// Fails with `position_lost` if the `stored` position does not belong to this topic. A flow without offsets also
    /// fails if a partition is unavailable, because that partition's start or end would be unknown.
    fn resume(source: &KafkaSource, stored: Option<&str>, topic: &TopicState) -> Result<TopicPosition, Reason>;

    /// Adds the topic's new partitions, which are read from offset 0 regardless of `start`.
    ///
    /// # Errors
    /// Fails with `position_lost` if the topic was recreated.
    fn update(&mut self, source: &KafkaSource, topic: &TopicState) -> Result<(), Reason>;

    /// Returns the epoch whose end must be requested from a leader with the epoch `current`, if an election has taken
    /// place since then.
    fn epoch_to_check(&self, partition: i32, current: i32) -> Option<i32>;

    /// Moves to offsets from which the leaders' logs can be read, and returns the loss that has made this necessary.
    /// Call this until it returns `None`, and only when no fetched message is waiting.
    ///
    /// # Errors
    /// Fails without moving if there is a loss, and the source has `on_gap: stop`.
    fn reconcile(&mut self, source: &KafkaSource, topic: &TopicState) -> Result<Option<BrokerLoss>, Reason>;

    /// Notes the leader epoch of a batch that ends at the offset `last`, before the flow advances over its messages. A
    /// negative epoch means that the batch has none.
    fn enter_batch(&mut self, partition: i32, epoch: i32, last: i64);

    /// Moves a partition forward to `next`. Returns false if it was there already.
    fn advance(&mut self, partition: i32, next: i64) -> bool;

    /// Checks that retention or an election explains why a broker has rejected the offset of a partition. `topic` must
    /// be newer than that rejection.
    ///
    /// # Errors
    /// Fails with `position_lost` if the offset was beyond the partition's end.
    fn check_rejected(&self, source: &KafkaSource, partition: i32, topic: &TopicState) -> Result<(), Reason>;

    /// Returns the number of offsets between this position and the ends of the flow's partitions.
    fn lag(&self, topic: &TopicState) -> u64;
}

impl TopicRules for TopicPosition {
    fn resume(source: &KafkaSource, stored: Option<&str>, topic: &TopicState) -> Result<TopicPosition, Reason> {
        if let Some(start) = stored.map_or(Some(source.start), named_start) {
            if let Some(Reason { code, detail, .. }) = topic.unavailable.values().next() {
                return Err(Reason::new(*code, format!("{detail}; a flow needs all of its partitions to start")));
            }
            let first = |offsets: &Range<i64>| if start == BrokerStart::Latest { offsets.end } else { offsets.start };
            let next = topic.offsets.iter().map(|(partition, offsets)| (*partition, first(offsets))).collect();
            return Ok(TopicPosition::without_epochs(next, topic.id.clone()));
        }
        let partitions = topic.offsets.keys().chain(topic.unavailable.keys()).copied();
        let parsed = TopicPosition::covering(stored.unwrap_or_default(), partitions);
        let mut position = parsed.map_err(|problem| position_lost(problem.to_string()))?;
        position.update(source, topic)?;
        Ok(position)
    }

    fn update(&mut self, source: &KafkaSource, topic: &TopicState) -> Result<(), Reason> {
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

    fn epoch_to_check(&self, partition: i32, current: i32) -> Option<i32> {
        self.epochs.get(&partition).map(|(epoch, _)| *epoch).filter(|epoch| *epoch < current)
    }

    fn reconcile(&mut self, source: &KafkaSource, topic: &TopicState) -> Result<Option<BrokerLoss>, Reason> {
        let Some((after, detail, count)) =
            rewind_truncated(self, source, topic).or_else(|| skip_deleted(self, source, topic))
        else {
            adopt_current_epochs(self, topic);
            return Ok(None);
        };
        let (position_before, position_after) = (Some(self.to_string()), Some(after.to_string()));
        let loss = BrokerLoss { detail, count, position_before, position_after }.allowed_by(source.on_gap)?;
        *self = after;
        Ok(Some(loss))
    }

    fn enter_batch(&mut self, partition: i32, epoch: i32, last: i64) {
        let Some(next) = self.next.get(&partition).copied().filter(|next| *next <= last) else { return };
        if epoch < 0 {
            self.epochs.remove(&partition);
        } else if self.epochs.get(&partition).is_none_or(|(known, _)| *known != epoch) {
            self.epochs.insert(partition, (epoch, next));
        }
    }

    fn advance(&mut self, partition: i32, next: i64) -> bool {
        self.next.get_mut(&partition).filter(|known| **known < next).map(|known| *known = next).is_some()
    }

    fn check_rejected(&self, source: &KafkaSource, partition: i32, topic: &TopicState) -> Result<(), Reason> {
        let (name, next) = (&source.topic, self.next.get(&partition).copied().unwrap_or(0));
        let offsets = topic.offsets.get(&partition).cloned().unwrap_or_default();
        let divergence = topic.epochs.get(&partition).and_then(|leader| divergence(self, partition, leader));
        if next < offsets.start || divergence.is_some() || topic.unavailable.contains_key(&partition) {
            return Ok(());
        }
        Err(position_lost(format!(
            "the broker rejected offset {next} of partition {partition} of topic {name}, which ends at {}; the \
             partition may have been truncated or recreated",
            offsets.end
        )))
    }

    fn lag(&self, topic: &TopicState) -> u64 {
        let behind = |(partition, offsets): (&i32, &Range<i64>)| {
            u64::try_from(offsets.end.saturating_sub(*self.next.get(partition)?)).ok()
        };
        topic.offsets.iter().filter_map(behind).fold(0, u64::saturating_add)
    }
}

/// Returns the offset from which the leader's log differs from what the flow has passed, if there is one.
fn divergence(position: &TopicPosition, partition: i32, leader: &LeaderEpochs) -> Option<i64> {
    let (epoch, end) = (position.epoch_to_check(partition, leader.current)?, leader.checked?);
    let (next, (_, entered)) = (*position.next.get(&partition)?, *position.epochs.get(&partition)?);
    // A leader that has missed the entire epoch may have older messages at its offsets, which the flow has not read.
    let common = if end.epoch < epoch { end.offset.min(entered) } else { end.offset };
    (common < next).then_some(common)
}

fn rewind_truncated(position: &TopicPosition, source: &KafkaSource, topic: &TopicState) -> Option<Correction> {
    let (mut after, mut ranges) = (position.clone(), Vec::new());
    for (partition, leader) in &topic.epochs {
        if let Some(common) = divergence(position, *partition, leader) {
            ranges.push(format!("{common} to {} of partition {partition}", position.next[partition] - 1));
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

fn skip_deleted(position: &TopicPosition, source: &KafkaSource, topic: &TopicState) -> Option<Correction> {
    let (mut after, mut ranges, mut count) = (position.clone(), Vec::new(), 0_u64);
    for (partition, offsets) in &topic.offsets {
        if let Some(next) = after.next.get_mut(partition).filter(|next| **next < offsets.start) {
            ranges.push(format!("{next} to {} of partition {partition}", offsets.start - 1));
            count = count.saturating_add(offsets.start.abs_diff(*next));
            *next = offsets.start;
            // The epoch may end before the new offset, which would look like a truncation.
            after.epochs.remove(partition);
        }
    }
    let detail = format!("topic {} deleted the offsets {} before the flow read them", source.topic, listed(ranges)?);
    Some((after, detail, Some(count)))
}

/// Gives an epoch to each offset that the flow has not reached by reading, for example after a seek. The current
/// epoch cannot end before an offset that the log already has.
fn adopt_current_epochs(position: &mut TopicPosition, topic: &TopicState) {
    for (partition, leader) in &topic.epochs {
        if let Some((next, offsets)) = position.next.get(partition).zip(topic.offsets.get(partition))
            && (1..=offsets.end).contains(next)
        {
            position.epochs.entry(*partition).or_insert((leader.current, *next));
        }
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
