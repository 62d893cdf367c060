//! A Tenure cluster that is configured as a data plane, with a TCP balancer in front of each of its two listeners.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use tenure_fleet::{client::FlowInfo, fleet::Fleet};
use tenure_testbed::port::free_address;

use super::balancer;
use crate::support::cluster::{TIMEOUT, program};

pub(crate) const SECRET_PATH: &str = "made-up-path-0123456789";

pub(crate) struct DataPlane {
    pub(crate) fleet: Fleet,
    /// The port of the balancer for control planes.
    pub(crate) port: u16,
    /// The address of the balancer for consumers.
    pub(crate) data: SocketAddr,
    /// The address of each node's listener for control planes.
    pub(crate) listeners: Vec<SocketAddr>,
}

impl DataPlane {
    /// Configures a cluster in a new directory, without starting its nodes. `settings` continues the `[dps]` table, and
    /// `BALANCER` in it stands for the balancer's URL. They may begin with another `url`. `store` is the URL of a database,
    /// if the store is not embedded.
    pub(crate) async fn plan(dir: &Path, nodes: usize, store: Option<&str>, settings: &str) -> DataPlane {
        fs::create_dir(dir).expect("the cluster's directory");
        let mut fleet = Fleet::new(&program(), dir);
        let addresses = || Vec::from_iter((0..nodes).map(|_| free_address()));
        let (listeners, data) = (addresses(), addresses());
        let (port, data_port) = (balancer::start(listeners.clone()).await, balancer::start(data.clone()).await);
        let settings = settings.replace("BALANCER", &format!("http://127.0.0.1:{port}"));
        let url =
            if settings.starts_with("url =") { String::new() } else { format!("url = 'http://127.0.0.1:{data_port}'") };
        let env = Vec::from_iter(store.map(|url| ("TENURE_STORE".to_owned(), url.to_owned())));
        for (node, (listen, data)) in listeners.iter().zip(data).enumerate() {
            let file = dir.join(format!("n{}.toml", node + 1));
            let text = format!(
                "[dps]\nlisten = '{listen}'\npath.value = '{SECRET_PATH}'\ndata = '{data}'\n\
                 {url}\nreach = ['127.0.0.0/8']\n{settings}"
            );
            fs::write(&file, text).expect("the settings are written");
            fleet.plan(&["--config", &file.to_string_lossy()], &env).expect("a plan");
            if store.is_some() {
                fleet.plan_mut(node).join.clear();
            }
        }
        DataPlane { fleet, port, data: ([127, 0, 0, 1], data_port).into(), listeners }
    }

    /// Starts a cluster with the embedded store, and waits until all nodes vote.
    pub(crate) async fn embedded(dir: &Path, nodes: usize, settings: &str) -> DataPlane {
        let mut plane = DataPlane::plan(dir, nodes, None, settings).await;
        for node in 0..nodes {
            plane.start(node).await;
        }
        plane.fleet.voters(nodes, TIMEOUT).await.expect("all nodes vote");
        plane
    }

    /// Starts or restarts a node, and waits until it is ready.
    pub(crate) async fn start(&mut self, node: usize) {
        self.fleet.start(node).expect("the process starts");
        self.fleet.ready(node, TIMEOUT).await.unwrap_or_else(|error| panic!("{error}"));
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.fleet.kill(node).expect("the process is killed");
    }

    /// Waits until the flows of all the given transfers have the given state. A running flow must also have a live
    /// holder. Returns the holders of the flows that have one, by transfer ID.
    pub(crate) async fn wait_for(&mut self, transfers: &[&str], state: &str) -> BTreeMap<String, usize> {
        let start = Instant::now();
        loop {
            self.fleet.check().unwrap_or_else(|error| panic!("{error}"));
            let (awake, mut holders, mut other) = (self.fleet.awake(), BTreeMap::new(), None);
            for id in transfers {
                let view = self.fleet.api(awake[0]).flow(&format!("dps.{id}")).await;
                let flow = view.as_ref().ok().and_then(|view| serde_json::from_value::<FlowInfo>(view.clone()).ok());
                let holder = flow.as_ref().and_then(|flow| self.fleet.number(flow.node.as_deref()?));
                let has_live_holder = holder.is_some_and(|holder| awake.contains(&holder));
                if !flow.is_some_and(|flow| flow.state == state && (state != "running" || has_live_holder)) {
                    other = Some((id, view.map(|view| view.to_string())));
                    break;
                }
                holders.extend(holder.map(|holder| ((*id).to_owned(), holder)));
            }
            let Some((id, view)) = other else { return holders };
            assert!(start.elapsed() < TIMEOUT, "the flow of the transfer {id} is not {state}: {view:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Kills and restarts one node after another, until each of the transfers has lost its holder and has been taken
    /// over by another node. Returns the number of kills.
    pub(crate) async fn kill_every_holder(&mut self, transfers: &[&str]) -> usize {
        let (mut untouched, mut kills) = (transfers.to_vec(), 0);
        while let Some(first) = untouched.first() {
            let holders = self.wait_for(transfers, "running").await;
            let node = holders[*first];
            untouched.retain(|id| holders[*id] != node);
            self.kill(node);
            self.wait_for(transfers, "running").await;
            self.start(node).await;
            kills += 1;
        }
        kills
    }
}
