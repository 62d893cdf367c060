//! Apache Kafka, with one or two brokers.
//!
//! Every method blocks, and panics if Kafka fails. Starting a broker takes several seconds of CPU time, so check
//! several things with one cluster where you can.

mod broker;
mod producer;

use std::{
    pin::pin,
    process::Command,
    task::{Context, Poll, Waker},
    thread,
    time::Duration,
};

pub use rdkafka;
use rdkafka::{
    ClientConfig, Offset, TopicPartitionList,
    admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication, TopicResult},
    client::DefaultClientContext,
    error::KafkaResult,
};
use rustix::process::Signal;

use self::broker::Broker;
pub use self::producer::{DeliveryErrors, KafkaProducer};
use crate::{certificates::TestCertificates, daemon::TIMEOUT, port::free_port};

/// The user name for all SASL mechanisms.
pub const USER: &str = "acme";
/// The password of [`USER`].
pub const PASSWORD: &str = "kafka-test-password";
/// Maximum time for one request that is repeated until a condition holds.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running Kafka cluster. The brokers have the IDs 1 and 2, and broker 1 is also the controller. They exit when this
/// value is dropped or the test process dies.
#[derive(Debug)]
pub struct KafkaCluster {
    brokers: Vec<Broker>,
    certificates: TestCertificates,
}

impl KafkaCluster {
    /// Starts one or two brokers, and waits until they accept requests.
    pub fn start(brokers: i32) -> KafkaCluster {
        assert!((1..=2).contains(&brokers), "a cluster has one or two brokers");
        let (certificates, controller_port) = (TestCertificates::generate(), free_port());
        let brokers =
            Vec::from_iter((1..=brokers).map(|id| Broker::spawn(id, brokers, controller_port, &certificates)));
        brokers.iter().for_each(Broker::wait_until_started);
        KafkaCluster { brokers, certificates }
    }

    /// Returns the `HOST:PORT` of each broker's listener without TLS or authentication.
    pub fn brokers(&self) -> Vec<String> {
        self.addresses(|broker| broker.plain_port)
    }

    /// Returns the listeners that require TLS and SASL: PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512, as [`USER`].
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

    /// Starts a stopped broker with the same ports and data. Leadership does not move back to it.
    pub fn start_broker(&self, id: usize) {
        self.brokers[id - 1].daemon.spawn();
        self.brokers[id - 1].wait_until_started();
    }

    /// Sends a broker a signal, for example to freeze it.
    pub fn signal(&self, id: usize, signal: Signal) {
        self.brokers[id - 1].daemon.signal(signal);
    }

    /// Creates a topic with settings such as `("cleanup.policy", "compact")`, and waits until it can be read. Every
    /// broker has a replica of every partition. With two brokers, broker 2 leads the even partitions, including 0.
    pub fn create_topic(&self, topic: &str, partitions: usize, configs: &[(&str, &str)]) {
        let orders: &[&[i32]] = if self.brokers.len() == 1 { &[&[1]] } else { &[&[2, 1], &[1, 2]] };
        let replicas: Vec<&[i32]> = orders.iter().copied().cycle().take(partitions).collect();
        let mut new = NewTopic::new(topic, partitions as i32, TopicReplication::Variable(&replicas));
        new.config = configs.to_vec();
        check("create", block_on(self.admin().create_topics([&new], &admin_options())));
        self.wait_for_partitions(topic, partitions);
    }

    /// Deletes a topic, and waits until it is gone.
    pub fn delete_topic(&self, topic: &str) {
        check("delete", block_on(self.admin().delete_topics(&[topic], &admin_options())));
        self.wait_for_partitions(topic, 0);
    }

    /// Adds partitions until the topic has `total` of them, and waits until they can be read.
    pub fn add_partitions(&self, topic: &str, total: usize) {
        let new = NewPartitions::new(topic, total);
        check("add partitions to", block_on(self.admin().create_partitions([&new], &admin_options())));
        self.wait_for_partitions(topic, total);
    }

