//! Configures and runs one Kafka process.

use std::{env, fs, process::Command};

use super::{PASSWORD, USER};
use crate::{certificates::TestCertificates, daemon::Daemon, port::free_port, proxy::FaultProxy};

/// The environment variable that holds Kafka's class path.
const VARIABLE: &str = "TENURE_KAFKA";
const CLUSTER_ID: &str = "dGVudXJlLXRlc3RiZWQtMQ";
/// Options that favour a quick start and little memory over peak throughput.
const JVM_OPTIONS: &[&str] = &[
    "-Xms128m",
    "-Xmx512m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-XX:-UsePerfData",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
    "-Djava.io.tmpdir=.",
    "-Djava.net.preferIPv4Stack=true",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    "-Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info",
];
/// The settings that are the same for every broker. Automatic topic creation stays enabled, as it is by default, so
/// that a test can check that a reader creates no topic.
const SETTINGS: &str = "\
log.dirs=data
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,REPLICATION:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,SSL:SSL
ssl.keystore.type=PEM
ssl.keystore.location=keystore.pem
ssl.truststore.type=PEM
listener.name.ssl.ssl.client.auth=required
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER
listener.name.sasl_ssl.oauthbearer.sasl.jaas.config=\
    org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
    unsecuredLoginStringClaim_sub=\"broker\";
listener.name.sasl_ssl.oauthbearer.connections.max.reauth.ms=3600000
listener.name.sasl_ssl.scram-sha-512.connections.max.reauth.ms=4000
listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
offsets.topic.num.partitions=1
transaction.state.log.num.partitions=1
transaction.state.log.min.isr=1
auto.leader.rebalance.enable=false
broker.heartbeat.interval.ms=500
message.max.bytes=33554432
log.cleaner.backoff.ms=200
log.cleaner.dedupe.buffer.size=4194304
log.cleaner.min.cleanable.ratio=0.01
log.initial.task.delay.ms=500
log.retention.check.interval.ms=500
num.network.threads=1
num.io.threads=2
background.threads=2
";
/// The settings of a broker whose replication can be cut. A follower that is behind soon stops counting as in sync.
const PROXIED_SETTINGS: &str = "\
inter.broker.listener.name=REPLICATION
replica.lag.time.max.ms=2000
";

#[derive(Debug)]
pub(super) struct Broker {
    pub(super) daemon: Daemon,
    pub(super) plain_port: u16,
    pub(super) sasl_port: u16,
    pub(super) ssl_port: u16,
    /// The proxy through which the other broker replicates this broker's partitions, if there is one.
    pub(super) replication: Option<FaultProxy>,
}

impl Broker {
    /// Formats the storage of broker `id` out of `brokers`, and starts the broker without waiting for it. Broker 1 is
    /// also the controller.
    pub(super) fn spawn(
        id: i32,
        brokers: i32,
        controller_port: u16,
        tls: &TestCertificates,
        has_proxy: bool,
    ) -> Broker {
        let class_path = env::var(VARIABLE).unwrap_or_else(|_| {
            panic!("set {VARIABLE} to Kafka's class path; `cargo xtask kafka` downloads Kafka and prints the path")
        });
        let java = [JVM_OPTIONS, &["-cp", &class_path]].concat();
        let daemon = Daemon::new("kafka", &[&["java"], &java[..], &["kafka.Kafka", "server.properties"]].concat());
        let (plain_port, sasl_port, ssl_port) = (free_port(), free_port(), free_port());
        let (roles, controller) = match id {
            1 => ("broker,controller", format!(",CONTROLLER://127.0.0.1:{controller_port}")),
            _ => ("broker", String::new()),
        };
        let mut listeners =
            format!("PLAINTEXT://127.0.0.1:{plain_port},SASL_SSL://127.0.0.1:{sasl_port},SSL://127.0.0.1:{ssl_port}");
        let (mut replication, mut proxied) = (None, String::new());
        if has_proxy {
            let port = free_port();
            let address = replication.insert(FaultProxy::start(port)).address;
            proxied = format!("{PROXIED_SETTINGS}advertised.listeners={listeners},REPLICATION://{address}\n");
            listeners = format!("{listeners},REPLICATION://127.0.0.1:{port}");
        }
        let settings = format!(
            "{SETTINGS}node.id={id}\nprocess.roles={roles}\ncontroller.quorum.voters=1@127.0.0.1:{controller_port}\n\
             listeners={listeners}{controller}\n{proxied}\
             offsets.topic.replication.factor={brokers}\ntransaction.state.log.replication.factor={brokers}\n\
             listener.name.sasl_ssl.plain.sasl.jaas.config=\
             org.apache.kafka.common.security.plain.PlainLoginModule required user_{USER}=\"{PASSWORD}\";\n\
             ssl.truststore.location={}\n",
            tls.ca.display()
        );
        daemon.write("server.properties", &settings);
        let keystore = [&tls.server_key, &tls.server_cert].map(|path| fs::read_to_string(path).expect("a PEM file"));
        daemon.write("keystore.pem", &keystore.concat());

        let mut format = Command::new("java");
        format.args(java).args(["kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", "server.properties"]);
        for bits in [256, 512] {
            format.args(["--add-scram", &format!("SCRAM-SHA-{bits}=[name={USER},password={PASSWORD}]")]);
        }
        let output = format.current_dir(daemon.dir()).output().expect("Java is installed");
        assert!(output.status.success(), "cannot format Kafka's storage: {output:?}");
        daemon.spawn();
        Broker { daemon, plain_port, sasl_port, ssl_port, replication }
    }

    pub(super) fn wait_until_started(&self) {
        self.daemon.wait_for_log("Kafka Server started");
    }
}
