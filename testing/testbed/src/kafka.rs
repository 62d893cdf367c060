//! Apache Kafka, with one or two brokers.
//!
//! Every method blocks, and panics if Kafka fails. Starting a broker takes several seconds of CPU time, so check
//! several things with one cluster where you can.

mod broker;
mod producer;

use std::{
    collections::HashMap,
    fmt::Debug,
    fs,
    io::{BufWriter, Seek, Write},
    panic::resume_unwind,
    process::Command,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

pub use krafka::Record;
use krafka::{
    Kafka, KrafkaError,
    admin::{
        AdminClient, ElectionType, ListOffsetsOptions, ListTopicsOptions, NewTopic, OffsetSpec, PartitionDescription,
        TopicPartition,
    },
    error::ErrorCode,
};
use rustix::process::Signal;
use tokio::runtime::{self, Runtime};

pub use self::producer::TransactionProducer;
use self::{broker::Broker, producer::IdempotentProducer};
use crate::{certificates::TestCertificates, daemon::TIMEOUT, port::free_port};

/// The user name for all SASL mechanisms.
pub const USER: &str = "acme";
/// The password of [`USER`].
pub const PASSWORD: &str = "kafka-test-password";
/// Maximum time for one request that is repeated until a condition holds.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum number of messages that are published with `kcat`, because krafka is slow without optimisation.
const MIN_BULK_MESSAGES: usize = 10_000;

/// A running Kafka cluster. The brokers have the IDs 1 and 2, and broker 1 is also the controller. They exit when this
/// value is dropped or the test process dies.
#[derive(Debug)]
pub struct KafkaCluster {
    brokers: Vec<Broker>,
    certificates: TestCertificates,
    /// The producer that all calls share. It is created on first use.
    producer: Mutex<Option<Arc<IdempotentProducer>>>,
}

impl KafkaCluster {
    /// Starts one or two brokers, and waits until they accept requests.
    pub fn start(brokers: i32) -> KafkaCluster {
        KafkaCluster::start_with(brokers, false)
    }

    /// Starts two brokers that replicate through proxies, for [`KafkaCluster::cut_replication`].
    pub fn start_with_replication_proxies() -> KafkaCluster {
        KafkaCluster::start_with(2, true)
    }

    fn start_with(brokers: i32, has_proxies: bool) -> KafkaCluster {
        assert!((1..=2).contains(&brokers), "a cluster has one or two brokers");
        let (certificates, controller_port) = (TestCertificates::generate(), free_port());
        let brokers = Vec::from_iter(
            (1..=brokers).map(|id| Broker::spawn(id, brokers, controller_port, &certificates, has_proxies)),
        );
        brokers.iter().for_each(Broker::wait_until_started);
        KafkaCluster { brokers, certificates, producer: Mutex::default() }
    }

    /// Returns the `HOST:PORT` of each broker's listener without TLS or authentication.
    pub fn brokers(&self) -> Vec<String> {
        self.addresses(|broker| broker.plain_port)
    }

    /// Returns the listeners that require TLS and SASL: PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512, as [`USER`], or
    /// OAUTHBEARER with an unsigned JWT. A session ends with its token, or after four seconds with SCRAM-SHA-512.
    pub fn sasl_brokers(&self) -> Vec<String> {
        self.addresses(|broker| broker.sasl_port)
    }

    /// Returns the listeners that require TLS and a client certificate.
    pub fn ssl_brokers(&self) -> Vec<String> {
        self.addresses(|broker| broker.ssl_port)
    }

    /// Returns the CA of the TLS listeners, and a client certificate that they accept.
    pub fn certificates(&self) -> &TestCertificates {
        &self.certificates
    }

    /// Shuts a broker down. Stopping broker 2 makes broker 1 the leader of all partitions.
    pub fn stop_broker(&self, id: usize) {
        self.brokers[id - 1].daemon.stop(Signal::TERM);
    }

    /// Waits until all replicas of the topics are in sync, and then stops replication for good. The next message for a
    /// partition is confirmed after about three seconds, when its follower no longer counts as in sync.
    pub fn cut_replication(&self, topics: &[&str]) {
        self.brokers[0].daemon.wait("bring all replicas in sync", || {
            topics.iter().flat_map(|topic| self.partitions(topic)).all(|it| it.isr.len() == it.replicas.len())
        });
        self.brokers.iter().for_each(|broker| broker.replication.as_ref().expect("a cluster with proxies").cut());
    }

    /// Waits until the partitions of a topic have these leaders, and can be read. Later messages come from a new
    /// producer, because a leader that has lost messages rejects the old producer's sequence numbers.
    pub fn wait_for_leaders(&self, topic: &str, leaders: &[i32]) {
        self.brokers[0].daemon.wait(&format!("elect the leaders of {topic}"), || self.leaders(topic) == leaders);
        self.wait_for_partitions(topic, leaders.len());
    }

    /// Starts a stopped broker with the same ports and data. It leads no replicated partition until
    /// [`KafkaCluster::elect_preferred_leader`] is called.
    pub fn start_broker(&self, id: usize) {
        self.brokers[id - 1].daemon.spawn();
        self.brokers[id - 1].wait_until_started();
    }

    /// Creates a topic with settings such as `("cleanup.policy", "compact")`, and waits until it can be read. Every
    /// broker has a replica of every partition. With two brokers, broker 2 leads the even partitions, including 0.
    pub fn create_topic(&self, topic: &str, partitions: usize, configs: &[(&str, &str)]) {
        let orders: &[&[i32]] = if self.brokers.len() == 1 { &[&[1]] } else { &[&[2, 1], &[1, 2]] };
        self.create_topic_on(topic, partitions, orders, configs);
    }

    /// Like [`KafkaCluster::create_topic`], but the partitions take turns to have the replicas in `orders`.
    pub fn create_topic_on(&self, topic: &str, partitions: usize, orders: &[&[i32]], configs: &[(&str, &str)]) {
        let replicas = (0..partitions as i32).zip(orders.iter().cycle().map(|order| order.to_vec())).collect();
        let new = NewTopic::with_replica_assignment(topic, replicas).expect("a valid topic");
        let new = configs.iter().fold(new, |new, (name, value)| new.with_config(*name, *value));
        check("create", block_on(self.admin().create_topics([new], Default::default())));
        self.wait_for_partitions(topic, partitions);
    }

    /// Deletes a topic, and waits until it is gone.
    pub fn delete_topic(&self, topic: &str) {
        check("delete", block_on(self.admin().delete_topics([topic], Default::default())));
        self.wait_for_partitions(topic, 0);
    }

    /// Adds partitions until the topic has `total` of them, and waits until they can be read.
    pub fn add_partitions(&self, topic: &str, total: usize) {
        let new = (topic, total as i32);
        check("add partitions to", block_on(self.admin().create_partitions([new], Default::default())));
        self.wait_for_partitions(topic, total);
    }

    /// Deletes a partition's messages below the offset `before`, as retention does.
    pub fn delete_records(&self, topic: &str, partition: i32, before: i64) {
        let offsets = [(TopicPartition::new(topic, partition), before)];
        check("delete records of", block_on(self.admin().delete_records(offsets, Default::default())));
    }

    /// Returns the names of all topics, including Kafka's internal topics.
    pub fn topics(&self) -> Vec<String> {
        let options = ListTopicsOptions::default().include_internal(true);
        block_on(self.admin().list_topics(options)).expect("Kafka lists its topics")
    }

    /// Returns the ID of a topic that has a message in partition 0, as Kafka writes it.
    pub fn topic_id(&self, topic: &str) -> String {
        let path = self.brokers[0].daemon.dir().join(format!("data/{topic}-0/partition.metadata"));
        let metadata = fs::read_to_string(path).expect("the partition's metadata");
        metadata.split_whitespace().last().expect("the topic's ID").to_owned()
    }

    /// Returns the ID of each partition's leader, or -1 if it has none. The list is empty if the topic does not exist.
    pub fn leaders(&self, topic: &str) -> Vec<i32> {
        self.partitions(topic).iter().map(|partition| partition.leader.unwrap_or(-1)).collect()
    }

    /// Moves a partition back to its original leader, as soon as that broker has caught up. No connection is closed.
    pub fn elect_preferred_leader(&self, topic: &str, partition: i32) {
        let admin = self.admin();
        self.brokers[0].daemon.wait(&format!("elect the preferred leader of {topic}-{partition}"), || {
            let partitions = Some(vec![TopicPartition::new(topic, partition)]);
            // The election fails while the broker is catching up, and also once the broker is the leader.
            let _outcome = block_on(admin.elect_leaders(ElectionType::Preferred, partitions, Default::default()));
            self.partitions(topic).get(partition as usize).is_some_and(|it| it.leader == Some(it.replicas[0]))
        });
    }

    /// Creates a producer with the transactional ID `id`.
    pub fn transaction_producer(&self, id: &str) -> TransactionProducer {
        TransactionProducer::new(&self.connect(), id)
    }

    /// Publishes the payloads once and in order, and waits until Kafka has confirmed all of them.
    pub fn publish(&self, topic: &str, partition: i32, payloads: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let payloads = Vec::from_iter(payloads);
        if payloads.len() >= MIN_BULK_MESSAGES && payloads.iter().all(|payload| is_line(payload.as_ref())) {
            self.publish_with_kcat(topic, partition, &[], &payloads);
        } else {
            self.send(producer::records(topic, partition, payloads));
        }
    }

    /// Like [`KafkaCluster::publish`], for messages that have a key, headers, a time or no payload.
    pub fn send(&self, records: impl IntoIterator<Item = Record>) {
        let create = || Arc::new(IdempotentProducer::new(&self.connect()));
        let producer = Arc::clone(self.producer().get_or_insert_with(create));
        producer.send(Vec::from_iter(records));
    }

    /// Publishes the lines as one batch in the format `gzip`, `snappy`, `lz4` or `zstd`. The batch is compressed by
    /// `kcat`, so that the source is tested against another implementation than its own library.
    pub fn publish_compressed(
        &self,
        topic: &str,
        partition: i32,
        format: &str,
        lines: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) {
        let lines = Vec::from_iter(lines);
        assert!(lines.iter().all(|line| is_line(line.as_ref())), "kcat can only publish lines that are not empty");
        // Only the number of messages completes the batch, not its size or its age.
        let count = format!("-Xbatch.num.messages={}", lines.len());
        let options = ["-z", format, &count, "-Xbatch.size=1000000000", "-Xlinger.ms=100000"];
        self.publish_with_kcat(topic, partition, &options, &lines);
    }

    /// Returns the compression format of each batch in a partition's first log segment. Check this after publishing,
    /// because `kcat` silently sends a batch uncompressed if it believes that the broker lacks the format.
    pub fn stored_compressions(&self, topic: &str, partition: i32) -> Vec<&'static str> {
        let path = self.brokers[0].daemon.dir().join(format!("data/{topic}-{partition}/{:020}.log", 0));
        let segment = fs::read(path).expect("a log segment");
        let (mut rest, mut formats) = (&segment[..], Vec::new());
        while !rest.is_empty() {
            // Bytes 8 to 11 of a batch hold its remaining length, and the low three bits of byte 22 hold its format.
            let length = u32::from_be_bytes(rest[8..12].try_into().expect("four bytes"));
            formats.push(["none", "gzip", "snappy", "lz4", "zstd"][usize::from(rest[22] & 7)]);
            rest = &rest[12 + length as usize..];
        }
        formats
    }

    /// Reads a topic's committed messages with `kcat`, and returns a line for each. `format` is a format of `kcat -f`
    /// without a line break, such as `%p %o %k %s` for the partition, offset, key and payload.
    pub fn kcat(&self, topic: &str, format: &str) -> Vec<String> {
        let mut command = self.kcat_command(topic);
        command.args(["-C", "-e", "-q", "-o", "beginning", "-f", &format!("{format}\n")]);
        command.args(["-X", "isolation.level=read_committed", "-X", "fetch.wait.max.ms=20"]);
        run_kcat(&mut command).lines().map(str::to_owned).collect()
    }

    fn publish_with_kcat(&self, topic: &str, partition: i32, options: &[&str], lines: &[impl AsRef<[u8]>]) {
        let mut input = BufWriter::new(tempfile::tempfile().expect("a temporary file"));
        for line in lines {
            input.write_all(line.as_ref()).and_then(|()| input.write_all(b"\n")).expect("writing kcat's input");
        }
        input.rewind().expect("rewinding kcat's input");
        let mut command = self.kcat_command(topic);
        command.args(["-P", "-p", &partition.to_string()]).args(options);
        command.args(["-X", "enable.idempotence=true", "-X", "message.max.bytes=1000000000"]);
        run_kcat(command.stdin(input.into_inner().expect("writing kcat's input")));
    }

    fn kcat_command(&self, topic: &str) -> Command {
        let mut command = Command::new("timeout");
        command.args([&TIMEOUT.as_secs().to_string(), "kcat", "-b", &self.running_brokers(), "-t", topic]);
        command
    }

    fn addresses(&self, port: fn(&Broker) -> u16) -> Vec<String> {
        self.brokers.iter().map(|broker| format!("127.0.0.1:{}", port(broker))).collect()
    }

    fn running_brokers(&self) -> String {
        let running = self.brokers.iter().zip(self.brokers()).filter(|(broker, _)| broker.daemon.pid().is_some());
        running.map(|(_, address)| address).collect::<Vec<_>>().join(",")
    }

    /// Creates a client that has no cached metadata.
    fn connect(&self) -> Kafka {
        let builder = Kafka::builder(self.running_brokers()).allow_auto_create_topics(false);
        block_on(builder.connect()).expect("Kafka accepts a connection")
    }

    fn admin(&self) -> AdminClient {
        self.connect().admin().default_api_timeout(TIMEOUT)
    }

    fn producer(&self) -> MutexGuard<'_, Option<Arc<IdempotentProducer>>> {
        self.producer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn partitions(&self, topic: &str) -> Vec<PartitionDescription> {
        let topics = block_on(self.admin().describe_topics([topic], Default::default()));
        match topics.expect("a valid topic").remove(topic).expect("a result for the topic") {
            Ok(description) => description.partitions,
            Err(KrafkaError::Broker { code: ErrorCode::UnknownTopicOrPartition, .. }) => Vec::new(),
            Err(error) => panic!("cannot describe {topic}: {error:?}"),
        }
    }

    fn wait_for_partitions(&self, topic: &str, count: usize) {
        let are_readable = || {
            let ends = Vec::from_iter((0..count as i32).map(|it| (TopicPartition::new(topic, it), OffsetSpec::Latest)));
            succeeded(&block_on(self.admin().list_offsets(ends, ListOffsetsOptions::default().timeout(POLL_TIMEOUT))))
        };
        self.brokers[0].daemon.wait(&format!("serve {count} partitions of {topic}"), || {
            self.partitions(topic).len() == count && are_readable()
        });
        // The producer's metadata and sequence numbers may belong to an earlier topic of this name.
        *self.producer() = None;
    }
}

/// The response to an admin request, which has a result for each topic or partition.
type AdminResults<K, V> = krafka::Result<HashMap<K, krafka::Result<V>>>;

fn succeeded<K, V>(results: &AdminResults<K, V>) -> bool {
    results.as_ref().is_ok_and(|all| all.values().all(Result::is_ok))
}

fn check(action: &str, results: AdminResults<impl Debug, impl Debug>) {
    assert!(succeeded(&results), "cannot {action} a topic: {results:?}");
}

/// Returns whether `kcat` would publish the payload as exactly one message.
fn is_line(payload: &[u8]) -> bool {
    !payload.is_empty() && !payload.contains(&b'\n')
}

fn run_kcat(command: &mut Command) -> String {
    let output = command.output().expect("timeout runs");
    assert!(output.status.success(), "kcat: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Waits for a request, which has a timeout of its own. The request runs on a separate thread and runtime, so the
/// caller may be inside a test's runtime, and a client may outlive the test that created it.
fn block_on<T: Send>(request: impl Future<Output = T> + Send) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
    });
    let request = Box::pin(request);
    thread::scope(|scope| scope.spawn(|| RUNTIME.block_on(request)).join()).unwrap_or_else(|panic| resume_unwind(panic))
}
