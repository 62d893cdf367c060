//! Fence documents, in `tenure_flow_fence`: one for each flow.
//!
//! ```text
//! { _id: "acme.trades", lineage, epoch, attempt, holder,      who may write
//!   seq, nonce, position,                                     the last durable batch
//!   origin, about, at,                                        what the position speaks of
//!   session }                                                 whose open transaction a claim may end
//! ```

use std::collections::BTreeMap;

use futures_util::TryStreamExt as _;
use mongodb::{
    Database,
    bson::{Bson, Document, doc},
    error::Error,
};
use tenure_core::{
    grant::Grant,
    id::FlowId,
    token::{Holder, Token},
};

use super::encoded::Encoded;
use crate::{
    record::Position,
    sink::{
        ClaimError, Claimed,
        committer::{Nonce, StoredFence, Submission},
    },
};

pub(super) const FENCES: &str = "tenure_flow_fence";

/// A fence document, as it was read.
pub(super) struct Fence {
    pub(super) stored: StoredFence,
    pub(super) session: Bson,
    origin: u64,
    about: Option<String>,
    position: Option<String>,
}

/// The fences of these flows as a majority knows them: only that cannot be taken back.
pub(super) async fn read(database: &Database, flows: &[FlowId]) -> Result<BTreeMap<FlowId, Fence>, Error> {
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    let found = database.collection(FENCES).find(doc! { "_id": { "$in": ids } }).await?;
    Ok(found.try_collect::<Vec<Document>>().await?.iter().filter_map(parsed).collect())
}

fn parsed(document: &Document) -> Option<(FlowId, Fence)> {
    // MongoDB has no unsigned numbers, so the bits are kept. An export and an import narrow small ones.
    let number =
        |name| document.get_i64(name).or_else(|_| document.get_i32(name).map(i64::from)).ok().map(|n| n as u64);
    let text = |name| document.get_str(name).ok().map(str::to_owned);
    let token = Token { lineage: number("lineage")?, epoch: number("epoch")?, attempt: number("attempt")? as u32 };
    let holder = Holder(u128::from_str_radix(&text("holder")?, 16).ok()?);
    let fence = Fence {
        stored: StoredFence { token, holder, seq: number("seq")?, nonce: Nonce(number("nonce")?) },
        session: document.get("session").cloned().unwrap_or_default(),
        origin: number("origin")?,
        about: text("about"),
        position: text("position"),
    };
    Some((FlowId::new(&text("_id")?).ok()?, fence))
}

/// What a claim does next.
pub(super) enum Step {
    /// The fence is as the claim wants it, or above it.
    Done(Result<Claimed, ClaimError>),
    /// This statement of an `update`, and then a look at what became of it.
    Write(Document),
}

/// A claim, one step further. It is repeated until it is done, so lost answers and races need no rule of their own. A
/// greater origin forgets the position, and so does a claim of other rows than the position is about.
pub(super) fn claim(found: Option<&Fence>, grant: &Grant, about: Option<&str>, session: &Bson) -> Step {
    let mut set = held_by(grant.token, grant.holder);
    set.extend(doc! { "session": session, "origin": grant.origin as i64 });
    set.extend(about.map(|about| ("about".to_owned(), Bson::from(about))));
    let Some(found) = found else {
        set.extend(doc! { "seq": 0_i64, "nonce": 0_i64 });
        let mut create = statement(&grant.flow, doc! { "lineage": { "$exists": false } }, set);
        create.insert("upsert", true);
        return Step::Write(create);
    };
    let StoredFence { token, holder, seq, .. } = found.stored;
    let is_ours = (token, holder) == (grant.token, grant.holder);
    if token >= grant.token && !is_ours {
        return Step::Done(Err(ClaimError::Higher(token)));
    }
    let is_news = about.is_some() && about != found.about.as_deref();
    let origin = grant.origin.max(found.origin + u64::from(is_news && found.about.is_some()));
    if origin > found.origin {
        set.insert("position", Bson::Null);
    } else if is_ours && !is_news && found.session == *session {
        return Step::Done(Ok(Claimed { seq, position: found.position.as_deref().map(|text| Position(text.into())) }));
    }
    set.insert("origin", origin as i64);
    let mut as_found = held_by(token, holder);
    as_found.insert("origin", found.origin as i64);
    Step::Write(statement(&grant.flow, as_found, set))
}

/// Moves a flow's fence on by one batch, if it is as the writer believes.
pub(super) fn advance(batch: &Submission<Encoded>, nonce: Nonce) -> Document {
    let mut set = doc! { "seq": batch.seq as i64, "nonce": nonce.0 as i64 };
    set.extend(batch.load.batch.position.iter().map(|position| ("position".to_owned(), Bson::from(&*position.0))));
    let mut believed = held_by(batch.token, batch.holder);
    believed.insert("seq", batch.seq as i64 - 1);
    statement(&batch.flow, believed, set)
}

fn held_by(Token { lineage, epoch, attempt }: Token, holder: Holder) -> Document {
    doc! { "lineage": lineage as i64, "epoch": epoch as i64, "attempt": i64::from(attempt), "holder": holder.to_string() }
}

fn statement(flow: &FlowId, mut only_if: Document, set: Document) -> Document {
    only_if.insert("_id", flow.as_str());
    doc! { "q": only_if, "u": { "$set": set, "$currentDate": { "at": true } } }
}
