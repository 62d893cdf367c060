//! Builds the initial state of a run from its seed: the machines, network, store, databases, feeds and flows.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tenure_document::{
    flow::Spec,
    id::{FlowId, NodeName},
    moment::Rng,
};
use tenure_flow_rules::{backlog::is_live, shutdown::DEFAULT_SHUTDOWN_TIMEOUT};

use super::{
    acknowledgements, continuity, evidence, fitness,
    flows::{SINKS, flow},
    gateways,
    live::{self, Variant},
    on_call, takeovers,
};
use crate::{
    catalog::{
        self,
        list::{self, List},
    },
    cluster::{Blueprint, Cluster, Surroundings},
    database::Database,
    event::Event,
    executor::Executor,
    gateways::GatewayClients,
    history::History,
    live::LiveWorld,
    neighbours::NoisyNeighbours,
    net::Net,
    stdout::Paper,
    store::SimStore,
    time::{Clock, PROMISED_PPM},
    transfers::{self, partners::Partners},
    upstream::{Class, Feed, Upstream},
};

/// The capacity of the smallest node.
const SMALL: u64 = 12;
/// How many flows a node starts in a second.
const PACE: u32 = 40;
/// In one in this many runs, one machine's clock may drift by more than the tolerated rate, up to `WRONG_PPM`.
const WRONG_CLOCK_ONE_IN: u64 = 10;
const WRONG_PPM: u64 = 50_000;

/// The size of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Size {
    /// The number of servers.
    pub servers: usize,
    /// The number of workers.
    pub workers: usize,
    /// The number of flows.
    pub flows: usize,
    /// The length of the period in which faults can begin.
    pub chaos: Duration,
    /// The number of faults.
    pub faults: u64,
}

impl Size {
    /// Returns a random size: usually the standard size, and sometimes an edge case such as a single node or no flows.
    pub fn of(dice: &mut Rng) -> Size {
        let chaos = Duration::from_secs(500);
        let faults = 20 + dice.below(41);
        match dice.below(20) {
            0 => Size { servers: 1, workers: 0, flows: 20, chaos, faults },
            1 => Size { servers: 1, workers: 1, flows: 20, chaos, faults },
            2 => Size { servers: 3, workers: 4, flows: 0, chaos, faults },
            _ => Size { servers: 3, workers: 5, flows: 200, chaos, faults },
        }
    }
}

/// The simulated cluster, its environment and its flow documents. Clones share the same cluster and environment.
#[derive(Clone)]
pub(super) struct Stage {
    pub(super) around: Surroundings,
    pub(super) cluster: Cluster,
    pub(super) documents: Vec<Spec>,
}

