//! A flow's offsets in the partitions of a Kafka topic.

use std::{cmp::Ordering, collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::{InvalidPosition, MAX_BROKER_POSITION_BYTES, direction, named_start};
use crate::flow::spec::KafkaSource;

const POSITION_FORMS: &str =
    "must be earliest, latest, or the next offset to read in each partition, as in 0:1207,1:88";

/// A position in a topic. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TopicPosition {
    /// The next offset to read in each partition.
    pub next: BTreeMap<i32, i64>,
    /// The topic's ID, which changes when the topic is recreated. Kafka before 2.8 has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The latest known leader epoch of a partition, and the offset at which the flow entered that epoch. The offsets
    /// from there to `next` were written in that epoch.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub epochs: BTreeMap<i32, (i32, i64)>,
}

impl TopicPosition {
    /// Creates a position that knows no leader epoch.
    pub fn without_epochs(next: BTreeMap<i32, i64>, id: Option<String>) -> TopicPosition {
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

    /// Parses a position. A user's list must name all `partitions`, because an omitted one would be read from its start.
    pub fn covering(text: &str, mut partitions: impl Iterator<Item = i32>) -> Result<TopicPosition, InvalidPosition> {
        let position = TopicPosition::parse(text).ok_or(InvalidPosition::Malformed(POSITION_FORMS))?;
        match partitions.find(|partition| is_list(text) && !position.next.contains_key(partition)) {
            Some(partition) => Err(InvalidPosition::MissingPartition(partition)),
            None => Ok(position),
        }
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
pub(crate) fn check_seek(
    source: &KafkaSource,
    text: &str,
    current: Option<&str>,
) -> Result<Option<Ordering>, InvalidPosition> {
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
