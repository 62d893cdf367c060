//! Uploads a file without showing it to readers, and later shows or discards it.

use bytes::Bytes;
use object_store::{
    aws::AmazonS3,
    multipart::{MultipartStore as _, PartId},
};
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::files::StagedFile;

use super::store::{ObjectStore, with_hashing};

impl ObjectStore {
    /// Sends a file as the only part of a new multipart upload.
    pub(super) async fn stage(&self, name: String, body: Bytes) -> Result<StagedFile, Reason> {
        let gone = || self.error(Code::SinkUnreachable, &name, "the store has discarded the upload");
        let create = |client: AmazonS3, path| async move { client.create_multipart(&path).await };
        let upload = self.send("starting the upload", &name, create).await?.ok_or_else(gone)?;
        let part = self.upload_part(&name, &upload, &body).await?.ok_or_else(gone)?;
        Ok(StagedFile { name, upload, part, follows: None })
    }

    /// Returns the ID of the part, or `None` if the upload no longer exists.
    async fn upload_part(&self, name: &str, upload: &str, body: &Bytes) -> Result<Option<String>, Reason> {
        let put = |client: AmazonS3, path| {
            let (upload, body) = (upload.to_owned(), body.clone());
            with_hashing(body.len(), async move { client.put_part(&path, &upload, 0, body.into()).await })
        };
        Ok(self.send("uploading", name, put).await?.map(|part| part.content_id))
    }

    /// Completes an upload. Returns false if the upload no longer exists, or if a file has its name.
    ///
    /// If a completion fails halfway, MinIO keeps the upload but forgets its part. The part is then sent again, if the
    /// caller still has the file's `body`. No other error justifies that: an encrypted part gets a new ID, so another
    /// node could no longer complete the upload.
    pub(super) async fn complete(&self, file: &StagedFile, body: Option<&Bytes>) -> Result<bool, Reason> {
        let (path, mut part, mut body) = (self.path(&file.name)?, file.part.clone(), body);
        loop {
            let complete = |_: AmazonS3, path| {
                let parts = vec![PartId { content_id: part.clone() }];
                async move { self.create_only.complete_multipart(&path, &file.upload, parts).await }
            };
            match (self.retry(path.clone(), complete).await, body.take()) {
                (Ok(response), _) => return Ok(response.is_some()),
                (Err(failure), Some(body)) if failure.is_part_missing => {
                    let Some(new) = self.upload_part(&file.name, &file.upload, body).await? else { return Ok(false) };
                    part = new;
                }
                (Err(failure), _) => return Err(self.failed("completing the upload", &file.name, &failure)),
            }
        }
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
