//! The `serve` sink, which streams the feed in the response to a GET request.
//!
//! The sink keeps nothing. The flow counts as running while it waits for readers, and opens its source once for each
//! reader. A reader that comes, goes or fails therefore never restarts the flow, and costs no write to the store.

mod records;
mod status;

use std::{future::poll_fn, path::PathBuf, sync::Arc};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hyper::header::CONTENT_LENGTH;
use tenure_connector::{
    gauge::PipelinePhase,
    outlets::{GatewayUsage, Outlets, Piece, ReadRefusal, Reader},
    sink::driver::{DrivenFlow, FlowDriver},
    world::World,
};
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{Codec, Readers, Secret, Serve},
};
use tenure_flow_rules::supervisor::Exit;
use tenure_system::secret;

use self::status::Status;

/// Maximum number of simultaneous readers of a flow with the `bytes` codec. Each has its own connection to the upstream.
const MAX_BYTES_READERS: usize = 16;

/// Serves one flow's readers. A new one is created each time the flow starts.
pub(crate) struct ServeSink {
    token: Secret,
    outlets: Outlets,
    rejected_dir: Option<PathBuf>,
    status: Arc<Status>,
}

impl ServeSink {
    /// Creates the sink. May block, because it checks that the token can be read.
    pub(crate) fn new(
        sink: &Serve,
        outlets: Outlets,
        rejected_dir: Option<PathBuf>,
        world: Arc<dyn World>,
    ) -> Result<ServeSink, Reason> {
        secret::resolve(&sink.token)?;
        Ok(ServeSink { token: sink.token.clone(), outlets, rejected_dir, status: Arc::new(Status::new(world)) })
    }

    /// Serves one reader until its response is complete, its source fails or it disconnects.
    async fn serve(&self, flow: &DrivenFlow, reader: Reader) {
        let _present = self.status.reader();
        flow.gauge.begin_reader(flow.world.now());
        let sending = async {
            match flow.spec.codec {
                Codec::Bytes(_) => self.send_bytes(flow, &reader).await?,
                _ => self.send_records(flow, &reader).await?,
            }
            reader.send(Piece::End).await;
            Ok::<(), Reason>(())
        };
        let sent = tokio::select! {
            biased;
            () = reader.gone() => Ok(()),
            sent = sending => sent,
        };
        match sent {
            Ok(()) => (),
            Err(reason) if reason.code == Code::LeaseDoubtful => reader.refuse(ReadRefusal::NotHere),
            Err(reason) => {
                self.status.failed(&flow.spec.id, reason);
                reader.refuse(ReadRefusal::SourceFailed);
            }
        }
    }

    async fn send_bytes(&self, flow: &DrivenFlow, reader: &Reader) -> Result<(), Reason> {
        let mut download = flow.opener.download(&flow.spec).await?;
        let mut headers = download.headers.clone();
        if let Some(length) = download.length {
            headers.insert(CONTENT_LENGTH, length.into());
        }
        self.status.opened();
        reader.begin(headers);
        while let Some(chunk) = poll_fn(|cx| download.poll_next(cx)).await? {
            flow.gauge.copied(chunk.len(), flow.world.now());
            reader.send(Piece::Data(chunk)).await;
        }
        Ok(())
    }
}

impl FlowDriver for ServeSink {
    fn run<'a>(&'a self, flow: &'a DrivenFlow) -> BoxFuture<'a, Exit> {
        Box::pin(async move {
            // Report a missing secret or command at once, rather than when the first reader arrives.
            flow.enter(PipelinePhase::Opening);
            if let Err(reason) = flow.opener.check(&flow.spec).await {
                return Exit::Failed(reason);
            }
            let is_bytes = matches!(flow.spec.codec, Codec::Bytes(_));
            let max_readers = if flow.spec.source.readers == Some(Readers::One) { 1 } else { MAX_BYTES_READERS };
            let (status, gauge, world) = (Arc::clone(&self.status), Arc::clone(&flow.gauge), Arc::clone(&flow.world));
            let on_usage = move |usage: GatewayUsage| {
                if usage.has_succeeded {
                    gauge.begin_reader(world.now());
                }
                if usage.bytes > 0 {
                    gauge.copied(usage.bytes as usize, world.now());
                }
                status.served_elsewhere(usage);
            };
            let mut readers = FuturesUnordered::new();
            // Declared after `readers`, so that it is dropped first. The readers then see that the flow has stopped,
            // and not that they were replaced.
            let mut outlet = self.outlets.open(flow, &self.token, Box::new(on_usage));
            flow.enter(PipelinePhase::Running);
            loop {
                let reader = tokio::select! {
                    biased;
                    Some(()) = readers.next() => continue,
                    reader = outlet.next_reader() => reader,
                };
                if !is_bytes {
                    // This closes the previous reader's source before the next one is opened.
                    readers.clear();
                }
                if readers.len() < max_readers {
                    readers.push(Box::pin(self.serve(flow, reader)));
                } else {
                    reader.refuse(ReadRefusal::Busy);
                }
            }
        })
    }

    fn status(&self) -> Option<Reason> {
        self.status.reason()
    }
}
