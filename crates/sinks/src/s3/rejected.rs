//! Stores a flow's rejected records as JSON arrays below `_tenure/FLOW/rejected/`, and reads them back.

use std::borrow::Cow;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tenure_codec::record::{MAX_VALID_REJECTED_BYTES, Rejected, RejectedId, StoredDetails};
use tenure_connector::sink::archive::StoredRejected;
use tenure_document::{flow::Reason, token::Token};
use tenure_flow_rules::{
    files::{FileCommit, RejectedPart},
    gap::SinkTime,
};

use super::{log::FileLog, store::to_json};

const FOLDER: &str = "rejected/";
/// An object ends after the record that brings it to this size, so that reading a few records is cheap.
const PART_BYTES: usize = 1024 * 1024;

#[derive(Serialize, Deserialize)]
struct Entry {
    at: SinkTime,
    error: Box<str>,
    length: u64,
    #[serde(flatten)]
    content: Content,
    /// This field and the next two are missing from the objects of release 0.3.0.
    stage: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    original: Option<Content>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Content {
    Raw(String),
    /// Used for bytes that are not UTF-8, and for long records, which JSON's escapes could make six times as large.
    RawBase64(String),
}

impl Content {
    fn of(bytes: &[u8]) -> Content {
        match str::from_utf8(bytes) {
            Ok(text) if text.len() <= PART_BYTES => Content::Raw(text.to_owned()),
            _ => Content::RawBase64(BASE64_STANDARD.encode(bytes)),
        }
    }

    fn into_bytes(self) -> Option<Vec<u8>> {
        match self {
            Content::Raw(text) => Some(text.into_bytes()),
            Content::RawBase64(text) => BASE64_STANDARD.decode(text).ok(),
        }
    }
}

/// The name starts with the end of the records, so that a listing can skip those that have been replayed.
fn name(RejectedPart { records, revision, token }: &RejectedPart) -> String {
    format!("{FOLDER}{:012}-{}-{revision}-{token}.json", records.end, records.start)
}

fn parse_name(name: &str) -> Option<RejectedPart> {
    let numbers: Option<Vec<u64>> = name.strip_suffix(".json")?.split(['-', '.']).map(|it| it.parse().ok()).collect();
    let [end, start, revision, lineage, epoch, attempt] = numbers?[..] else { return None };
    Some(RejectedPart {
        records: start..end,
        revision,
        token: Token { lineage, epoch, attempt: attempt.try_into().ok()? },
    })
}

/// Returns the names and contents of the objects for a batch's records, which `commit` does not count yet.
pub(super) fn encode(records: &[Rejected], commit: &FileCommit) -> Vec<(String, Bytes)> {
    let (mut objects, mut entries, mut bytes) = (Vec::new(), Vec::new(), 0);
    for (end, record) in (commit.rejected + 1..).zip(records) {
        let details = record.details(MAX_VALID_REJECTED_BYTES);
        entries.push(Entry {
            at: commit.at,
            error: record.error.clone(),
            length: record.length,
            content: Content::of(&record.raw),
            stage: details.stage.map(str::to_owned),
            original: details.original.map(Content::of),
            context: details.context.map(Cow::into_owned),
        });
        bytes += record.weight();
        if bytes >= PART_BYTES || end == commit.rejected + records.len() as u64 {
            let part = RejectedPart {
                records: end - entries.len() as u64..end,
                revision: commit.revision(),
                token: commit.token,
            };
            objects.push((name(&part), to_json(&std::mem::take(&mut entries))));
            bytes = 0;
        }
    }
    objects
}

/// Lists the objects that hold the flow's rejected records as of `newest`, oldest first.
pub(super) async fn parts(log: FileLog<'_>, newest: &FileCommit) -> Result<Vec<RejectedPart>, Reason> {
    if newest.replayed >= newest.rejected {
        return Ok(Vec::new());
    }
    let names = log.store.list(&log.own(FOLDER), &format!("{:012}", newest.replayed)).await?;
    Ok(newest.committed_parts(names.iter().filter_map(|name| parse_name(name)).collect()))
}

/// Reads the records of `part` whose numbers are in `wanted`.
pub(super) async fn read(
    log: FileLog<'_>,
    part: &RejectedPart,
    wanted: std::ops::Range<u64>,
) -> Result<Vec<StoredRejected>, Reason> {
    let entries: Vec<Entry> = log.store.read(&log.own(&name(part))).await?.unwrap_or_default();
    let stored = |(id, Entry { at, error, length, content, stage, original, context }): (u64, Entry)| {
        // A damaged record then counts as truncated, and is not replayed as a row.
        let (raw, original) = (content.into_bytes().unwrap_or_default(), original.and_then(Content::into_bytes));
        let details =
            StoredDetails { stage: stage.as_deref(), original: original.as_deref(), context: context.map(Cow::Owned) };
        StoredRejected {
            id: RejectedId(id.to_string().into()),
            token: part.token,
            at,
            record: Rejected::from_stored(&error, raw.into(), length, details),
        }
    };
    Ok(part.records.clone().zip(entries).filter(|(id, _)| wanted.contains(id)).map(stored).collect())
}
