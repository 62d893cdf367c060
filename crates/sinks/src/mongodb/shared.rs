//! State shared by the tasks that use one MongoDB connection: the client, its single session, and a watchdog for slow
//! operations.

use std::{
    sync::{Arc, Weak, atomic::AtomicBool},
    time::Duration,
};

use mongodb::{
    ClientSession,
    bson::{Bson, doc},
};
use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_document::flow::{Reason, reason::Code};
use tenure_net::reach::Reach;
use tokio::sync::OnceCell;

use super::{
    address::{MongoDbClient, RESPONSE_TIMEOUT},
    fence,
};
use crate::{check_login::CheckLogin, retention::RejectedHistory};

/// How long an operation may be pending before the watchdog pings MongoDB to check that it is alive. A batch normally
/// takes milliseconds.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum time to wait for an operation. The server aborts a transaction after a minute, so a response that takes
/// longer has been lost.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(70);
/// Timeout for resolving the host name, finding the primary and logging in.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for one read or write of the gap ledger, or one read of rejected records.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

const STANDALONE: &str = "a standalone server does not support transactions. A replica set with one member is \
    enough: start it with `mongod --replSet rs0`, then run rs.initiate()";

pub(super) struct Shared {
    url: Box<str>,
    reach: Reach,
    application_name: Box<str>,
    pub(super) world: Arc<dyn World>,
    pub(super) rejected: RejectedHistory,
    /// Whether the index for replays has been requested from the server.
    pub(super) has_requested_index: AtomicBool,
    connected: OnceCell<Connected>,
    check_login: CheckLogin<()>,
    /// The reason why the current operation is slow. It is set only while `Shared::watch` is monitoring that operation.
    slow_reason: Mutex<Weak<Reason>>,
}

/// The MongoDB client and its driver session. They are created only once, because the driver reconnects automatically.
pub(super) struct Connected {
    pub(super) client: MongoDbClient,
    /// The only MongoDB session, shared by all flows that use this connection. The writer task holds the lock while it
    /// uses the session.
    pub(super) session: tokio::sync::Mutex<ClientSession>,
    /// The ID of the MongoDB session. It is stored in every fence that is claimed through this connection.
    pub(super) session_id: Bson,
}

impl Shared {
    pub(super) fn new(url: &str, reach: Reach, application_name: &str, world: Arc<dyn World>) -> Shared {
        let (url, application_name) = (url.into(), application_name.into());
        Shared {
            url,
            reach,
            application_name,
            world,
            rejected: RejectedHistory::default(),
            has_requested_index: AtomicBool::new(false),
            connected: OnceCell::new(),
            check_login: CheckLogin::new(),
            slow_reason: Mutex::default(),
        }
    }

    pub(super) async fn connected(&self) -> Result<&Connected, Reason> {
        tokio::select! {
            biased;
            connected = self.connected.get_or_try_init(|| Box::pin(self.connect())) => connected,
            () = self.world.sleep(CONNECT_TIMEOUT) => Err(Reason::new(
                Code::SinkUnreachable,
                "mongodb: timed out while connecting and logging in",
            )),
        }
    }

    async fn connect(&self) -> Result<Connected, Reason> {
        let client = MongoDbClient::new(&self.url, &self.reach, &self.application_name).await?;
        // `isMaster` is older than `hello`, so every MongoDB-compatible server supports it.
        let server =
            client.database.run_command(doc! { "isMaster": 1 }).await.map_err(|error| client.error_reason(&error))?;
        let is_router = server.get_str("msg").is_ok_and(|kind| kind == "isdbgrid");
        if !is_router && !server.contains_key("setName") && !server.contains_key("isreplicaset") {
            return Err(client.reason(Code::SinkRefuses, STANDALONE));
        }
        // Amazon DocumentDB rejects causally consistent sessions. Tenure does not need causal consistency, because the
        // fences already keep the transactions in order.
        let session = client.database.client().start_session().causal_consistency(false);
        let session = session.await.map_err(|error| client.error_reason(&error))?;
        let session_id = session.id().get("id").cloned().unwrap_or_default();
        Ok(Connected { client, session: session.into(), session_id })
    }

    /// Checks that a new client can log in and read the fences. The shared client's open connections do not show
    /// whether the server still accepts the login.
    pub(super) async fn check(self: Arc<Self>) -> Result<(), Reason> {
        let shared = Arc::clone(&self);
        self.check_login.join_or(Box::pin(async move { shared.check_new_client().await })).await
    }

    async fn check_new_client(&self) -> Result<(), Reason> {
        let client = Box::pin(self.connect()).await?.client;
        let fences = self.in_time(&client, fence::read(&client.database, &[])).await?;
        fences.map(drop).map_err(|error| client.error_reason(&error))
    }

    /// Monitors a pending operation by pinging MongoDB, and reports the sink as slow in the meantime. Run it in a
    /// `select!` with the operation. It returns when two pings in a row fail or the operation times out.
    ///
    /// A slow operation is allowed to continue while MongoDB responds to pings. Cancelling the operation would only
    /// make MongoDB redo the same work.
    pub(super) async fn watch(&self, client: &MongoDbClient) -> Reason {
        let slow = Arc::new(
            client.reason(Code::SinkSlow, "the server is busy, or is waiting for a majority of the replica set"),
        );
        let (since, mut was_silent) = (self.world.now(), false);
        while self.world.now().since(since) < OPERATION_TIMEOUT {
            if !was_silent {
                self.world.sleep(WATCHDOG_INTERVAL).await;
            }
            let is_silent = tokio::select! {
                response = client.database.run_command(doc! { "ping": 1 }).into_future() => response.is_err(),
                () = self.world.sleep(RESPONSE_TIMEOUT) => true,
            };
            if is_silent && was_silent {
                break;
            }
            was_silent = is_silent;
            *self.slow_reason.lock() = Arc::downgrade(&slow);
        }
        client.reason(Code::SinkUnreachable, "the server is not responding")
    }

    /// Awaits a request that is not part of a claim or a batch. Fails if the request times out.
    pub(super) fn in_time<T>(
        &self,
        client: &MongoDbClient,
        request: impl Future<Output = T>,
    ) -> impl Future<Output = Result<T, Reason>> {
        // The driver's futures are large.
        let request = Box::pin(request);
        async move {
            let result = self.world.timeout(REQUEST_TIMEOUT, request).await;
            result.ok_or_else(|| client.reason(Code::SinkUnreachable, "the server did not respond in time"))
        }
    }

    /// Returns the reason why an operation is slow, if the watchdog is tracking one.
    pub(super) fn slow_reason(&self) -> Option<Reason> {
        self.slow_reason.lock().upgrade().as_deref().cloned()
    }
}
