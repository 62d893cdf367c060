//! Finds a topic's partitions, connects to their leaders, and requests their offsets and epochs.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::future::try_join_all;
use kafka_protocol::messages::metadata_response::{MetadataResponseBroker, MetadataResponseTopic};
use tenure_core::flow::{
    Reason,
    broker::kafka::{TopicPosition, TopicState, partitions},
    reason::Code,
    spec::KafkaSource,
};
use tenure_net::attempts::first_success;

use super::{
    connection::{KafkaConnection, may_need},
    leader::{LedPartition, LogEnd, PartitionLeader, TopicShape},
    metadata::describe,
};
use crate::broker::{BrokerOpening, failed};

/// How long a bootstrap server may take before the next one is tried as well.
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of brokers that one flow connects to.
const MAX_LEADERS: usize = 64;

/// Returns the topic's state, and a connection to each leader of the flow's partitions. The state can show a truncation
/// only for `position`.
pub(super) async fn discover(
    opening: &BrokerOpening,
    position: Option<&TopicPosition>,
) -> Result<(TopicState, Vec<PartitionLeader>), Reason> {
    let source: &KafkaSource = opening.settings();
    let attempts = source.servers().into_iter().map(|address| async move {
        let mut connection = KafkaConnection::open(opening, &address).await?;
        let described = describe(&mut connection, &source.topic).await.map_err(|reason| match reason.code {
            Code::SourceClosed if source.sasl.is_none() => may_need("`sasl`", reason),
            _ => reason,
        })?;
        Ok::<_, Reason>((Some(connection), described))
    });
    let (mut bootstrap, (brokers, topic)) = first_success(attempts, NEXT_SERVER_DELAY).await.map_err(|errors| {
        // A rejected login is a more useful error than an unreachable server.
        let clearest = errors.into_iter().min_by_key(|error| error.code == Code::SourceUnreachable);
        clearest.unwrap_or_else(|| failed("the flow has no `brokers`"))
    })?;
    let shape = TopicShape::of(&source.topic, &topic);
    let connecting = by_leader(source, &brokers, &topic)?.into_iter().map(|(address, partitions)| {
        let (existing, shape) = (bootstrap.take_if(|it| it.address() == address), shape.clone());
        async move {
            let connection = match existing {
                Some(connection) => connection,
                None => KafkaConnection::open(opening, &address).await.map_err(|Reason { code, detail }| {
                    Reason::new(code, format!("{detail}; the cluster advertises this address for a partition's leader"))
                })?,
            };
            let mut leader = PartitionLeader { connection, topic: shape, partitions, throttle: Duration::ZERO };
            let (starts, ends) = (leader.offsets(LogEnd::Start).await?, leader.offsets(LogEnd::Committed).await?);
            let epochs = leader.epochs(position).await?;
            let ranges = starts.into_iter().zip(ends).map(|((partition, start), (_, end))| (partition, start..end));
            Ok::<_, Reason>((leader, (ranges.collect::<Vec<_>>(), epochs)))
        }
    });
    let (leaders, logs): (Vec<_>, Vec<_>) = try_join_all(connecting.collect::<Vec<_>>()).await?.into_iter().unzip();
    let (offsets, epochs): (Vec<_>, Vec<_>) = logs.into_iter().unzip();
    let id = shape.id.map(|id| URL_SAFE_NO_PAD.encode(id));
    let (offsets, epochs) = (offsets.into_iter().flatten().collect(), epochs.into_iter().flatten().collect());
    Ok((TopicState { id, offsets, epochs }, leaders))
}

/// Groups the flow's partitions by the address of their leader.
fn by_leader(
    source: &KafkaSource,
    brokers: &[MetadataResponseBroker],
    topic: &MetadataResponseTopic,
) -> Result<BTreeMap<String, Vec<LedPartition>>, Reason> {
    let brokers: BTreeMap<_, _> = brokers.iter().map(|broker| (broker.node_id, broker)).collect();
    let described: BTreeMap<_, _> = topic.partitions.iter().map(|it| (it.partition_index, it)).collect();
    let mut leaders: BTreeMap<String, Vec<LedPartition>> = BTreeMap::new();
    for number in partitions(source, topic.partitions.len() as i32)? {
        let found = described.get(&number).and_then(|it| Some((it.leader_epoch, *brokers.get(&it.leader_id)?)));
        let Some((epoch, MetadataResponseBroker { host, port, .. })) = found else {
            return Err(Reason::new(
                Code::SourceUnreachable,
                format!("partition {number} of topic {} has no leader", source.topic),
            ));
        };
        let host = host.as_str();
        let address = if host.contains(':') { format!("[{host:.255}]:{port}") } else { format!("{host:.255}:{port}") };
        leaders.entry(address).or_default().push(LedPartition { number, epoch, next: 0 });
    }
    if leaders.len() > MAX_LEADERS {
        return Err(failed(format!(
            "the flow's partitions are on more than {MAX_LEADERS} brokers; split the topic with `share`"
        )));
    }
    Ok(leaders)
}
