//! Fence documents. The collection `tenure_flow_fence` has one for each flow.
//!
//! ```text
//! { _id: "acme.trades", lineage, epoch, attempt, holder,      the writer that holds the fence
//!   seq, nonce, position,                                     the last durable batch
//!   origin, about, at,                                        the position's scope; time of the last update
//!   session }                                                 the session whose transaction a claim may abort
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

/// A parsed fence document.
pub(super) struct Fence {
    pub(super) stored: StoredFence,
    pub(super) session: Bson,
    origin: u64,
    about: Option<String>,
    position: Option<String>,
}

/// Reads the fences of these flows with majority read concern, because only majority-committed data cannot be rolled
/// back.
pub(super) async fn read(database: &Database, flows: &[FlowId]) -> Result<BTreeMap<FlowId, Fence>, Error> {
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    let found = database.collection(FENCES).find(doc! { "_id": { "$in": ids } }).await?;
    Ok(found.try_collect::<Vec<Document>>().await?.iter().filter_map(parsed).collect())
}

fn parsed(document: &Document) -> Option<(FlowId, Fence)> {
    // MongoDB has no unsigned integers, so the bits are stored as an `i64`. An export and import may narrow small
    // values to `i32`.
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

/// The next step of a claim.
pub(super) enum Step {
    /// The claim is complete: the fence already has the claimed values, or a higher token.
    Done(Result<Claimed, ClaimError>),
    /// Run this `update` statement, then read the fence again to see the outcome.
    Write(Document),
}

/// Decides the next step of a claim from the current fence. The caller repeats this until the claim is done, so lost
/// responses and races need no special handling.
///
/// The stored position is discarded if the grant has a higher `origin`, as it does after `restart --from-start`. It is
/// also discarded if `about`, which names the collection and the position's field, differs from the stored value.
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
    let scope_changed = about.is_some() && about != found.about.as_deref();
    let origin = grant.origin.max(found.origin + u64::from(scope_changed && found.about.is_some()));
    if origin > found.origin {
        set.insert("position", Bson::Null);
    } else if is_ours && !scope_changed && found.session == *session {
        return Step::Done(Ok(Claimed { seq, position: found.position.as_deref().map(|text| Position(text.into())) }));
    }
    set.insert("origin", origin as i64);
    let mut as_found = held_by(token, holder);
    as_found.insert("origin", found.origin as i64);
    Step::Write(statement(&grant.flow, as_found, set))
}

/// Builds the statement that advances a flow's fence by one batch, provided that the fence has the values that the
/// writer expects.
pub(super) fn advance(batch: &Submission<Encoded>, nonce: Nonce) -> Document {
    let mut set = doc! { "seq": batch.seq as i64, "nonce": nonce.0 as i64 };
    set.extend(batch.load.batch.position.iter().map(|position| ("position".to_owned(), Bson::from(&*position.0))));
    let mut expected = held_by(batch.token, batch.holder);
    expected.insert("seq", batch.seq as i64 - 1);
    statement(&batch.flow, expected, set)
}

fn held_by(Token { lineage, epoch, attempt }: Token, holder: Holder) -> Document {
    doc! { "lineage": lineage as i64, "epoch": epoch as i64, "attempt": i64::from(attempt), "holder": holder.to_string() }
}

fn statement(flow: &FlowId, mut only_if: Document, set: Document) -> Document {
    only_if.insert("_id", flow.as_str());
    doc! { "q": only_if, "u": { "$set": set, "$currentDate": { "at": true } } }
}
