//! Starts, runs and shuts down a director process.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use reqwest::Method;
use tenure_api::{ApiSettings, director::SYNC_PATH};
use tenure_config::{DirectorConfig, identify};
use tenure_director_rules::{Director, DirectorSyncRequest, SYNC_INTERVAL};
use tenure_document::base_url::BaseUrl;
use tenure_identity::access::AccessRole;
use tenure_node::runtime::tokio_world::TokioWorld;
use tenure_system::{descriptors::raise_limit, error::StartError, random::random_holder, signals::Signals, stderr};
use tokio::{
    net::TcpSocket,
    runtime::Handle,
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{Level, error, warn};

use crate::{
    client::DirectorClient, clocks::now, counters::Counters, discovery, downtime_file::DowntimeFile,
    live::LiveDirector, routes,
};

const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time that a director waits at startup to receive the list of services from another director. It refuses
/// connections while it waits. Refusing is better than responding with 503, because a client tries the next address
/// only if its connection is refused.
const FIRST_TABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The part of the shutdown timeout that is reserved for saving the downtimes and exiting.
const EXIT_PERIOD: Duration = Duration::from_secs(1);
const LISTEN_BACKLOG: u32 = 4096;

/// Runs a director until it has received a shutdown signal, and its open requests have finished.
///
/// # Errors
/// Returns the reason why the director cannot start, with a remedy.
pub async fn run(DirectorConfig { process: config, url }: DirectorConfig) -> Result<(), StartError> {
    let mut signals = Signals::new()?;
    raise_limit();
    let no_port = |error| {
        StartError(format!(
            "the director cannot listen on {}: {error}; choose another address with --listen",
            config.api
        ))
    };
    let (socket, bound) = bind(config.api).map_err(no_port)?;
    let url = url.map_or_else(|| config.url(bound), Ok)?;
    let identity = identify::load(&config, &TokioWorld::on(Handle::current()))?;
    let client = Arc::new(DirectorClient::new(&config, identity.clone(), AccessRole::Director)?);

    let mut configured = discovery::follow(config.directors.clone());
    let _or_later = timeout(FIRST_TABLE_TIMEOUT, configured.changed()).await;
    let mut table = Director::new(now(), random_holder().0 as u64, url.clone());
    let file = DowntimeFile::open(&config.data, bound.port(), &mut table).map_err(StartError)?;
    let live = Arc::new(LiveDirector { table: table.into(), file: file.into(), counters: Counters::default() });
    live.save().await.map_err(StartError)?;
    tokio::spawn(save_loop(Arc::clone(&live)));

    let settings = ApiSettings { store_view: None, ..ApiSettings::new(&config, identity) };
    let requests = settings.health.requests.clone();
    let shutdown = async {
        signals.shutdown_requested().await;
        let limit = config.shutdown_timeout.saturating_sub(EXIT_PERIOD);
        tokio::spawn(requests.shut_down(limit));
        tokio::select! {
            () = sleep(limit) => warn!("some requests are still open, and are cut off; raise --shutdown-timeout"),
            () = signals.immediate_exit_requested() => warn!("received a second signal; exiting immediately"),
        }
    };
    let serve = async {
        let _or_without = timeout(FIRST_TABLE_TIMEOUT, first_table(&live)).await;
        let port = socket.listen(LISTEN_BACKLOG)?;
        stderr::write_line(Level::INFO, format_args!("director is up on {url}"));
        routes::serve(port, Arc::clone(&live), settings).await
    };
    tokio::select! {
        biased;
        () = sync_loop(&live, &client, &configured) => (),
        () = shutdown => (),
        served = serve => served.map_err(no_port)?,
    }
    live.save().await.map_err(StartError)
}

/// Binds the port without listening, so that connections are still refused.
fn bind(address: SocketAddr) -> io::Result<(TcpSocket, SocketAddr)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.local_addr().map(|bound| (socket, bound))
}

async fn first_table(live: &LiveDirector) {
    let waits = |table: &Director| table.is_syncing() && !table.is_warm(now());
    while waits(&live.table()) {
        sleep(TICK_INTERVAL / 5).await;
    }
}

async fn sync_loop(live: &Arc<LiveDirector>, client: &Arc<DirectorClient>, configured: &watch::Receiver<Vec<BaseUrl>>) {
    loop {
        live.table().configure(&configured.borrow());
        for (director, request) in live.table().tick(now()) {
            tokio::spawn(sync_with(Arc::clone(live), Arc::clone(client), director, request));
        }
        sleep(TICK_INTERVAL).await;
    }
}

async fn sync_with(
    live: Arc<LiveDirector>,
    client: Arc<DirectorClient>,
    director: BaseUrl,
    request: DirectorSyncRequest,
) {
    live.counters.sync_requests.inc();
    match client.call(Method::POST, &director, SYNC_PATH, &request).await {
        Ok(page) => live.table().merge(now(), &director, page),
        Err(why) => {
            if live.table().failed(now(), &director) && director != request.url {
                warn!(%director, %why, "cannot fetch the list of services from a director; retrying");
            }
        }
    }
}

async fn save_loop(live: Arc<LiveDirector>) {
    loop {
        let saved = live.save().await.inspect_err(|why| error!("{why}"));
        sleep(if saved.is_ok() { TICK_INTERVAL } else { SYNC_INTERVAL * 10 }).await;
    }
}
