//! Stores rejected records in a file on the node, one JSON object per line, for sinks that have no table for them.

use std::{
    fs::{self, OpenOptions},
    io::{self, BufWriter, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::future::BoxFuture;
use serde_json::json;
use tenure_codec::record::{Batch, Rejected};
use tenure_connector::sink::{ClaimError, Claimed, FlowSink, PendingWrite, Written};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_flow_rules::grant::{Grant, Permit};

/// Size at which the file is rotated. It is renamed to `FLOW.ndjson.1`, replacing the previous file of that name.
const MAX_FILE_BYTES: u64 = 16 * 1024 * 1024;

/// A sink whose rejected records are written to a file before the rest of their batch is delivered.
pub(crate) struct WithRejectedFile {
    sink: Arc<dyn FlowSink>,
    path: Arc<Path>,
}

impl WithRejectedFile {
    pub(crate) fn new(sink: Arc<dyn FlowSink>, dir: &Path, flow: &FlowId) -> WithRejectedFile {
        WithRejectedFile { sink, path: dir.join(format!("{flow}.ndjson")).into() }
    }
}

impl FlowSink for WithRejectedFile {
    fn claim(&self, grant: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        self.sink.claim(grant)
    }

    fn fence(&self, grant: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        self.sink.fence(grant)
    }

    fn write(&self, permit: Permit<'_>, seq: u64, batch: Batch) -> PendingWrite {
        if batch.rejected.is_empty() {
            return self.sink.write(permit, seq, batch);
        }
        let (sink, path, grant, until) =
            (Arc::clone(&self.sink), Arc::clone(&self.path), permit.grant.clone(), permit.until.cloned());
        PendingWrite::running(async move {
            let (file, rejected) = (Arc::clone(&path), batch.rejected.clone());
            let appended = tokio::task::spawn_blocking(move || append(&file, &rejected)).await;
            if let Err(error) = appended.unwrap_or_else(|error| Err(error.into())) {
                let detail = format!("cannot write rejected records to {}: {error}", path.display());
                return Written::Failed(Reason::new(Code::SinkRefuses, detail));
            }
            sink.write(Permit { grant: &grant, until: until.as_ref() }, seq, batch).await
        })
    }

    fn begin_stop(&self) -> bool {
        self.sink.begin_stop()
    }

    fn finish(&self) -> Option<BoxFuture<'static, ()>> {
        self.sink.finish()
    }

    fn warnings(&self) -> Vec<Reason> {
        self.sink.warnings()
    }
}

fn append(path: &Path, records: &[Rejected]) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    if fs::metadata(path).is_ok_and(|file| file.len() >= MAX_FILE_BYTES) {
        fs::rename(path, PathBuf::from(path).with_extension("ndjson.1"))?;
    }
    let mut file = BufWriter::new(OpenOptions::new().create(true).append(true).mode(0o600).open(path)?);
    let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    for record in records {
        let Rejected { error, raw, length, stage, .. } = record;
        let mut line = match std::str::from_utf8(raw) {
            Ok(text) => json!({ "at": at, "error": error, "length": length, "raw": text }),
            Err(_) => json!({ "at": at, "error": error, "length": length, "raw_base64": BASE64_STANDARD.encode(raw) }),
        };
        line["stage"] = stage.as_str().into();
        if let Some(context) = record.details(usize::MAX).context {
            line["context"] = serde_json::from_str(&context)?;
        }
        writeln!(file, "{line}")?;
    }
    file.into_inner()?.sync_data()
}
