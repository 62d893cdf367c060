//! Finds a topic's partitions, connects to their leaders, and requests their offsets and epochs.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::future::join_all;
use kafka_protocol::messages::metadata_response::{MetadataResponseBroker, MetadataResponseTopic};
use tenure_document::flow::{Reason, broker_position::kafka::TopicPosition, reason::Code, spec::KafkaSource};
use tenure_net::reach::Reach;
use tokio::time::timeout;

use super::{
    connection::{KafkaConnection, may_need},
    leader::{LedPartition, LogEnd, PartitionLeader, TopicShape},
    metadata::describe,
};
use crate::{
    broker::{BrokerOpening, failed, first_server},
    broker_rules::kafka::{TopicState, partitions},
};

/// Maximum number of brokers that one flow connects to.
const MAX_LEADERS: usize = 64;

/// The address of a broker that the cluster has named, and what that address may resolve to.
pub(super) type AdvertisedBroker = (String, Reach);

#[derive(Default)]
pub(super) struct TopicQuery {
    /// The position that the topic's state can show a truncation for.
    pub(super) position: Option<TopicPosition>,
    /// The addresses to try besides the flow's `brokers`.
    pub(super) brokers: Vec<AdvertisedBroker>,
    /// The partitions to connect to, if not all of the flow's.
    pub(super) only: Option<BTreeSet<i32>>,
}

pub(super) struct DiscoveredTopic {
    pub(super) state: TopicState,
    /// Never empty.
    pub(super) leaders: Vec<PartitionLeader>,
    /// The addresses that the cluster advertises.
    pub(super) brokers: Vec<AdvertisedBroker>,
}

/// Connects to each available leader of the flow's partitions. Fails if there is none.
pub(super) async fn discover(opening: &BrokerOpening, query: &TopicQuery) -> Result<DiscoveredTopic, Reason> {
    let source: &KafkaSource = opening.settings();
    let named = source.servers();
    let servers = named.iter().map(|address| (address, None));
    let advertised = query.brokers.iter().filter(|(address, _)| !named.contains(address));
    let servers = Vec::from_iter(servers.chain(advertised.map(|(address, reach)| (address, Some(reach)))));
    let attempts = servers.into_iter().map(|(address, cluster): (&String, Option<&Reach>)| async move {
        let mut connection = KafkaConnection::open(opening, address, cluster.unwrap_or(&opening.reach)).await?;
        let cluster = cluster.cloned().unwrap_or_else(|| opening.reach.of_cluster(connection.peer()));
        let described = describe(&mut connection, &source.topic).await.map_err(|reason| match reason.code {
            Code::SourceClosed if source.sasl.is_none() => may_need("`sasl`", reason),
            _ => reason,
        })?;
        Ok::<_, Reason>((Some(connection), cluster, described))
    });
    let (mut bootstrap, cluster, (brokers, topic)) = first_server(Vec::from_iter(attempts).into_iter()).await?;
    let shape = TopicShape::of(&source.topic, &topic);
    let id = shape.id.map(|id| URL_SAFE_NO_PAD.encode(id));
    let mut state = TopicState { id, offsets: BTreeMap::new(), epochs: BTreeMap::new(), unavailable: BTreeMap::new() };
    let mut wanted = partitions(source, topic.partitions.len() as i32)?;
    wanted.retain(|number| query.only.as_ref().is_none_or(|only| only.contains(number)));
    let groups = by_leader(source, &wanted, &brokers, &topic, &mut state)?;
    // A leader that does not respond must leave time to open the source with the others.
    let is_resuming = query.position.is_some() && query.brokers.is_empty();
    let limit = if is_resuming && groups.len() > 1 { opening.timeout / 2 } else { opening.timeout };
    let connecting = groups.into_iter().map(|(address, partitions)| {
        let (existing, shape) = (bootstrap.take_if(|it| it.address() == address), shape.clone());
        let reach = if named.contains(&address) { &opening.reach } else { &cluster };
        async move {
            let numbers = Vec::from_iter(partitions.iter().map(|it| it.number));
            let asking = async {
                let connection = match existing {
                    Some(connection) => connection,
                    None => open_leader(opening, &address, reach).await?,
                };
                let mut leader = PartitionLeader { connection, topic: shape, partitions, throttle: Default::default() };
                let (starts, ends) = (leader.offsets(LogEnd::Start).await?, leader.offsets(LogEnd::Committed).await?);
                let epochs = leader.epochs(query.position.as_ref()).await?;
                Ok::<_, Reason>((leader, starts, ends, epochs))
            };
            let late = |_| Err(Reason::new(Code::SourceUnreachable, format!("the leader {address} does not respond")));
            (numbers, timeout(limit, asking).await.unwrap_or_else(late))
        }
    });
    let mut leaders = Vec::new();
    for (numbers, outcome) in join_all(Vec::from_iter(connecting)).await {
        match outcome {
            Ok((leader, starts, ends, epochs)) => {
                let ranges = starts.into_iter().zip(ends).map(|((partition, start), (_, end))| (partition, start..end));
                state.offsets.extend(ranges);
                state.epochs.extend(epochs);
                leaders.push(leader);
            }
            Err(reason) => state.unavailable.extend(numbers.into_iter().map(|number| (number, reason.clone()))),
        }
    }
    if leaders.is_empty() {
        return Err(state.unavailable.into_values().next().unwrap_or_else(|| failed("the topic has lost partitions")));
    }
    Ok(DiscoveredTopic {
        state,
        leaders,
        brokers: brokers.iter().take(MAX_LEADERS).map(|it| (address_of(it), cluster.clone())).collect(),
    })
}

async fn open_leader(opening: &BrokerOpening, address: &str, reach: &Reach) -> Result<KafkaConnection, Reason> {
    KafkaConnection::open(opening, address, reach).await.map_err(|Reason { code, detail, .. }| {
        Reason::new(code, format!("{detail}; the cluster advertises this address for a partition's leader"))
    })
}

fn address_of(broker: &MetadataResponseBroker) -> String {
    let (host, port) = (broker.host.as_str(), broker.port);
    if host.contains(':') { format!("[{host:.255}]:{port}") } else { format!("{host:.255}:{port}") }
}

/// Groups the `wanted` partitions by the address of their leader, and notes those without a leader in `state`.
fn by_leader(
    source: &KafkaSource,
    wanted: &[i32],
    brokers: &[MetadataResponseBroker],
    topic: &MetadataResponseTopic,
    state: &mut TopicState,
) -> Result<BTreeMap<String, Vec<LedPartition>>, Reason> {
    let brokers: BTreeMap<_, _> = brokers.iter().map(|broker| (broker.node_id, broker)).collect();
    let described: BTreeMap<_, _> = topic.partitions.iter().map(|it| (it.partition_index, it)).collect();
    let mut leaders: BTreeMap<String, Vec<LedPartition>> = BTreeMap::new();
    for &number in wanted {
        match described.get(&number).and_then(|it| Some((it.leader_epoch, *brokers.get(&it.leader_id)?))) {
            Some((epoch, broker)) => {
                leaders.entry(address_of(broker)).or_default().push(LedPartition { number, epoch, next: 0 });
            }
            None => {
                let detail = format!("partition {number} of topic {} has no leader", source.topic);
                state.unavailable.insert(number, Reason::new(Code::SourceUnreachable, detail));
            }
        }
    }
    if leaders.len() > MAX_LEADERS {
        return Err(failed(format!(
            "the flow's partitions are on more than {MAX_LEADERS} brokers; split the topic with `share`"
        )));
    }
    Ok(leaders)
}
