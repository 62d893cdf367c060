//! Reads a Kafka topic from several leaders at once, and follows new partitions and new leaders.

use std::{
    collections::{BTreeSet, VecDeque},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tenure_codec::{
    conversion::{ConversionError, split_envelope},
    decoder::{BrokerFacts, HeaderVisitor, MessageMetadata},
    record::Position,
};
use tenure_connector::source::{MessageContent, MessageSource, ProblemChange, SourceMessage};
use tenure_document::flow::{
    Reason,
    broker_position::kafka::TopicPosition,
    reason::Code,
    spec::{KafkaSource, Tombstones},
};
use tenure_flow_rules::broker::BrokerLoss;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::{
    MAX_BATCH_FACTOR,
    batches::FetchedBatches,
    leader::{LeaderUpdate, LogEnd, PartitionLeader, TopicChange},
    records::KafkaRecord,
    schema_ids::SchemaIds,
    topic::{AdvertisedBroker, DiscoveredTopic, TopicQuery, discover},
};
use crate::{
    broker::{BrokerOpening, failed},
    broker_data::InvalidBrokerData,
    broker_rules::kafka::{TopicRules, TopicState},
    registry::SchemaLoader,
};

/// How often the topic is checked for new partitions, and for its lag while the sink is blocked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The total size of one fetch from every leader, in bytes. No fetch is started while more than this is queued.
const FETCH_BYTES: usize = 2 * 1024 * 1024;
/// The time that the brokers get to agree on a new leader.
const REDISCOVERY_DELAY: Duration = Duration::from_millis(200);
/// How often the flow checks whether an unavailable partition can be read again.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// If more errors than this are blamed on new leaders within one [`CHECK_INTERVAL`], the flow reports the error.
const MAX_LEADER_CHANGES: u32 = 3;
/// The number of messages that are returned between two reads from the connections.
const MESSAGES_PER_READ: u32 = 512;
/// Maximum number of batches without a new message that are examined before the task yields.
const MAX_BATCHES_PER_POLL: usize = 16;

type Discovery = BoxFuture<'static, Result<DiscoveredTopic, Reason>>;
type Round = BoxFuture<'static, (PartitionLeader, Result<LeaderUpdate, Reason>)>;
type AwaitingSchema = (KafkaRecord, BoxFuture<'static, Result<(), Reason>>);

enum ReaderState {
    /// The leaders are connected, but the position may still be before the oldest messages or after a truncation.
    Discovered,
    Fetching,
    /// The topic is discovered again once the queue is empty, because the position is final only then. Also contains the
    /// partition whose offset was rejected, if any.
    Changed(Option<Discovery>, Option<i32>),
}

pub(super) struct KafkaReader {
    opening: Arc<BrokerOpening>,
    max_message_bytes: usize,
    state: ReaderState,
    topic: TopicState,
    /// The addresses that the cluster has advertised.
    brokers: Vec<AdvertisedBroker>,
    /// The leaders whose connection has failed since their last successful fetch.
    failed_leaders: BTreeSet<String>,
    /// Ends when one of the unavailable partitions can be read again.
    probe: Option<BoxFuture<'static, ()>>,
    problem: Option<ProblemChange>,
    position: TopicPosition,
    idle: Vec<PartitionLeader>,
    busy: FuturesUnordered<Round>,
    queue: VecDeque<FetchedBatches>,
    current: KafkaMessage,
    /// Whether the reader removes the header of a Schema Registry. With `decode`, the converter does that.
    strips_envelope: bool,
    tombstones: Tombstones,
    /// Whether a column stores a part of the decoded key.
    decodes_keys: bool,
    /// The next message, and the request for its schema. The position has not passed the message yet.
    awaiting_schema: Option<AwaitingSchema>,
    schema_ids: SchemaIds,
    loss: Option<BrokerLoss>,
    timer: Pin<Box<Sleep>>,
    is_check_due: bool,
    leader_changes: u32,
    returned: u32,
}

/// The message that the pipeline is reading.
struct KafkaMessage {
    topic: String,
    partition: i32,
    record: Option<KafkaRecord>,
    decoded_key: Option<Result<String, ConversionError>>,
}

impl MessageMetadata for KafkaMessage {
    fn visit_headers(&self, visit: &mut HeaderVisitor<'_>) {
        self.record.iter().flat_map(KafkaRecord::headers).for_each(|(name, value)| visit(name, value));
    }

    fn facts(&self) -> BrokerFacts<'_> {
        self.record.as_ref().map_or_else(BrokerFacts::default, |record| BrokerFacts {
            topic: Some((&self.topic, '.')),
            key: record.key.as_deref(),
            decoded_key: self.decoded_key.as_ref(),
            partition: Some(self.partition),
            offset: record.offset.try_into().ok(),
            unix_micros: record.unix_millis.checked_mul(1_000).filter(|_| record.unix_millis != -1),
        })
    }
}

impl KafkaReader {
    pub(super) fn new(
        opening: Arc<BrokerOpening>,
        DiscoveredTopic { state: topic, leaders, brokers }: DiscoveredTopic,
        position: TopicPosition,
    ) -> KafkaReader {
        let decodes_keys = opening.spec.sink.key_pointers().next().is_some();
        KafkaReader {
            current: KafkaMessage {
                topic: opening.settings::<KafkaSource>().topic.clone(),
                partition: 0,
                record: None,
                decoded_key: None,
            },
            strips_envelope: opening.settings::<KafkaSource>().has_envelope()
                && opening.spec.codec.binary_format().is_none(),
            tombstones: opening.settings::<KafkaSource>().tombstones,
            decodes_keys,
            awaiting_schema: None,
            schema_ids: SchemaIds::of(&opening.spec, opening.settings()),
            max_message_bytes: opening.max_message_bytes(),
            opening,
            state: ReaderState::Discovered,
            topic,
            brokers,
            failed_leaders: BTreeSet::new(),
            probe: None,
            problem: None,
            position,
            idle: leaders,
            busy: FuturesUnordered::new(),
            queue: VecDeque::new(),
            loss: None,
            timer: Box::pin(sleep(CHECK_INTERVAL)),
            is_check_due: false,
            leader_changes: 0,
            returned: 0,
        }
    }

    fn current_message(&self) -> SourceMessage<'_> {
        let Some(value) = self.current.record.as_ref().and_then(|it| it.value.as_deref()) else {
            let content = match self.tombstones {
                Tombstones::Filter => MessageContent::Unwanted,
                Tombstones::Store => MessageContent::Tombstone,
            };
            return SourceMessage { bytes: &[], metadata: Some(&self.current), content };
        };
        let payload = split_envelope(value).filter(|_| self.strips_envelope).map_or(value, |(_, payload)| payload);
        SourceMessage::of_broker(payload, payload.len(), self.max_message_bytes, &self.current)
    }

    /// Sends the requests that are due, and queues what the leaders have sent.
    fn exchange(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        let mut is_lag_due = false;
        while self.timer.as_mut().poll(cx).is_ready() {
            self.timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
            (is_lag_due, self.is_check_due, self.leader_changes) = (true, true, 0);
        }
        if self.probe.as_mut().is_some_and(|probe| probe.as_mut().poll(cx).is_ready()) {
            self.rediscover(TopicChange::Shape)?;
        }
        while matches!(self.state, ReaderState::Fetching) {
            let has_room = self.queue.iter().map(|batches| batches.size).sum::<usize>() <= FETCH_BYTES;
            if std::mem::take(&mut is_lag_due) || has_room {
                let max_bytes = has_room.then(|| (FETCH_BYTES / (self.idle.len() + self.busy.len()).max(1)) as i32);
                for leader in self.idle.drain(..) {
                    self.busy.push(start_round(leader, std::mem::take(&mut self.is_check_due), max_bytes));
                }
            }
            let Poll::Ready(Some((leader, result))) = self.busy.poll_next_unpin(cx) else { break };
            let address = leader.connection.address();
            let update = match result {
                Err(reason) => return self.replace_leader(address, reason),
                Ok(update) => update,
            };
            if update.is_fetch {
                self.failed_leaders.remove(address);
            }
            self.idle.push(leader);
            self.queue.extend(update.fetched);
            for (partition, end) in update.ends {
                self.topic.offsets.entry(partition).and_modify(|offsets| offsets.end = end);
            }
            update.change.into_iter().try_for_each(|change| self.rediscover(change))?;
        }
        Ok(())
    }

    /// Looks for new leaders after a connection has failed. If the same broker fails again without a fetch in between, the
    /// flow reports the error, because that broker would otherwise look healthy at every discovery.
    fn replace_leader(&mut self, address: &str, reason: Reason) -> Result<(), Reason> {
        let is_outage = matches!(reason.code, Code::SourceUnreachable | Code::SourceClosed);
        if is_outage && self.brokers.len() > 1 && self.failed_leaders.insert(address.to_owned()) {
            return self.rediscover(TopicChange::Leader(reason));
        }
        Err(reason)
    }

    fn rediscover(&mut self, change: TopicChange) -> Result<(), Reason> {
        let rejected = match change {
            TopicChange::Shape => None,
            TopicChange::OutOfRange(partition) => Some(partition),
            TopicChange::Leader(reason) if self.leader_changes == MAX_LEADER_CHANGES => return Err(reason),
            TopicChange::Leader(_) => {
                self.leader_changes += 1;
                None
            }
        };
        self.idle.clear();
        self.busy.clear();
        self.probe = None;
        self.state = ReaderState::Changed(None, rejected);
        Ok(())
    }

    /// Warns about the partitions that cannot be read, and starts to check whether they have returned.
    fn watch_unavailable(&mut self) {
        self.problem = Some((Code::PartitionsUnreadable, self.topic.warning().map(Box::from)));
        if self.topic.unavailable.is_empty() {
            return;
        }
        let (opening, only) = (Arc::clone(&self.opening), Some(self.topic.unavailable.keys().copied().collect()));
        let query = TopicQuery { position: None, brokers: self.brokers.clone(), only };
        self.probe = Some(Box::pin(async move {
            loop {
                sleep(PROBE_INTERVAL).await;
                if let Ok(Ok(_)) = timeout(2 * opening.timeout, discover(&opening, &query)).await {
                    return;
                }
            }
        }));
    }

    /// Waits until the queue, which is empty, has batches again. Returns early with a loss.
    fn poll_refill(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BrokerLoss>, Reason>> {
        while self.queue.is_empty() {
            let source = self.opening.settings();
            match &mut self.state {
                ReaderState::Changed(discovery, rejected) => {
                    let discovery = discovery.get_or_insert_with(|| {
                        let (position, brokers) = (Some(self.position.clone()), self.brokers.clone());
                        discover_again(Arc::clone(&self.opening), TopicQuery { position, brokers, only: None })
                    });
                    DiscoveredTopic { state: self.topic, leaders: self.idle, brokers: self.brokers } =
                        ready!(discovery.as_mut().poll(cx))?;
                    self.position.update(source, &self.topic)?;
                    rejected
                        .iter()
                        .try_for_each(|partition| self.position.check_rejected(source, *partition, &self.topic))?;
                    self.state = ReaderState::Discovered;
                }
                ReaderState::Discovered => {
                    if let Some(loss) = self.position.reconcile(source, &self.topic)? {
                        return Poll::Ready(Ok(Some(loss)));
                    }
                    for partition in self.idle.iter_mut().flat_map(|leader| &mut leader.partitions) {
                        partition.next = self.position.next[&partition.number];
                    }
                    self.watch_unavailable();
                    self.state = ReaderState::Fetching;
                }
                ReaderState::Fetching => {
                    self.exchange(cx)?;
                    if self.queue.is_empty() && matches!(self.state, ReaderState::Fetching) {
                        return Poll::Pending;
                    }
                }
            }
        }
        Poll::Ready(Ok(None))
    }
}

fn discover_again(opening: Arc<BrokerOpening>, query: TopicQuery) -> Discovery {
    Box::pin(async move {
        sleep(REDISCOVERY_DELAY).await;
        let late = |_| Reason::new(Code::SourceUnreachable, "the topic has changed, and its brokers do not respond");
        timeout(2 * opening.timeout, discover(&opening, &query)).await.map_err(late)?
    })
}

fn start_round(mut leader: PartitionLeader, checks_topic: bool, max_bytes: Option<i32>) -> Round {
    Box::pin(async move {
        let result = round(&mut leader, checks_topic, max_bytes).await;
        (leader, result)
    })
}

/// Fetches `max_bytes` from a leader, or else only requests the ends of its partitions.
async fn round(
    leader: &mut PartitionLeader,
    checks_topic: bool,
    max_bytes: Option<i32>,
) -> Result<LeaderUpdate, Reason> {
    Ok(if checks_topic && leader.has_topic_changed().await? {
        LeaderUpdate { change: Some(TopicChange::Shape), ..LeaderUpdate::default() }
    } else if let Some(max_bytes) = max_bytes {
        leader.fetch(max_bytes).await?
    } else {
        match leader.offsets(LogEnd::Written).await {
            Ok(ends) => LeaderUpdate { ends, ..LeaderUpdate::default() },
            Err(reason) => LeaderUpdate { change: Some(TopicChange::Leader(reason)), ..LeaderUpdate::default() },
        }
    })
}

/// Returns the next message of the current batch, once the flow's converter has the schemas of its value and key.
fn poll_record(
    cx: &mut Context<'_>,
    batches: &mut FetchedBatches,
    awaiting: &mut Option<AwaitingSchema>,
    schemas: Option<&Arc<SchemaLoader>>,
    decodes_keys: bool,
) -> Poll<Result<Option<KafkaRecord>, Reason>> {
    loop {
        if let Some((_, loading)) = awaiting {
            ready!(loading.as_mut().poll(cx))?;
        }
        let next = match awaiting.take() {
            Some((record, _)) => Some(record),
            None => batches.next_record().map_err(unreadable)?,
        };
        let Some(record) = next else { return Poll::Ready(Ok(None)) };
        let parts = [record.value.as_deref(), record.key.as_deref().filter(|_| decodes_keys)];
        let needed =
            schemas.and_then(|it| Some((it, parts.into_iter().flatten().find_map(|part| it.needed_by(part))?)));
        let Some((loader, id)) = needed else { return Poll::Ready(Ok(Some(record))) };
        *awaiting = Some((record, Box::pin(Arc::clone(loader).load(id))));
    }
}

fn unreadable(problem: InvalidBrokerData) -> Reason {
    failed(format!("{problem}; to skip the batch, use `tenure flow seek`"))
}

impl MessageSource for KafkaReader {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        (self.current.record, self.loss) = (None, None);
        self.returned = (self.returned + 1) % MESSAGES_PER_READ;
        if self.returned == 0 {
            self.exchange(cx)?;
        }
        for _ in 0..MAX_BATCHES_PER_POLL {
            let Some(batches) = self.queue.front_mut() else {
                match ready!(self.poll_refill(cx))? {
                    Some(loss) => return Poll::Ready(Ok(SourceMessage::of_loss(self.loss.insert(loss)))),
                    None => continue,
                }
            };
            let (schemas, decodes_keys) = (self.opening.schemas.as_ref(), self.decodes_keys);
            while let Some(record) = ready!(poll_record(cx, batches, &mut self.awaiting_schema, schemas, decodes_keys))?
            {
                if self.position.advance(batches.partition, record.offset.saturating_add(1)) {
                    record.value.iter().for_each(|value| self.schema_ids.note(value));
                    let key = record.key.as_deref().filter(|_| decodes_keys);
                    self.current.decoded_key = schemas.zip(key).map(|(schemas, key)| schemas.convert_key(key));
                    (self.current.partition, self.current.record) = (batches.partition, Some(record));
                    return Poll::Ready(Ok(self.current_message()));
                }
            }
            if batches.next_batch(self.max_message_bytes * MAX_BATCH_FACTOR).map_err(unreadable)? {
                let (epoch, last) = batches.epoch_and_last;
                self.position.enter_batch(batches.partition, epoch, last);
            } else {
                self.position.advance(batches.partition, batches.end);
                self.queue.pop_front();
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn position(&self) -> Option<Position> {
        Some(Position(self.position.to_string().into()))
    }

    fn lag(&self) -> Option<u64> {
        Some(self.position.lag(&self.topic))
    }

    fn take_problem(&mut self) -> Option<ProblemChange> {
        self.problem.take().or_else(|| self.schema_ids.take_problem())
    }

    fn keep_alive(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        self.exchange(cx)
    }
}
