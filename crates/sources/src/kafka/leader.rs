//! The requests that a flow sends to the leader of some of its partitions.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use kafka_protocol::{
    ResponseError,
    messages::{
        BrokerId, FetchRequest, ListOffsetsRequest, OffsetForLeaderEpochRequest, TopicName,
        fetch_request::{FetchPartition, FetchTopic},
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_response::MetadataResponseTopic,
        offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
    },
};
use tenure_document::flow::{Reason, broker_position::kafka::TopicPosition};
use uuid::Uuid;

use super::{
    batches::FetchedBatches,
    connection::KafkaConnection,
    metadata::{check, describe},
};
use crate::broker_rules::kafka::{EpochEnd, LeaderEpochs, TopicRules};

/// How long a broker may hold a fetch while there are no new messages.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause that a broker's quota can impose between two fetches.
const MAX_THROTTLE_DELAY: Duration = Duration::from_secs(60);
/// The replica ID of a client that is not a broker.
const CONSUMER: BrokerId = BrokerId(-1);
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;
/// The versions of `OffsetForLeaderEpoch` that a consumer may send. They exist from Kafka 2.3.
const EPOCH_VERSIONS: RangeInclusive<i16> = 3..=4;

/// The facts about a topic whose change requires new connections.
#[derive(Clone, PartialEq)]
pub(super) struct TopicShape {
    name: TopicName,
    pub(super) id: Option<Uuid>,
    partitions: usize,
}

impl TopicShape {
    pub(super) fn of(name: &str, topic: &MetadataResponseTopic) -> TopicShape {
        TopicShape {
            name: TopicName(name.to_owned().into()),
            id: Some(topic.topic_id).filter(|id| !id.is_nil()),
            partitions: topic.partitions.len(),
        }
    }
}

pub(super) struct LedPartition {
    pub(super) number: i32,
    /// The leader's epoch, which is sent from Kafka 2.1. A broker that is no longer the leader rejects it, instead of
    /// responding from a stale log. So does a broker that has been elected again, and may have lost messages.
    pub(super) epoch: i32,
    /// The offset of the next fetch.
    pub(super) next: i64,
}

#[derive(Clone, Copy)]
pub(super) enum LogEnd {
    Start,
    /// The start of the oldest open transaction, or else the end of the log.
    Committed,
    Written,
}

/// Why the flow has to discover its topic again.
pub(super) enum TopicChange {
    /// The topic has other partitions, or another ID, or an unavailable partition has returned.
    Shape,
    /// The broker does not have the requested offset of this partition.
    OutOfRange(i32),
    /// A partition probably has another leader. This is the error to report if that is not the cause.
    Leader(Reason),
}

/// The result of one round of requests.
#[derive(Default)]
pub(super) struct LeaderUpdate {
    /// Whether the broker has responded to a fetch.
    pub(super) is_fetch: bool,
    pub(super) fetched: Vec<FetchedBatches>,
    /// The end of each partition, including open transactions.
    pub(super) ends: Vec<(i32, i64)>,
    pub(super) change: Option<TopicChange>,
}

pub(super) struct PartitionLeader {
    pub(super) connection: KafkaConnection,
    pub(super) topic: TopicShape,
    /// Never empty.
    pub(super) partitions: Vec<LedPartition>,
    /// The pause that the broker has requested before the next fetch.
    pub(super) throttle: Duration,
}

impl PartitionLeader {
    /// Returns an offset for each partition, in the order of `self.partitions`.
    pub(super) async fn offsets(&mut self, end: LogEnd) -> Result<Vec<(i32, i64)>, Reason> {
        // These timestamps stand for the earliest and the latest offset.
        let (timestamp, isolation_level) = match end {
            LogEnd::Start => (-2, READ_COMMITTED),
            LogEnd::Committed => (-1, READ_COMMITTED),
            LogEnd::Written => (-1, READ_UNCOMMITTED),
        };
        let wanted = |it: &LedPartition| {
            let partition = ListOffsetsPartition::default().with_partition_index(it.number);
            partition.with_current_leader_epoch(it.epoch).with_timestamp(timestamp)
        };
        let partitions = self.partitions.iter().map(wanted).collect();
        let request =
            ListOffsetsRequest::default().with_replica_id(CONSUMER).with_isolation_level(isolation_level).with_topics(
                vec![ListOffsetsTopic::default().with_name(self.topic.name.clone()).with_partitions(partitions)],
            );
        let response = self.connection.call(2..=7, &request).await?;
        let found: BTreeMap<_, _> =
            response.topics.iter().flat_map(|it| &it.partitions).map(|it| (it.partition_index, it)).collect();
        let offset = |partition: &LedPartition| {
            let missing = || self.connection.invalid(format!("it has no offset for partition {}", partition.number));
            let found = found.get(&partition.number).ok_or_else(missing)?;
            check(found.error_code, &self.topic.name, &self.connection)?;
            if found.offset < 0 { Err(missing()) } else { Ok((partition.number, found.offset)) }
        };
        self.partitions.iter().map(offset).collect()
    }

