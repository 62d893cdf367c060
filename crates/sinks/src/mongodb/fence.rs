//! Fence documents. The collection `tenure_flow_fence` has one for each flow, with these fields:
//!
//! - `_id`: the flow's ID, such as `acme.trades`.
//! - `lineage`, `epoch`, `attempt`: the fencing token of the writer that holds the fence.
//! - `holder`: the ID of that writer.
//! - `seq`, `nonce`, `position`: the sequence number, nonce and position of the last durable batch.
//! - `origin`: a counter that increases when the stored position is discarded.
//! - `about`: the collection and the field that the position refers to.
//! - `former`: the note with the flow's former positions, if it has any. It is here so that one write changes both.
//! - `at`: the time of the last update.
//! - `session`: the writer's MongoDB session. A later claim may abort this session's transaction.

use std::collections::BTreeMap;

use futures_util::TryStreamExt as _;
use mongodb::{
    Database,
    bson::{Bson, DateTime, Document, doc},
    error::Error,
};
use tenure_codec::record::{Position, PositionTag};
use tenure_connector::{
    committer::{Nonce, StoredFence, Submission},
    sink::{ClaimError, Claimed},
};
use tenure_document::{
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::{
    gap::{FenceBefore, SinkTime},
    grant::Grant,
    scope::{NOTE_HOLDER, NOTE_TOKEN, TableFacts, TableSwitch, TableSwitched},
};

use super::{
    collections::first_batch,
    encoded::Encoded,
    error::{UNAUTHORIZED, code},
    fields,
};

pub(super) const FENCES: &str = "tenure_flow_fence";

/// A parsed fence document.
pub(super) struct Fence {
    pub(super) stored: StoredFence,
    pub(super) session: Bson,
    origin: u64,
    about: Option<String>,
    former: Option<String>,
    position: Option<String>,
    at: SinkTime,
}

impl Fence {
    pub(super) fn is_held_by(&self, grant: &Grant) -> bool {
        (self.stored.token, self.stored.holder) == (grant.token, grant.holder)
    }

    /// Returns the change of scope that must follow, if `grant` has claimed this fence and has another scope.
    pub(super) fn switch_to<'s>(&'s self, grant: &'s Grant, to: Option<&'s str>) -> Option<TableSwitch<'s>> {
        let is_claimed = self.is_held_by(grant) && self.origin >= grant.origin;
        let (to, from) = to.zip(self.about.as_deref()).filter(|(to, from)| to != from && is_claimed)?;
        Some(grant.table_switch(to, from, self.position.as_deref(), self.origin))
    }

    /// Returns what the gap ledger needs to know about a fence that is about to be claimed.
    pub(super) fn before(&self) -> FenceBefore {
        FenceBefore { token: self.stored.token, seq: self.stored.seq, at: self.at, position: self.position.clone() }
    }

    /// Updates `before` from the claimed fence, if the previous holder committed between the claim's read and its write.
    pub(super) fn add_late_commits(&self, before: &mut FenceBefore) {
        if self.stored.seq != before.seq {
            (before.seq, before.at) = (self.stored.seq, self.at);
            before.position = self.position.clone().or(before.position.take());
        }
    }
}

/// Reads the fences of these flows with majority read concern, because only majority-committed data cannot be rolled
/// back.
pub(super) async fn read(database: &Database, flows: &[FlowId]) -> Result<BTreeMap<FlowId, Fence>, Error> {
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    let found = database.collection(FENCES).find(doc! { "_id": { "$in": ids } }).await?;
    Ok(found.try_collect::<Vec<Document>>().await?.iter().filter_map(parsed).collect())
}

fn parsed(document: &Document) -> Option<(FlowId, Fence)> {
    let number = |name| fields::number(document, name);
    let text = |name| document.get_str(name).ok().map(str::to_owned);
    let token = fields::token(document)?;
    let holder = Holder(u128::from_str_radix(&text("holder")?, 16).ok()?);
    let fence = Fence {
        stored: StoredFence { token, holder, seq: number("seq")?, nonce: Nonce(number("nonce")?) },
        session: document.get("session").cloned().unwrap_or_default(),
        origin: number("origin")?,
        about: text("about"),
        former: text("former"),
        position: text("position"),
        at: document.get_datetime("at").copied().unwrap_or_else(|_| DateTime::now()).timestamp_millis(),
    };
    Some((FlowId::new(&text("_id")?).ok()?, fence))
}

