//! Runs the statements of the gap ledger on the connection that claims fences, so that the ledger needs no connection
//! of its own. The task in [`claims`](super::claims) serves these requests between claims.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_connector::{
    sink::ledger::{GapTable, LedgerError},
    world::World,
};
use tenure_document::{flow::Reason, id::FlowId};
use tenure_flow_rules::gap::{Gap, SinkTime};
use tokio::sync::{mpsc, oneshot};
use tracing::debug;

use super::{gaps, session::Session, shared::Shared};

/// Timeout for a request, including the time that it waits for claims and for a new connection.
const GAP_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the server's responses to one request. The server cancels a slow statement earlier, so this timeout
/// means that the connection is broken.
const GAP_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of flows whose old gaps one statement deletes. The statement reads up to a thousand index entries for
/// each flow, and claims have to wait for it.
const MAX_TRIMMED_FLOWS: usize = 100;

type GapReply<T> = oneshot::Sender<Result<T, LedgerError>>;

/// One step of the ledger's work. See the functions with similar names in [`gaps`].
pub(super) enum GapRequest {
    Latest(Vec<FlowId>, GapReply<(SinkTime, Vec<Gap>)>),
    Upsert(Vec<Gap>, GapReply<Vec<String>>),
    Trim(Vec<String>, GapReply<()>),
}

impl GapRequest {
    /// Runs the request and sends its result. Marks the connection as broken if the server does not respond.
    pub(super) async fn run(self, shared: &Shared, session: &Session) {
        match self {
            GapRequest::Latest(flows, reply) => {
                respond(shared, session, reply, gaps::latest(shared, session, &flows)).await;
            }
            GapRequest::Upsert(changed, reply) => {
                respond(shared, session, reply, gaps::upsert(shared, session, &changed)).await;
            }
            GapRequest::Trim(flows, reply) => {
                respond(shared, session, reply, gaps::trim(shared, session, &flows)).await
            }
        }
    }

    pub(super) fn fail(self, reason: Reason) {
        let error = LedgerError::Failed(reason);
        match self {
            GapRequest::Latest(_, reply) => drop(reply.send(Err(error))),
            GapRequest::Upsert(_, reply) => drop(reply.send(Err(error))),
            GapRequest::Trim(_, reply) => drop(reply.send(Err(error))),
        }
    }
}

async fn respond<T>(
    shared: &Shared,
    session: &Session,
    reply: GapReply<T>,
    work: impl Future<Output = Result<T, LedgerError>>,
) {
    if reply.is_closed() {
        return;
    }
    let world: &dyn World = &*shared.world;
    let result = world.timeout(GAP_RESPONSE_TIMEOUT, work).await.unwrap_or_else(|| {
        session.mark_broken();
        Err(LedgerError::Failed(shared.reason("no response to a statement on tenure_gaps")))
    });
    drop(reply.send(result));
}

/// The table `tenure_gaps` of one PostgreSQL database. It keeps the task that claims fences running, but not the hub.
#[derive(Clone)]
pub(super) struct PostgresGapTable {
    pub(super) shared: Arc<Shared>,
    pub(super) requests: mpsc::UnboundedSender<GapRequest>,
}

impl PostgresGapTable {
    async fn request<T>(&self, request: impl FnOnce(GapReply<T>) -> GapRequest) -> Result<T, LedgerError> {
        let (reply, result) = oneshot::channel();
        // If the task has exited, the request is dropped, and `result` reports that.
        drop(self.requests.send(request(reply)));
        let world: &dyn World = &*self.shared.world;
        let problem = match world.timeout(GAP_REQUEST_TIMEOUT, result).await {
            Some(Ok(result)) => return result,
            Some(Err(_)) => "cannot use tenure_gaps because the sink's background task has exited",
            None => "timed out while waiting for a connection to use tenure_gaps",
        };
        Err(LedgerError::Failed(self.shared.reason(problem)))
    }
}

impl GapTable for PostgresGapTable {
    fn latest(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        let table = self.clone();
        Box::pin(async move { table.request(|reply| GapRequest::Latest(flows, reply)).await })
    }

    fn write(&self, changed: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        let table = self.clone();
        Box::pin(async move {
            let grown = table.request(|reply| GapRequest::Upsert(changed, reply)).await?;
            for flows in grown.chunks(MAX_TRIMMED_FLOWS) {
                // The gaps are stored, so an error must not make the ledger record the same events again.
                if let Err(error) = table.request(|reply| GapRequest::Trim(flows.to_vec(), reply)).await {
                    debug!(?error, "cannot delete old rows of tenure_gaps; retrying after each flow's next gap");
                    break;
                }
            }
            Ok(())
        })
    }
}
