//! Runs a node as a process of its own. This module adds threads, signals and messages for the terminal to a
//! [`HostedNode`].

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tenure_config::Config;
use tenure_document::load::LoadedDocuments;
use tenure_node::runtime::critical_task;
use tenure_system::{descriptors::raise_limit, error::StartError, signals::Signals, stderr};
use tokio::runtime::Runtime;
use tracing::{Level, warn};

use crate::{
    hosted::{HostedNode, NodeFailure, NodeHost},
    trials::RunTrial,
};

/// Stack size of the runtime threads. In a debug build, parsing YAML or an expression down to its depth limit
/// overflows the usual 2 MiB.
const STACK_BYTES: usize = if cfg!(debug_assertions) { 8 << 20 } else { 2 << 20 };

/// Runs a node until it receives SIGTERM or SIGINT, or its terminal is closed. The node then hands over its flows and
/// exits. A second signal makes it exit immediately. `flows` are applied as soon as the cluster accepts them.
///
/// The store, the session and the state machines run on their own threads, so that a flood of data or API requests
/// cannot keep the node from renewing its lease.
///
/// # Errors
/// The node cannot start. The message includes the remedy.
pub fn run(config: &Config, flows: LoadedDocuments, run_trial: RunTrial) -> Result<(), StartError> {
    let control = runtime("control", 2)?;
    let cores = std::thread::available_parallelism().map_or(2, usize::from);
    let (data, databases) = (runtime("data", cores)?, runtime("sinks", cores.div_ceil(2))?);
    let shard = runtime("shard", 1)?;
    let host = NodeHost {
        shard: shard.handle().clone(),
        data: data.handle().clone(),
        databases: databases.handle().clone(),
        on_fatal_error: Arc::new(|why| critical_task::abort_process(why)),
        run_trial: Some(run_trial),
    };
    let done = control.block_on(run_node(config, flows, host));
    data.shutdown_timeout(Duration::from_millis(200));
    shard.shutdown_timeout(Duration::from_millis(200));
    databases.shutdown_timeout(Duration::from_millis(200));
    control.shutdown_timeout(Duration::from_millis(500));
    done
}

fn runtime(name: &str, threads: usize) -> Result<Runtime, StartError> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(format!("tenure-{name}"))
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()
        .map_err(|error| StartError(format!("cannot start the {name} threads: {error}")))
}

async fn run_node(config: &Config, flows: LoadedDocuments, host: NodeHost) -> Result<(), StartError> {
    let mut signals = Signals::new()?;
    raise_limit();
    let mut node = tokio::select! {
        started = HostedNode::start(config, flows, host) => started?,
        () = signals.shutdown_requested() => return Ok(()),
    };
    announce(config, node.api_address());

    let failure = tokio::select! {
        () = signals.shutdown_requested() => None,
        failure = node.failure() => Some(failure),
    };
    if let Some(NodeFailure::ClusterReplaced(_)) = failure {
        node.abandon().await;
    } else {
        let deadline = node.deadline_from_now();
        stderr::write_line(
            Level::INFO,
            format_args!("node {} is handing over its flows; send the signal again to exit immediately", config.name),
        );
        tokio::select! {
            () = node.hand_over(deadline) => (),
            () = signals.immediate_exit_requested() => warn!("received a second signal; exiting immediately"),
        }
        node.stop_store(deadline).await;
    }
    failure.map_or(Ok(()), |failure| Err(StartError(failure.to_string())))
}

fn announce(config: &Config, api: SocketAddr) {
    let scheme = if config.secret.is_some() && !config.api_is_loopback() { "https" } else { "http" };
    let at = if api.ip().is_unspecified() { config.advertised_address(api) } else { api.to_string() };
    stderr::write_line(Level::INFO, format_args!("node {} is up, API on {scheme}://{at}", config.name));
}
