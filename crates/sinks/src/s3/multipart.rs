//! Uploads a file without showing it to readers, and later shows or discards it.

use bytes::Bytes;
use object_store::{
    aws::AmazonS3,
    multipart::{MultipartStore as _, PartId},
};
use tenure_core::flow::{Reason, files::StagedFile, reason::Code};

use super::store::{ObjectStore, with_hashing};

impl ObjectStore {
    /// Sends a file as the only part of a new multipart upload.
    pub(super) async fn stage(&self, name: String, body: Bytes) -> Result<StagedFile, Reason> {
        let gone = || self.error(Code::SinkUnreachable, &name, "the store has discarded the upload");
        let create = |client: AmazonS3, path| async move { client.create_multipart(&path).await };
        let upload = self.send("starting the upload", &name, create).await?.ok_or_else(gone)?;
        let put = |client: AmazonS3, path| {
            let (upload, body) = (upload.clone(), body.clone());
            with_hashing(body.len(), async move { client.put_part(&path, &upload, 0, body.into()).await })
        };
        let part = self.send("uploading", &name, put).await?.ok_or_else(gone)?.content_id;
        Ok(StagedFile { name, upload, part, follows: None })
    }

    /// Completes an upload. Returns false if the upload no longer exists.
    pub(super) async fn complete(&self, file: &StagedFile) -> Result<bool, Reason> {
        let complete = |client: AmazonS3, path| async move {
            client.complete_multipart(&path, &file.upload, vec![PartId { content_id: file.part.clone() }]).await
        };
        Ok(self.send("completing the upload", &file.name, complete).await?.is_some())
    }

    /// Returns true if an upload still exists. The library cannot list uploads, so this adds a part that is never used.
    pub(super) async fn is_open(&self, file: &StagedFile) -> Result<bool, Reason> {
        let put = |client: AmazonS3, path| async move { client.put_part(&path, &file.upload, 1, "x".into()).await };
        Ok(self.send("checking the upload", &file.name, put).await?.is_some())
    }

    pub(super) async fn abort(&self, file: &StagedFile) -> Result<(), Reason> {
        let abort = |client: AmazonS3, path| async move { client.abort_multipart(&path, &file.upload).await };
        self.send("aborting the upload", &file.name, abort).await.map(drop)
    }
}