    /// Deletes a partition's messages below the offset `before`, as retention does.
    pub fn delete_records(&self, topic: &str, partition: i32, before: i64) {
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset(topic, partition, Offset::Offset(before)).expect("a valid offset");
        block_on(self.admin().delete_records(&offsets, &admin_options()))
            .and_then(|results| results.elements().iter().try_for_each(|result| result.error()))
            .unwrap_or_else(|error| panic!("cannot delete records of {topic}: {error}"));
    }

    /// Returns the ID of each partition's leader. The list is empty if the topic does not exist.
    pub fn leaders(&self, topic: &str) -> Vec<i32> {
        leaders(&self.admin(), topic)
    }

    /// Creates an idempotent producer with additional librdkafka settings, such as `("compression.type", "zstd")`. With
    /// a `transactional.id`, the producer is ready for [`KafkaProducer::begin`].
    pub fn producer(&self, settings: &[(&str, &str)]) -> KafkaProducer {
        KafkaProducer::new(self.client_config(), settings)
    }

    /// Publishes the payloads in order with a new producer, and waits until Kafka has confirmed all of them.
    pub fn publish(&self, topic: &str, partition: i32, payloads: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        // An idempotent producer needs half a second to start. One request at a time also keeps the order.
        self.producer(&[("enable.idempotence", "false"), ("max.in.flight", "1")]).publish(topic, partition, payloads);
    }

    /// Reads a topic's committed messages with `kcat`, and returns a line for each. `format` is a format of `kcat -f`
    /// without a line break, such as `%p %o %k %s` for the partition, offset, key and payload.
    pub fn kcat(&self, topic: &str, format: &str) -> Vec<String> {
        let mut command = Command::new("timeout");
        command.args([&TIMEOUT.as_secs().to_string(), "kcat", "-C", "-e", "-q", "-o", "beginning", "-t", topic]);
        command.args(["-X", "isolation.level=read_committed", "-X", "fetch.wait.max.ms=20"]);
        command.args(["-b", &self.running_brokers(), "-f", &format!("{format}\n")]);
        let output = command.output().expect("timeout runs");
        assert!(output.status.success(), "kcat: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
    }

    /// Returns the settings with which any rdkafka client can connect to the running brokers.
    pub fn client_config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.running_brokers()).set("allow.auto.create.topics", "false");
        config.set("reconnect.backoff.max.ms", "500");
        config
    }

    fn addresses(&self, port: fn(&Broker) -> u16) -> Vec<String> {
        self.brokers.iter().map(|broker| format!("127.0.0.1:{}", port(broker))).collect()
    }

    fn running_brokers(&self) -> String {
        let running = self.brokers.iter().zip(self.brokers()).filter(|(broker, _)| broker.daemon.pid().is_some());
        running.map(|(_, address)| address).collect::<Vec<_>>().join(",")
    }

    fn admin(&self) -> AdminClient<DefaultClientContext> {
        self.client_config().create().expect("an admin client")
    }

    fn wait_for_partitions(&self, topic: &str, count: usize) {
        let admin = self.admin();
        let is_readable = |partition| admin.inner().fetch_watermarks(topic, partition, POLL_TIMEOUT).is_ok();
        self.brokers[0].daemon.wait(&format!("serve {count} partitions of {topic}"), || {
            leaders(&admin, topic).len() == count && (0..count as i32).all(is_readable)
        });
    }
}

fn leaders(admin: &AdminClient<DefaultClientContext>, topic: &str) -> Vec<i32> {
    let metadata = admin.inner().fetch_metadata(Some(topic), TIMEOUT).expect("Kafka returns its metadata");
    metadata.topics().iter().flat_map(|topic| topic.partitions()).map(|partition| partition.leader()).collect()
}

fn admin_options() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(TIMEOUT)).operation_timeout(Some(TIMEOUT))
}

fn check(action: &str, results: KafkaResult<Vec<TopicResult>>) {
    assert!(results.as_ref().is_ok_and(|all| all.iter().all(Result::is_ok)), "cannot {action} a topic: {results:?}");
}

/// Waits for an admin request, which has a timeout of its own. This needs no runtime, and so also works inside one.
fn block_on<T>(request: impl Future<Output = T>) -> T {
    let mut request = pin!(request);
    loop {
        match request.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(response) => return response,
            Poll::Pending => thread::sleep(POLL_INTERVAL),
        }
    }
}
