//! Feeds the contents of a file to a flow that has an `ingest` source, as if they were the body of one request.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_connector::source::{Chunk, End, Opener, Source, SourceSecrets, with_converter};
use tenure_document::flow::{Reason, Spec, reason::Code};
use tenure_sources::{exec::ExecList, opener::Sources};

#[derive(Clone)]
pub(super) struct RequestBody(pub(super) Bytes, pub(super) SourceSecrets);

impl Opener for RequestBody {
    fn open(&self, spec: &Arc<Spec>, _: Option<&Position>) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        let (body, converter) = (self.clone(), Sources::new(ExecList::default()).converter(spec, Vec::new()));
        let secrets = self.1.clone();
        Box::pin(async move { Ok(with_converter(secrets.guard(Box::new(body)), converter.await?)) })
    }
}

impl Source for RequestBody {
    fn poll_next(&mut self, _: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        take(Chunk { bytes: &self.0, end: End::Record });
        Poll::Ready(Err(Reason::new(Code::SourceEnded, "the body has ended")))
    }
}
