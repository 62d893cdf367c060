//! Servers that have no cluster yet, all told the same: they ask each other, and [`crate::formation`] decides.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::Instant;
use tracing::info;

use crate::{
    bootstrap::{TOLD_EVERY, behind, in_words},
    config::EngineConfig,
    formation::{FRESH, Formation, Introduction},
    frame::{self, HELLO_MAX},
    handshake::{Handshake, Welcome},
    transport::{LinkPurpose, Listener, Stream},
};

/// How often a server asks the others.
const EVERY: Duration = Duration::from_millis(200);

/// How a server begins.
pub(crate) enum Begin {
    /// It founds the cluster.
    Found,
    /// That server has one already.
    Join(String),
}

/// Who listens at an address.
enum Met {
    Newcomer(Introduction),
    Member,
}

/// Waits until a cluster is there, or this server is to found it: when so many see each other.
pub(crate) async fn begin(config: &EngineConfig, me: u128, listener: &mut dyn Listener, expect: usize) -> Begin {
    let formation = Arc::new(Mutex::new(Formation::new(me, expect)));
    tokio::select! {
        begin = look_around(config, &formation, expect) => begin,
        never = answer(listener, &formation) => match never {},
    }
}

fn lock(formation: &Mutex<Formation>) -> MutexGuard<'_, Formation> {
    formation.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn look_around(config: &EngineConfig, formation: &Mutex<Formation>, expect: usize) -> Begin {
    let mut told: Option<(usize, String, Instant)> = None;
    loop {
        // Behind one name there may be many servers, and others every time.
        let found = join_all(config.join.iter().map(|name| behind(config, name))).await;
        let addrs: BTreeSet<String> = found.into_iter().flatten().collect();
        let asked = addrs.into_iter().map(async |addr| {
            let met = tokio::time::timeout(config.timing.connect, ask(config, &addr)).await;
            (addr, met)
        });
        let (mut cards, mut silent) = (Vec::new(), BTreeMap::new());
        for (addr, met) in join_all(asked).await {
            match met {
                Ok(Ok(Met::Member)) => return Begin::Join(addr),
                Ok(Ok(Met::Newcomer(card))) => cards.push(card),
                Ok(Err(error)) => drop(silent.insert(addr, error.to_string())),
                Err(_) => drop(silent.insert(addr, "it does not answer".to_owned())),
            }
        }
        let now = Instant::now();
        if lock(formation).hear(cards, now) {
            return Begin::Found;
        }
        let (here, why) = (lock(formation).in_sight(now), in_words(&silent));
        // Reasons may change with every round.
        let is_new = |(then, said, at): &(usize, String, Instant)| {
            *then != here || *said != why && now.duration_since(*at) >= TOLD_EVERY
        };
        if told.as_ref().is_none_or(is_new) {
            let others = if why.is_empty() { String::new() } else { format!(" ({why})") };
            info!("{here} of {expect} servers are here{others}; the cluster begins when all are");
            told = Some((here, why, now));
        }
        tokio::time::sleep(EVERY).await;
    }
}

async fn ask(config: &EngineConfig, addr: &str) -> io::Result<Met> {
    let mut stream = config.transport.connect(addr, LinkPurpose::Store).await?;
    frame::send(&mut stream, &Handshake::of_newcomer()).await?;
    let welcome: Welcome = frame::receive(&mut stream, HELLO_MAX).await?;
    if welcome.cluster != Welcome::NO_CLUSTER {
        return Ok(Met::Member);
    }
    frame::receive(&mut stream, HELLO_MAX).await.map(Met::Newcomer)
}

async fn answer(listener: &mut dyn Listener, formation: &Arc<Mutex<Formation>>) -> Infallible {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let card = lock(formation).card();
                tokio::spawn(tokio::time::timeout(FRESH, show(stream, card)));
            }
            // Out of file descriptors, for instance: the next attempt may do.
            Err(_) => tokio::time::sleep(EVERY).await,
        }
    }
}

/// A caller that wants a cluster hears that there is none; a caller that looks for one, too, reads on.
async fn show(mut stream: Box<dyn Stream>, card: Introduction) -> io::Result<()> {
    let _hello: Handshake = frame::receive(&mut stream, HELLO_MAX).await?;
    let refused = Some("it has no cluster yet".to_owned());
    frame::send(&mut stream, &Welcome { cluster: Welcome::NO_CLUSTER, refused }).await?;
    frame::send(&mut stream, &card).await
}
