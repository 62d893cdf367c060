//! The content of an upload, which comes either straight from the source or from a temporary file.

use std::{future::poll_fn, sync::Arc};

use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use hyper::HeaderMap;
use tenure_connector::{gauge::PipelinePhase, sink::driver::DrivenFlow};
use tenure_document::flow::Reason;
use tenure_net::download::Download;

use super::body_file::BodyFiles;

/// A body to send. Its bytes are counted in the flow's gauge once, when they arrive from the source.
pub(super) struct Content {
    /// The headers that describe the body, apart from its length.
    pub(super) headers: HeaderMap,
    /// The length in bytes, if it is known.
    pub(super) length: Option<u64>,
    pub(super) chunks: BoxStream<'static, Result<Bytes, Reason>>,
}

impl Content {
    /// Passes the source's body on as it arrives.
    pub(super) fn streamed(mut download: Download, flow: &DrivenFlow) -> Content {
        let (headers, length) = (download.headers.clone(), download.length);
        let (gauge, world) = (Arc::clone(&flow.gauge), Arc::clone(&flow.world));
        let chunks = stream::poll_fn(move |cx| download.poll_next(cx).map(Result::transpose))
            .inspect_ok(move |chunk| gauge.copied(chunk.len(), world.now()));
        Content { headers, length, chunks: chunks.boxed() }
    }

    /// Writes the source's entire body to a file, to find its length. The flow counts as running meanwhile.
    pub(super) async fn measured(
        mut download: Download,
        files: &Arc<BodyFiles>,
        flow: &DrivenFlow,
    ) -> Result<Content, Reason> {
        // A stalled download must not keep its disk space for ever.
        download.expect_end(&flow.spec);
        let mut file = files.create().await?;
        flow.enter(PipelinePhase::Running);
        while let Some(chunk) = poll_fn(|cx| download.poll_next(cx)).await? {
            flow.gauge.copied(chunk.len(), flow.world.now());
            file.append(chunk).await?;
        }
        let (length, gauge, world) = (Some(file.length()), Arc::clone(&flow.gauge), Arc::clone(&flow.world));
        // These bytes have been counted, but sending them is still activity.
        let chunks = file.into_chunks().inspect_ok(move |_| gauge.copied(0, world.now()));
        Ok(Content { headers: download.headers.clone(), length, chunks: chunks.boxed() })
    }
}
