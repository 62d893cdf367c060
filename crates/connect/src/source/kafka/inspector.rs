//! The thread that makes a Kafka client's blocking calls. It creates the client, describes the topic on request, and
//! destroys the client. A shared pool would let one unreachable cluster delay the flows of all others.

use std::{
    collections::BTreeMap,
    sync::{Arc, mpsc},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use rdkafka::{
    ClientConfig, Offset, TopicPartitionList,
    consumer::{BaseConsumer, Consumer},
    error::KafkaError,
    types::RDKafkaErrorCode,
};
use tenure_core::flow::{
    Reason,
    broker::kafka::{TopicState, partitions},
    reason::Code,
    spec::KafkaSource,
};
use tokio::sync::oneshot;

use super::native::TopicClient;
use crate::source::broker::failed;

/// Timeout for each request about the topic.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The result of a request to describe the topic.
pub(super) type TopicReport = oneshot::Receiver<Result<TopicState, Reason>>;

/// A handle to the thread, which ends after the handle is dropped.
pub(super) struct TopicInspector {
    /// This field is dropped first, so that the thread has the last reference.
    pub(super) client: Arc<TopicClient>,
    requests: mpsc::Sender<oneshot::Sender<Result<TopicState, Reason>>>,
}

impl TopicInspector {
    /// Creates a client that wakes `waker` when its queue stops being empty.
    pub(super) async fn start(
        config: ClientConfig,
        source: KafkaSource,
        waker: Arc<AtomicWaker>,
    ) -> Result<Self, Reason> {
        let (created, handle) = oneshot::channel();
        let work = move || match create(&config, &source, waker) {
            Ok(client) => {
                let (requests, received) = mpsc::channel();
                drop(created.send(Ok(TopicInspector { client: Arc::clone(&client), requests })));
                for response in received.iter().filter(|response| !response.is_closed()) {
                    drop(response.send(inspect(&client, &source)));
                }
            }
            Err(reason) => drop(created.send(Err(reason))),
        };
        let thread = std::thread::Builder::new().name("kafka-topic".into()).spawn(work);
        thread.map_err(|error| failed(format!("cannot start a thread for the Kafka client: {error}")))?;
        handle.await.map_err(|_| thread_ended())?
    }

    pub(super) fn request(&self) -> TopicReport {
        let (response, report) = oneshot::channel();
        // If the thread has ended, the receiver reports that.
        drop(self.requests.send(response));
        report
    }
}

pub(super) fn thread_ended() -> Reason {
    Reason::new(Code::Panicked, "the thread of the Kafka client has ended unexpectedly")
}

fn create(config: &ClientConfig, source: &KafkaSource, waker: Arc<AtomicWaker>) -> Result<Arc<TopicClient>, Reason> {
    let mut consumer: BaseConsumer = config.create().map_err(|error| {
        let names =
            [("ssl.ca.location", "tls_ca"), ("ssl.certificate.location", "tls_cert"), ("ssl.key.location", "tls_key")];
        let error = names.into_iter().fold(error.to_string(), |text, (theirs, ours)| text.replace(theirs, ours));
        failed(format!("cannot set up the Kafka client: {error}"))
    })?;
    consumer.set_nonempty_callback(move || waker.wake());
    TopicClient::new(consumer, &source.topic).map(Arc::new).map_err(|code| topic_error(source, code))
}

fn inspect(client: &TopicClient, source: &KafkaSource) -> Result<TopicState, Reason> {
    let (id, count) = client.describe(REQUEST_TIMEOUT).map_err(|code| topic_error(source, code))?;
    let partitions = partitions(source, count.try_into().unwrap_or(i32::MAX))?;
    let list = |end| {
        list_offsets(client, &source.topic, &partitions, end)
            .map_err(|error| topic_error(source, error.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Fail)))
    };
    let (starts, ends) = (list(Offset::Beginning)?, list(Offset::End)?);
    let range = |partition| Some((partition, *starts.get(&partition)?..*ends.get(&partition)?));
    let offsets = partitions.iter().copied().map(range).collect::<Option<_>>();
    Ok(TopicState { id, offsets: offsets.ok_or_else(|| topic_error(source, RDKafkaErrorCode::LeaderNotAvailable))? })
}

fn list_offsets(
    client: &TopicClient,
    topic: &str,
    partitions: &[i32],
    end: Offset,
) -> Result<BTreeMap<i32, i64>, KafkaError> {
    let mut wanted = TopicPartitionList::new();
    partitions.iter().try_for_each(|partition| wanted.add_partition_offset(topic, *partition, end))?;
    let mut offsets = BTreeMap::new();
    for found in client.consumer.offsets_for_times(wanted, REQUEST_TIMEOUT)?.elements() {
        found.error()?;
        if let Offset::Offset(offset @ 0..) = found.offset() {
            offsets.insert(found.partition(), offset);
        }
    }
    Ok(offsets)
}

pub(super) fn topic_error(source: &KafkaSource, code: RDKafkaErrorCode) -> Reason {
    let (topic, servers) = (&source.topic, source.servers().join(", "));
    match code {
        RDKafkaErrorCode::UnknownTopicOrPartition | RDKafkaErrorCode::UnknownTopic => {
            failed(format!("topic {topic} does not exist at {servers}; check `topic`"))
        }
        RDKafkaErrorCode::TopicAuthorizationFailed => {
            failed(format!("the user may not read topic {topic}; grant the operations Read and Describe on it"))
        }
        _ => Reason::new(
            Code::SourceUnreachable,
            format!("cannot get the offsets of topic {topic} from {servers}: {code}"),
        ),
    }
}
