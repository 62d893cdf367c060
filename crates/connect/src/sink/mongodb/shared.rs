//! What a hub's tasks share: the client, its one session, and a watch over work that takes long.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use mongodb::{
    ClientSession,
    bson::{Bson, doc},
};
use tenure_core::flow::{Reason, reason::Code};
use tokio::sync::OnceCell;

use super::address::{ANSWER_MAX, MongoDbClient};
use crate::{sink::rejected::AsideCounts, world::World};

/// Work that has no answer after this long is looked after: batches take milliseconds.
const WATCHED_AFTER: Duration = Duration::from_secs(3);
/// A server ends a transaction after a minute, so an answer that takes longer is lost.
const WORK_MAX: Duration = Duration::from_secs(70);
/// For a name's lookup, the search for a primary, and the login.
const OPEN_MAX: Duration = Duration::from_secs(20);

const STANDALONE: &str = "a standalone server has no transactions. A replica set of one member is enough: start it \
                          with `mongod --replSet rs0`, then run rs.initiate()";

pub(super) struct Shared {
    url: Box<str>,
    application_name: Box<str>,
    pub(super) world: Arc<dyn World>,
    pub(super) kept: AsideCounts,
    connected: OnceCell<Connected>,
    /// Why work takes long, for as long as its watch lasts.
    note: Mutex<Weak<Reason>>,
}

/// Made once: the driver renews its connections by itself.
pub(super) struct Connected {
    pub(super) client: MongoDbClient,
    /// Locked while the writer works.
    pub(super) session: tokio::sync::Mutex<ClientSession>,
    /// Stands in each fence that this hub has claimed.
    pub(super) session_id: Bson,
}

impl Shared {
    pub(super) fn new(url: &str, application_name: &str, world: Arc<dyn World>) -> Shared {
        let (url, application_name) = (url.into(), application_name.into());
        Shared {
            url,
            application_name,
            world,
            kept: AsideCounts::default(),
            connected: OnceCell::new(),
            note: Mutex::default(),
        }
    }

    pub(super) async fn connected(&self) -> Result<&Connected, Reason> {
        tokio::select! {
            biased;
            connected = self.connected.get_or_try_init(|| Box::pin(self.connect())) => connected,
            () = self.world.sleep(OPEN_MAX) => Err(Reason::new(Code::SinkUnreachable, "mongodb: no answer to the login")),
        }
    }

    async fn connect(&self) -> Result<Connected, Reason> {
        let client = MongoDbClient::new(&self.url, &self.application_name).await?;
        // Older than `hello`, and known to every server that speaks the protocol.
        let server = client.database.run_command(doc! { "isMaster": 1 }).await.map_err(|error| client.blame(&error))?;
        let is_router = server.get_str("msg").is_ok_and(|kind| kind == "isdbgrid");
        if !is_router && !server.contains_key("setName") && !server.contains_key("isreplicaset") {
            return Err(client.reason(Code::SinkRefuses, STANDALONE));
        }
        // Amazon DocumentDB rejects causally consistent sessions. The fences order the transactions without it.
        let session = client.database.client().start_session().causal_consistency(false);
        let session = session.await.map_err(|error| client.blame(&error))?;
        let session_id = session.id().get("id").cloned().unwrap_or_default();
        Ok(Connected { client, session: session.into(), session_id })
    }

    /// While the other side of a select waits for the server: says so, and ends when the server is silent. One that
    /// answers is waited for, since cutting it off would only give it the same work again.
    pub(super) async fn watch(&self, client: &MongoDbClient) -> Reason {
        let slow =
            Arc::new(client.reason(Code::SinkSlow, "the server is busy, or waits for a majority of its members"));
        let (since, mut was_silent) = (self.world.now(), false);
        while self.world.now().since(since) < WORK_MAX {
            if !was_silent {
                self.world.sleep(WATCHED_AFTER).await;
            }
            let is_silent = tokio::select! {
                answer = client.database.run_command(doc! { "ping": 1 }).into_future() => answer.is_err(),
                () = self.world.sleep(ANSWER_MAX) => true,
            };
            if is_silent && was_silent {
                break;
            }
            was_silent = is_silent;
            *self.note.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(&slow);
        }
        client.reason(Code::SinkUnreachable, "the server does not answer")
    }

    /// What somebody waits for.
    pub(super) fn noted(&self) -> Option<Reason> {
        self.note.lock().unwrap_or_else(PoisonError::into_inner).upgrade().as_deref().cloned()
    }
}
