//! Limits the memory that large `ingest` request bodies use on one port.

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::body::{Body, Bytes, HttpBody as _};
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tenure_document::id::FlowId;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use crate::{problem::Problem, request};

/// Maximum size of an `ingest` body in bytes: three times the largest batch of an `http` sink.
pub(crate) const MAX_UPLOAD_BYTES: usize = 16 * 1024 * 1024;
/// The total memory budget for uploads, as a multiple of `MAX_UPLOAD_BYTES`. `MAX_UPLOADS_PER_FLOW` is the budget of
/// one flow, in the same unit.
const MAX_UPLOADS: usize = 16;
const MAX_UPLOADS_PER_FLOW: usize = 2;
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The memory budgets for uploads, in total and per flow. One permit is one byte.
pub(crate) struct Uploads {
    all: Arc<Semaphore>,
    shares: Mutex<HashMap<FlowId, Arc<Semaphore>>>,
}

/// Permits from the flow's budget and from the total budget. Dropping them releases the memory.
type Reservation = [OwnedSemaphorePermit; 2];

/// A body that holds its memory reservation until it is dropped. It may stay queued for its flow after the sender has
/// disconnected.
struct Upload {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Upload {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Uploads {
    pub(crate) fn new() -> Uploads {
        Uploads { all: Arc::new(Semaphore::new(MAX_UPLOADS * MAX_UPLOAD_BYTES)), shares: Mutex::default() }
    }

    /// Reads a body. First reserves memory for the largest size that the body may have, and afterwards releases the
    /// part that was not needed.
    pub(crate) async fn read(&self, flow: &FlowId, body: Body) -> Result<Bytes, Problem> {
        let max_length = body.size_hint().upper().unwrap_or(MAX_UPLOAD_BYTES as u64);
        if max_length > MAX_UPLOAD_BYTES as u64 {
            return Err(Problem::too_large(MAX_UPLOAD_BYTES));
        }
        let Ok(Some(mut room)) = timeout(RESERVE_TIMEOUT, self.room(flow, max_length as u32)).await else {
            return Err(busy());
        };
        let read = timeout(request::BODY_TIMEOUT, request::unreserved_body(body, MAX_UPLOAD_BYTES));
        let bytes = read.await.map_err(|_| request::too_slow())??;
        room.iter_mut().for_each(|permit| drop(permit.split(permit.num_permits().saturating_sub(bytes.len()))));
        Ok(Bytes::from_owner(Upload { bytes, _reservation: room }))
    }

    /// Reads a body whose sender is not authenticated yet. Memory is reserved only for bytes that have arrived, so that
    /// a connection which merely stays open cannot block other senders.
    pub(crate) async fn read_unauthenticated(&self, flow: &FlowId, body: Body) -> Result<Bytes, Problem> {
        if body.size_hint().lower() > MAX_UPLOAD_BYTES as u64 {
            return Err(Problem::too_large(MAX_UPLOAD_BYTES));
        }
        let read = async {
            let mut room = self.room(flow, 0).await.ok_or_else(busy)?;
            let (mut parts, mut bytes) = (body.into_data_stream(), Vec::new());
            while let Some(part) = parts.next().await {
                let part = part.map_err(|error| request::incomplete_body(&error))?;
                if bytes.len() + part.len() > MAX_UPLOAD_BYTES {
                    return Err(Problem::too_large(MAX_UPLOAD_BYTES));
                }
                for permit in &mut room {
                    let more = Arc::clone(permit.semaphore()).try_acquire_many_owned(part.len() as u32);
                    permit.merge(more.map_err(|_| busy())?);
                }
                bytes.extend_from_slice(&part);
            }
            Ok(Bytes::from_owner(Upload { bytes: bytes.into_boxed_slice().into(), _reservation: room }))
        };
        timeout(request::BODY_TIMEOUT, read).await.map_err(|_| request::too_slow())?
    }

    async fn room(&self, flow: &FlowId, bytes: u32) -> Option<Reservation> {
        let own = self.share(flow).acquire_many_owned(bytes).await.ok()?;
        Some([own, Arc::clone(&self.all).acquire_many_owned(bytes).await.ok()?])
    }

    fn share(&self, flow: &FlowId) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        Arc::clone(
            shares
                .entry(flow.clone())
                .or_insert_with(|| Arc::new(Semaphore::new(MAX_UPLOADS_PER_FLOW * MAX_UPLOAD_BYTES))),
        )
    }
}

fn busy() -> Problem {
    Problem::retry_later("busy", "too many large requests are in progress; retry later")
}

#[cfg(test)]
mod tests {
    use futures_util::{future::join_all, stream};

    use super::*;

    fn flow(n: usize) -> FlowId {
        FlowId::new(&format!("f{n}")).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_uploads_to_one_flow_do_not_block_uploads_to_other_flows() {
        let uploads = Uploads::new();
        let send = async |n, body| uploads.read(&flow(n), body).await.map(drop).map_err(|problem| problem.code.clone());
        for (flows, expected) in [(MAX_UPLOADS, Err("busy".to_owned())), (1, Ok(()))] {
            let hangs = |n| send(n % flows, Body::from_stream(stream::pending::<std::io::Result<Bytes>>()));
            let (hung, other) = tokio::join!(join_all((0..MAX_UPLOADS).map(hangs)), send(99, "row".into()));
            assert_eq!((&hung[0], other), (&Err("body_broken".to_owned()), expected), "{flows} flows");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unauthenticated_upload_reserves_memory_only_for_the_bytes_received() {
        let (uploads, id) = (Uploads::new(), flow(0));
        let send = |body| uploads.read_unauthenticated(&id, body);
        let hangs = |_| send(Body::from_stream(stream::pending::<std::io::Result<Bytes>>()));
        let (_, first) = tokio::join!(join_all((0..MAX_UPLOADS).map(hangs)), send(vec![0; MAX_UPLOAD_BYTES].into()));
        let held = [first.unwrap(), send(vec![0; MAX_UPLOAD_BYTES].into()).await.unwrap()];
        assert_eq!(send("row".into()).await.unwrap_err().code, "busy");
        drop(held);
        assert_eq!(send("row".into()).await.unwrap(), "row");
    }

    #[tokio::test]
    async fn an_upload_reserves_only_as_much_memory_as_its_body_needs() {
        let (uploads, body) = (Uploads::new(), Body::from_stream(stream::iter([std::io::Result::Ok("row")])));
        let taken = || {
            [
                MAX_UPLOADS * MAX_UPLOAD_BYTES - uploads.all.available_permits(),
                MAX_UPLOADS_PER_FLOW * MAX_UPLOAD_BYTES - uploads.share(&flow(0)).available_permits(),
            ]
        };
        let read = uploads.read(&flow(0), body).await.unwrap();
        let queued = read.clone();
        drop(read);
        assert_eq!(taken(), [3, 3], "the memory stays reserved while a clone is queued");
        drop(queued);
        assert_eq!(taken(), [0, 0]);
        assert_eq!(uploads.read(&flow(0), vec![0; 3 * MAX_UPLOAD_BYTES].into()).await.unwrap_err().status, 413);
    }
}