    /// Returns the epochs that `position` is checked against, or nothing if the broker does not support that check.
    pub(super) async fn epochs(
        &mut self,
        position: Option<&TopicPosition>,
    ) -> Result<BTreeMap<i32, LeaderEpochs>, Reason> {
        let (mut epochs, mut wanted) = (BTreeMap::new(), Vec::new());
        if self.connection.version::<OffsetForLeaderEpochRequest>(EPOCH_VERSIONS).is_none() {
            return Ok(epochs);
        }
        for &LedPartition { number: partition, epoch: current, .. } in self.partitions.iter().filter(|it| it.epoch >= 0)
        {
            epochs.insert(partition, LeaderEpochs { current, checked: None });
            if let Some(leader_epoch) = position.and_then(|it| it.epoch_to_check(partition, current)) {
                let request = OffsetForLeaderPartition::default().with_partition(partition);
                wanted.push(request.with_current_leader_epoch(current).with_leader_epoch(leader_epoch));
            }
        }
        if wanted.is_empty() {
            return Ok(epochs);
        }
        let topic = OffsetForLeaderTopic::default().with_topic(self.topic.name.clone()).with_partitions(wanted);
        let request = OffsetForLeaderEpochRequest::default().with_replica_id(CONSUMER).with_topics(vec![topic]);
        let response = self.connection.call(EPOCH_VERSIONS, &request).await?;
        for found in response.topics.iter().flat_map(|it| &it.partitions) {
            match ResponseError::try_from_code(found.error_code) {
                // A service may list the request without offering it to consumers.
                Some(
                    ResponseError::UnsupportedVersion
                    | ResponseError::UnsupportedForMessageFormat
                    | ResponseError::ClusterAuthorizationFailed,
                ) => continue,
                _ => check(found.error_code, &self.topic.name, &self.connection)?,
            }
            // Both values are -1 if the log has no epochs, as in the old message formats.
            if let Some(leader) = epochs.get_mut(&found.partition)
                && found.leader_epoch >= 0
                && found.end_offset >= 0
            {
                leader.checked = Some(EpochEnd { epoch: found.leader_epoch, offset: found.end_offset });
            }
        }
        Ok(epochs)
    }

    /// True if the topic has new partitions, or was recreated.
    pub(super) async fn has_topic_changed(&mut self) -> Result<bool, Reason> {
        let (_, topic) = describe(&mut self.connection, &self.topic.name).await?;
        Ok(TopicShape::of(&self.topic.name, &topic) != self.topic)
    }

    /// Fetches about `max_bytes`. A broker sends a larger batch if it is the first one.
    pub(super) async fn fetch(&mut self, max_bytes: i32) -> Result<LeaderUpdate, Reason> {
        if !self.throttle.is_zero() {
            tokio::time::sleep(self.throttle).await;
        }
        // From version 13, a fetch names the topic by its ID, so it cannot read a recreated topic.
        let (request, newest) = (self.fetch_request(max_bytes), if self.topic.id.is_some() { 13 } else { 12 });
        let response = self.connection.call(4..=newest, &request).await?;
        check(response.error_code, &self.topic.name, &self.connection)?;
        self.throttle = Duration::from_millis(response.throttle_time_ms.max(0) as u64).min(MAX_THROTTLE_DELAY);
        let mut found: BTreeMap<_, _> =
            response.responses.into_iter().flat_map(|it| it.partitions).map(|it| (it.partition_index, it)).collect();
        let (mut update, mut served) = (LeaderUpdate { is_fetch: true, ..LeaderUpdate::default() }, 0);
        for (index, partition) in self.partitions.iter_mut().enumerate() {
            let Some(data) = found.remove(&partition.number) else { continue };
            if let Err(reason) = check(data.error_code, &self.topic.name, &self.connection) {
                update.change = Some(match ResponseError::try_from_code(data.error_code) {
                    Some(ResponseError::OffsetOutOfRange) => TopicChange::OutOfRange(partition.number),
                    Some(error) if error.is_retriable() => TopicChange::Leader(reason),
                    _ => return Err(reason),
                });
                continue;
            }
            update.ends.push((partition.number, data.high_watermark));
            let aborted =
                data.aborted_transactions.iter().flatten().map(|it| (it.first_offset, it.producer_id.0)).collect();
            let batches = FetchedBatches::new(partition.number, data.records.unwrap_or_default(), aborted);
            let batches = batches.map_err(|error| self.connection.invalid(error))?;
            if batches.end > partition.next {
                partition.next = batches.end;
                served = if update.fetched.is_empty() { index + 1 } else { served };
                update.fetched.push(batches);
            }
        }
        // The broker fills a response in the order of the request, so each partition must have its turn to be the first.
        self.partitions.rotate_left(served);
        Ok(update)
    }

    fn fetch_request(&self, max_bytes: i32) -> FetchRequest {
        let partitions = self.partitions.iter().map(|partition| {
            let wanted = FetchPartition::default().with_partition(partition.number).with_fetch_offset(partition.next);
            wanted.with_current_leader_epoch(partition.epoch).with_partition_max_bytes(max_bytes)
        });
        let mut topic = FetchTopic::default().with_topic(self.topic.name.clone()).with_partitions(partitions.collect());
        topic.topic_id = self.topic.id.unwrap_or_default();
        FetchRequest::default()
            .with_isolation_level(READ_COMMITTED)
            .with_max_wait_ms(FETCH_TIMEOUT.as_millis() as i32)
            .with_min_bytes(1)
            .with_max_bytes(max_bytes)
            .with_topics(vec![topic])
    }
}
