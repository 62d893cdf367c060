//! Replaced values leave the files of every server on request.

use std::{fs, path::Path};

use tenure_store::ERASE_KEY;
use tenure_store_embedded::{Embedded, EngineConfig};

use crate::support::{Cluster, get, put, wait_for};

const REPLACED: &str = "a-value-that-was-replaced";

fn has_replaced_value(dir: &Path) -> bool {
    // A file that has just been removed or renamed may have had the value.
    let has_value = |path| fs::read(path).map_or(true, |bytes| String::from_utf8_lossy(&bytes).contains(REPLACED));
    fs::read_dir(dir).expect("a data directory").any(|file| has_value(file.expect("a file").path()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_values_are_erased_also_on_a_server_that_was_down() {
    let mut cluster = Cluster::with(3, |config| EngineConfig { snapshot_entries: 20, ..config }).await;
    for n in 0..50 {
        put(&cluster.store(0), &format!("key/{}", n % 5), REPLACED).await;
    }
    let down = cluster.follower().await;
    let store = cluster.store((down + 1) % 3);
    for config in &cluster.configs {
        wait_for("each server has the value", || async { has_replaced_value(&config.data_dir).then_some(()) }).await;
    }
    cluster.servers[down].shutdown().await;
    for n in 0..5 {
        put(&store, &format!("key/{n}"), "new").await;
    }
    put(&store, ERASE_KEY, "").await;
    cluster.servers[down] = Embedded::start(cluster.configs[down].clone()).await.expect("the server starts");
    for config in &cluster.configs {
        wait_for("the value is erased", || async { (!has_replaced_value(&config.data_dir)).then_some(()) }).await;
    }

    // The rewritten logs take further writes, and survive a restart.
    put(&store, "key/0", "newer").await;
    for server in &cluster.servers {
        server.shutdown().await;
    }
    let restarted = futures_util::future::join_all(cluster.configs.iter().cloned().map(Embedded::start)).await;
    cluster.servers = restarted.into_iter().map(|server| server.expect("the server starts")).collect();
    let store = cluster.store(cluster.leader().await);
    for (key, value) in [("key/0", "newer"), ("key/4", "new")] {
        assert_eq!(*get(&store, key).await.expect("the key exists").value, *value.as_bytes());
    }
    cluster.shutdown().await;
}
