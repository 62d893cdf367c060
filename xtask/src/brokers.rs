//! The programs for the message broker tests and benchmark that Debian does not package.

use crate::maven::JavaProgram;

const KAFKA_VERSION: &str = "4.4.0";

/// The Kafka broker.
pub(crate) fn kafka() -> JavaProgram {
    let artifacts = vec![
        format!("org.apache.kafka:kafka_2.13:{KAFKA_VERSION}"),
        // Kafka logs nothing without a logger, and the tests read its log to see that it has started.
        "org.slf4j:slf4j-simple:1.7.36".to_owned(),
    ];
    JavaProgram { title: format!("Kafka {KAFKA_VERSION}"), variable: "TENURE_KAFKA", artifacts }
}
