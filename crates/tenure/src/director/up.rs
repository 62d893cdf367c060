//! Starts, runs and shuts down a director process.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use reqwest::Method;
use tenure_connect::descriptors::raise_limit;
use tenure_core::director::{ASK_EVERY, BaseUrl, Director, Question};
use tokio::{
    net::TcpSocket,
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{Level, error, warn};

use super::{LiveDirector, client::DirectorClient, counters::Counters, discovery, downtime_file::DowntimeFile, now};
use crate::{
    api::{self, director::SYNC},
    config::DirectorConfig,
    identity::access::AccessRole,
    runtime::{
        data_dir::draw_holder,
        error::StartError,
        signals::Signals,
        stderr,
        up::{api_settings, identify},
    },
};

const TICK: Duration = Duration::from_millis(50);
/// Maximum time to keep the port closed while waiting for another director's table. A client whose connection is
/// refused tries the next address, whereas one that gets a 503 does not.
const TABLE_WITHIN: Duration = Duration::from_secs(2);
const BACKLOG: u32 = 4096;

/// Runs a director until it receives a shutdown signal.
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
    let url = url.map_or_else(|| config.url(bound), Ok).map_err(StartError)?;
    let identity = config.secret.as_ref().map(|secret| identify(&config, secret)).transpose()?;
    let client = Arc::new(DirectorClient::new(&config, identity.clone(), AccessRole::Director)?);

    let mut configured = discovery::follow(config.directors.clone());
    let _or_later = timeout(TABLE_WITHIN, configured.changed()).await;
    let mut table = Director::new(now(), draw_holder().0 as u64, url.clone());
    let file = DowntimeFile::open(&config.data, bound.port(), &mut table).map_err(StartError)?;
    let live = Arc::new(LiveDirector { table: table.into(), file: file.into(), counters: Counters::default() });
    live.save().await.map_err(StartError)?;
    tokio::spawn(keep_saved(Arc::clone(&live)));

    let serve = async {
        let _or_without = timeout(TABLE_WITHIN, first_table(&live)).await;
        let port = socket.listen(BACKLOG)?;
        stderr::say(Level::INFO, format_args!("director is up on {url}"));
        api::director::serve(port, Arc::clone(&live), api_settings(&config, &identity)).await
    };
    tokio::select! {
        biased;
        () = keep_asking(&live, &client, &configured) => (),
        () = signals.end() => (),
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
    let waits = |table: &Director| table.is_asking() && !table.is_settled(now());
    while waits(&live.table()) {
        sleep(TICK / 5).await;
    }
}

async fn keep_asking(
    live: &Arc<LiveDirector>,
    client: &Arc<DirectorClient>,
    configured: &watch::Receiver<Vec<BaseUrl>>,
) {
    loop {
        live.table().configure(&configured.borrow());
        for (director, question) in live.table().tick(now()) {
            tokio::spawn(ask(Arc::clone(live), Arc::clone(client), director, question));
        }
        sleep(TICK).await;
    }
}

async fn ask(live: Arc<LiveDirector>, client: Arc<DirectorClient>, director: BaseUrl, question: Question) {
    live.counters.questions.inc();
    match client.call(Method::POST, &director, SYNC, &question).await {
        Ok(page) => live.table().merge(now(), &director, page),
        Err(why) => {
            if live.table().failed(now(), &director) && director != question.url {
                warn!(%director, why, "cannot fetch the table from a director; retrying");
            }
        }
    }
}

async fn keep_saved(live: Arc<LiveDirector>) {
    loop {
        let saved = live.save().await.inspect_err(|why| error!("{why}"));
        sleep(if saved.is_ok() { TICK } else { ASK_EVERY * 10 }).await;
    }
}