/// The next step of a claim.
pub(super) enum Step {
    /// The claim has finished. It succeeded if the fence now has the claimed values, and failed if the fence has a
    /// higher token.
    Done(Result<Claimed, ClaimError>),
    /// The caller must run this `update` statement, then read the fence again to see the outcome.
    Write(Document),
}

/// Decides the next step of a claim from the current fence. The caller repeats this until the claim is done, so lost
/// responses and races need no special handling.
///
/// The stored position is discarded if `grant.origin` is higher than the fence's `origin` counter, as it is after
/// `restart --from-start`. A fence with another scope than `about` is only raised, and the claim is not done until
/// [`switch_scope`] has changed it.
pub(super) fn claim(found: Option<&Fence>, grant: &Grant, about: Option<&str>, session: &Bson) -> Step {
    let mut set = held_by(grant.token, grant.holder);
    set.extend(doc! { "session": session, "origin": grant.origin as i64 });
    let first_scope = about.filter(|_| found.is_none_or(|found| found.about.is_none()));
    set.extend(first_scope.map(|about| ("about".to_owned(), Bson::from(about))));
    let Some(found) = found else {
        set.extend(doc! { "seq": 0_i64, "nonce": 0_i64 });
        let mut create = statement(&grant.flow, doc! { "lineage": { "$exists": false } }, set);
        create.insert("upsert", true);
        return Step::Write(create);
    };
    let StoredFence { token, holder, seq, .. } = found.stored;
    let is_ours = found.is_held_by(grant);
    if token >= grant.token && !is_ours {
        return Step::Done(Err(ClaimError::Higher(token)));
    }
    let scope_changed = about.is_some() && about != found.about.as_deref();
    let origin = grant.origin.max(found.origin);
    if origin > found.origin {
        set.insert("position", Bson::Null);
    } else if is_ours && !scope_changed && found.session == *session {
        let position = found.position.as_deref().map(|text| Position(text.into()));
        return Step::Done(Ok(Claimed { seq, position, tag: PositionTag::of_nonce(found.stored.nonce.0) }));
    }
    set.insert("origin", origin as i64);
    let mut as_found = held_by(token, holder);
    as_found.insert("origin", found.origin as i64);
    Step::Write(statement(&grant.flow, as_found, set))
}

/// Decides how `fence` gets the scope of its flow. Also returns the statements that do so, which must be run in order.
pub(super) async fn switch_scope(
    database: &Database,
    fence: &Fence,
    switch: TableSwitch<'_>,
) -> Result<(TableSwitched, Vec<Document>), Error> {
    let find_first = |name: &str| doc! { "find": name, "projection": { "_id": 1 }, "limit": 1, "singleBatch": true };
    let is_empty = match switch.table() {
        None => false,
        Some(name) => match database.run_command(find_first(name)).await {
            Ok(reply) => first_batch(&reply).next().is_none(),
            // A collection that the user may not read is assumed to have documents.
            Err(error) if code(&error) == Some(UNAUTHORIZED) => false,
            Err(error) => return Err(error),
        },
    };
    let mut facts = TableFacts { is_empty, ..TableFacts::default() };
    let (keys, flow_key) = (switch.note_keys(&facts), switch.flow_key());
    for (key, note) in read(database, &keys).await? {
        facts.notes.extend(note.about.map(|text| (key, text)));
    }
    facts.notes.extend(fence.former.clone().map(|text| (flow_key.clone(), text)));
    let switched = switch.decide(&facts);
    let mut set = doc! { "about": switch.to, "position": switched.position.clone(), "origin": switched.origin as i64 };
    let mut statements = Vec::new();
    for (key, text) in &switched.notes {
        if *key == flow_key {
            set.insert("former", text.as_str());
        } else {
            let mut note = held_by(NOTE_TOKEN, NOTE_HOLDER);
            note.extend(doc! { "seq": 0_i64, "nonce": 0_i64, "origin": 0_i64, "about": text.as_str() });
            let mut upsert = statement(key, Document::new(), note);
            upsert.insert("upsert", true);
            statements.push(upsert);
        }
    }
    let mut as_found = held_by(fence.stored.token, fence.stored.holder);
    as_found.extend(doc! { "origin": fence.origin as i64, "about": switch.from });
    statements.push(statement(switch.flow, as_found, set));
    Ok((switched, statements))
}

/// Builds the statement that advances a flow's fence by one batch, provided that the fence has the values that the
/// writer expects.
pub(super) fn advance(batch: &Submission<Encoded>, nonce: Nonce) -> Document {
    let mut set = doc! { "seq": batch.seq as i64, "nonce": batch.stored_nonce(nonce).0 as i64 };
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