impl Stage {
    pub(super) fn build(dice: &Rng, size: Size, seed: u64, keep: bool) -> Stage {
        let has_catalog = catalog::SEEDS.contains(&seed);
        let executor = Executor::new();
        let history = History::new(executor.clone(), keep);
        let net = Net::new(dice.fork("net"));
        let mut clocks = dice.fork("clocks");
        // Each clock drifts by at most `PROMISED_PPM`, which is within the rate that Tenure tolerates.
        let mut clock = || rated(&mut clocks, PROMISED_PPM);
        let depot = SimStore::new(executor.clone(), history.clone(), clock(), dice.fork("depot"));
        let database = |n| Database::new(n, executor.clone(), history.clone(), dice.fork(&format!("db{n}")));
        let databases: Vec<Database> = (0..SINKS).map(database).collect();
        let mut kinds = dice.fork("flows");
        let variant = Variant::of(seed);
        let has_continuity = continuity::SEEDS.contains(&seed);
        let behaviour = evidence::Behaviour::of(seed);
        if behaviour.is_some() {
            databases.iter().for_each(|database| database.allow_lag(evidence::MAX_LAG));
        }
        let draw = |n| match behaviour {
            Some(behaviour) => evidence::flow(seed, behaviour, n, &mut kinds),
            None if has_continuity => continuity::flow(seed, n, &mut kinds),
            None if variant.is_some() => live::flow(n, &mut kinds),
            None => flow(n, takeovers::is_packed(seed, n), &mut kinds),
        };
        let mut flows: Vec<(Spec, Feed)> = (0..size.flows).map(draw).collect();
        let is_on_call = on_call::SEEDS.contains(&seed);
        if is_on_call {
            on_call::prepare_feeds(&mut flows, &databases, dice.fork("rejections"));
        }
        if acknowledgements::SEEDS.contains(&seed) {
            acknowledgements::prepare_feeds(&mut flows, dice.fork("messages"));
        }
        let mut feeds: BTreeMap<FlowId, Feed> = flows.iter().map(|(spec, feed)| (spec.id.clone(), *feed)).collect();
        let list = has_catalog.then(|| Arc::new(Mutex::new(List::new(dice.fork("list")))));
        for n in list::FEEDS.filter(|_| has_catalog) {
            let feed = Feed { class: Class::Resumes, alone: false, poison: None, ..flow(0, false, &mut kinds).1 };
            feeds.insert(list::flow_id(n), feed);
        }
        for (spec, feed) in &flows {
            if is_live(spec) {
                history.record(Event::LiveFeed(spec.id.clone()));
            }
            if spec.sink.skips_conflicts() {
                databases.iter().for_each(|database| database.add_unique_key(&spec.id));
            }
            let named = kinds.below(2) == 0;
            if let Some(record) = feed.poison {
                databases.iter().for_each(|database| database.poison(spec.id.clone(), record, named));
            }
        }
        let upstream = Upstream::new(executor.clone(), net.clone(), history.clone(), feeds, dice.fork("upstream"));
        let partners = transfers::SEEDS.contains(&seed).then(|| Partners::new(history.clone(), dice.fork("partners")));
        let gateways = gateways::SEEDS.contains(&seed).then(|| GatewayClients::new(executor.clone(), history.clone()));
        let has_live_feeds = variant.is_some() || has_continuity || behaviour.is_some();
        let has_small_limits = variant.is_some_and(Variant::has_small_limits);
        let around = Surroundings {
            executor,
            history,
            net,
            depot,
            databases,
            upstream,
            paper: Paper::default(),
            list,
            partners,
            gateways,
            neighbours: NoisyNeighbours::of(seed),
            nodes_check_themselves: fitness::SEEDS.contains(&seed) || has_live_feeds,
            is_on_call,
            live: has_live_feeds.then(|| LiveWorld::new(dice.fork("live"), has_small_limits)),
        };
        let mut machines = dice.fork("machines");
        let servers_run_flows = size.workers == 0 || machines.below(2) == 0;
        let count = size.servers + size.workers;
        let machine = |n: usize| {
            let server = n < size.servers;
            let name = format!("{}{n}", if server { "s" } else { "w" });
            let standard = Blueprint {
                name: NodeName::new(&name).expect("a good name"),
                server,
                runs_flows: !server || servers_run_flows,
                // The last node has a small capacity, to test that the coordinator never exceeds it.
                capacity: (n == count - 1 && count > 3).then_some(SMALL),
                labels: BTreeMap::new(),
                starts_per_second: PACE,
                shutdown_timeout: DEFAULT_SHUTDOWN_TIMEOUT,
            };
            match behaviour {
                Some(behaviour) => behaviour.machine(standard),
                None if has_continuity => continuity::machine(seed, n, standard),
                None => standard,
            }
        };
        let mut blueprints: Vec<(Blueprint, Clock)> = (0..count).map(|n| (machine(n), clock())).collect();
        let needs_good_clocks = around.partners.is_some() || around.gateways.is_some() || behaviour.is_some();
        if machines.below(WRONG_CLOCK_ONE_IN) == 0 && !needs_good_clocks {
            let wrong = machines.below(count as u64) as usize;
            blueprints[wrong].1 = rated(&mut clocks, WRONG_PPM);
        }
        let cluster = Cluster::new(around.clone(), blueprints, dice.fork("cluster"));
        let documents = flows.into_iter().map(|(spec, _)| spec).collect();
        Stage { around, cluster, documents }
    }
}

/// Returns a clock with a random drift of at most `ppm` parts per million.
fn rated(dice: &mut Rng, ppm: u64) -> Clock {
    Clock::new(1_000 + dice.below(1 << 40), dice.below(2 * ppm + 1) as i64 - ppm as i64)
}
