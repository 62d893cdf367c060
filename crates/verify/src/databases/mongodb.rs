//! Reads the data that `tenure verify` checks from MongoDB. All reads use one snapshot session, which takes no locks.
//!
//! Amazon DocumentDB has no snapshot sessions, so each query sees a different point in time. On DocumentDB, the fences
//! are therefore read both before and after the rows. If a fence is unchanged, its flow committed nothing in between.
//! The queries only use operators that DocumentDB 5.0 supports.

use std::{collections::BTreeMap, time::Duration};

use mongodb::{
    ClientSession,
    bson::{Bson, Document, bson, doc},
    error::{Error, ErrorKind},
    options::ReadConcern,
};
use tenure_document::flow::{reason::Code, spec::Secret};
use tenure_sinks::mongodb::{MongoDbClient, REJECTED};

use super::VerifyError;
use crate::{
    broker::{OffsetColumns, PartitionTally},
    fence::{Fence, Fences, Rank, TABLE},
    moment::{SinkFacts, gaps_to_read, rejected_to_read},
    rows::{RecordedGap, RejectedRecords, Run, Tallies},
    target::{CheckedSink, CheckedTable},
};

/// The MongoDB error codes `SnapshotTooOld` and `SnapshotUnavailable`. A read that fails with one of these codes still
/// shows that the server supports snapshot reads.
const SNAPSHOT_ERROR_CODES: [i32; 2] = [239, 246];

/// A MongoDB client together with the timeout for its queries.
pub struct OpenMongoDb {
    client: MongoDbClient,
    limit: Duration,
}

/// Reads the database in one session.
struct SessionReader<'d> {
    of: &'d OpenMongoDb,
    session: ClientSession,
    /// Whether all reads see the same snapshot.
    is_snapshot: bool,
}

impl OpenMongoDb {
    pub(super) async fn open(url: &Secret, limit: Duration) -> Result<OpenMongoDb, VerifyError> {
        Ok(OpenMongoDb { client: Box::pin(MongoDbClient::inspecting(url, "tenure-verify")).await?, limit })
    }

    pub(super) fn name(&self) -> String {
        self.client.to_string()
    }

    pub(super) async fn has(&self, collection: &str) -> Result<bool, VerifyError> {
        let names =
            self.with_timeout(self.client.database.list_collection_names().authorized_collections(true)).await?;
        Ok(names.iter().any(|name| name == collection))
    }

    pub(super) async fn fences(&self) -> Result<Option<Fences>, VerifyError> {
        Ok(self.reader().await?.read_fences().await?.fences)
    }

    pub(super) async fn read_facts(&self, target: &CheckedSink) -> Result<SinkFacts, VerifyError> {
        let mut reader = self.reader().await?;
        let mut facts = reader.read_fences().await?;
        let (mut tables, mut partitions) = (Vec::new(), BTreeMap::new());
        for table in &target.tables {
            tables.push(reader.tallies(table).await?);
            if let Some(columns) = table.offset_columns() {
                partitions.insert(table.name.clone(), reader.partitions(table, columns).await?);
            }
        }
        if !reader.is_snapshot {
            let before = facts.fences.take().unwrap_or_default();
            facts = reader.read_fences().await?;
            let moved = facts.fences.iter().flatten().filter(|(flow, fence)| before.get(*flow) != Some(*fence));
            facts.moved = Some(moved.map(|(flow, _)| flow.clone()).collect());
        }
        (facts.tables, facts.partitions) = (tables, partitions);
        // Read the rejected records after the rows. If a row is missing because its record was rejected, this later
        // read is sure to find that record.
        reader.rejected(target, &mut facts).await?;
        for flow in gaps_to_read(target, &facts) {
            let Ok(gaps) = reader.gaps(&flow).await else { break };
            facts.gaps.insert(flow, gaps);
        }
        Ok(facts)
    }

    async fn reader(&self) -> Result<SessionReader<'_>, VerifyError> {
        let client = self.client.database.client();
        let mut session = self.with_timeout(client.start_session().snapshot(true)).await?;
        let is_snapshot = self.with_timeout(self.takes_snapshot(&mut session)).await?;
        if !is_snapshot {
            session = self.with_timeout(client.start_session().causal_consistency(false)).await?;
        }
        Ok(SessionReader { of: self, session, is_snapshot })
    }

    /// Tests whether the MongoDB server supports snapshot reads, by attempting one. A server without support rejects
    /// the read or returns no snapshot time. An unrelated error, such as a missing privilege, is left for the next read
    /// to report.
    async fn takes_snapshot(&self, session: &mut ClientSession) -> Result<bool, Error> {
        let fences = self.client.database.collection::<Document>(TABLE);
        match fences.find_one(doc! {}).read_concern(ReadConcern::snapshot()).session(&mut *session).await {
            Ok(_) => Ok(session.snapshot_time().is_some()),
            Err(error) => match &*error.kind {
                ErrorKind::Command(refused)
                    if !SNAPSHOT_ERROR_CODES.contains(&refused.code)
                        && self.client.error_reason(&error).code == Code::SinkRefuses =>
                {
                    Ok(false)
                }
                _ => Err(error),
            },
        }
    }

    /// Runs a request with a client-side timeout, because a hung server does not enforce its own.
    async fn with_timeout<T>(&self, request: impl IntoFuture<Output = Result<T, Error>>) -> Result<T, VerifyError> {
        let late = || VerifyError::Refused(format!("{}: the query timed out; increase --timeout", self.client));
        tokio::time::timeout(self.limit, request).await.map_err(|_| late())?.map_err(|error| match &*error.kind {
            ErrorKind::Command(refused) if refused.code_name == "MaxTimeMSExpired" => late(),
            _ => self.client.error_reason(&error).into(),
        })
    }
}

impl SessionReader<'_> {
    async fn each(
        &mut self,
        collection: &str,
        stages: Vec<Document>,
        mut take: impl FnMut(Document),
    ) -> Result<(), VerifyError> {
        let collection = self.of.client.database.collection::<Document>(collection);
        let level = if self.is_snapshot { ReadConcern::snapshot() } else { ReadConcern::majority() };
        let request = collection.aggregate(stages).read_concern(level).allow_disk_use(true);
        let mut found = self.of.with_timeout(request.max_time(self.of.limit).session(&mut self.session)).await?;
        while let Some(document) =
            self.of.with_timeout(async { found.next(&mut self.session).await.transpose() }).await?
        {
            take(document);
        }
        Ok(())
    }

    /// Reads the fence rows, each with its age and the scope of its position. The scope is the flow's table and the
    /// record field that positions are read from.
    async fn read_fences(&mut self) -> Result<SinkFacts, VerifyError> {
        let (mut facts, mut fences) = (SinkFacts::default(), Fences::new());
        let server = self.of.with_timeout(self.of.client.database.run_command(doc! { "isMaster": 1 })).await?;
        let read = |it: Document| {
            let flow = text(&it, "_id").unwrap_or_default();
            if flow.starts_with(tenure_flow_rules::scope::NOTE_PREFIX) {
                return;
            }
            if let (Ok(now), Ok(at)) = (server.get_datetime("localTime"), it.get_datetime("at")) {
                facts.idle.insert(flow.clone(), now.saturating_duration_since(*at).as_secs() as i64);
            }
            facts.about.extend(text(&it, "about").map(|about| (flow.clone(), about)));
            let [lineage, epoch, attempt, seq, nonce, origin] =
                ["lineage", "epoch", "attempt", "seq", "nonce", "origin"].map(|name| integer(&it, name));
            let (holder, position) = (text(&it, "holder").unwrap_or_default(), text(&it, "position"));
            fences.insert(
                flow.clone(),
                Fence { flow, token: Rank(lineage, epoch, attempt), holder, seq, nonce, position, origin },
            );
        };
        self.each(TABLE, vec![doc! { "$match": {} }], read).await?;
        Ok(SinkFacts { fences: self.of.has(TABLE).await?.then_some(fences), ..facts })
    }

    /// Counts the rejected records of each flow, and reads those that may explain missing rows.
    async fn rejected(&mut self, target: &CheckedSink, facts: &mut SinkFacts) -> Result<(), VerifyError> {
        let counted = |it: Document| {
            let records = RejectedRecords::counted(integer(&it, "count"), 0);
            facts.rejected.insert(text(&it, "_id").unwrap_or_default(), records);
        };
        let by_flow = doc! { "$group": { "_id": "$flow", "count": { "$sum": 1 } } };
        self.each(REJECTED, vec![by_flow.clone()], counted).await?;
        let lost = |it: Document| {
            let records = facts.rejected.entry(text(&it, "_id").unwrap_or_default()).or_default();
            records.losses = integer(&it, "count").min(records.count);
        };
        // This range contains exactly the errors that start with "gap: ".
        let is_loss = doc! { "$match": { "error": { "$gte": "gap: ", "$lt": "gap:!" } } };
        self.each(REJECTED, vec![is_loss, by_flow], lost).await?;
        let repeated = |it: Document| {
            let [flow, context] = ["flow", "context"].map(|field| text(&it, field).unwrap_or_default());
            facts.rejected.entry(flow).or_default().add_repeats(&context);
        };
        let has_repeats = doc! { "$match": { "repeats": { "$exists": true } } };
        self.each(REJECTED, vec![has_repeats, doc! { "$project": { "flow": 1, "context": 1 } }], repeated).await?;
        for (table, flow) in rejected_to_read(target, facts) {
            let Some(sequence) = &table.sequence else { continue };
            let of_flow = doc! { "$match": { "flow": &flow } };
            let records = facts.rejected.entry(flow).or_default();
            // Recount the rejected records while reading them. Without a snapshot, more may have been added since the
            // first count.
            records.count = 0;
            let read = |it: Document| {
                let raw =
                    it.get_str("raw").map(str::as_bytes).or_else(|_| it.get_binary_generic("raw").map(Vec::as_slice));
                let raw = raw.unwrap_or_default();
                records.count += 1;
                records.read(raw, integer(&it, "length"), sequence);
            };
            self.each(REJECTED, vec![of_flow], read).await?;
        }
        Ok(())
    }

    /// Reads a flow's gaps, oldest first.
    async fn gaps(&mut self, flow: &str) -> Result<Vec<RecordedGap>, VerifyError> {
        let stages = vec![
            doc! { "$match": { "flow": flow } },
            doc! { "$sort": { "lineage": 1, "epoch": 1, "attempt": 1, "seq": 1, "part": 1 } },
        ];
        let mut gaps = Vec::new();
        let read = |it: Document| gaps.push(RecordedGap::new(RecordedGap::COLUMNS.map(|name| text(&it, name))));
        self.each("tenure_gaps", stages, read).await?;
        Ok(gaps)
    }

    /// Summarises the offsets in a collection's documents, like [`super::queries::partitions`].
    async fn partitions(
        &mut self,
        table: &CheckedTable,
        columns: &OffsetColumns,
    ) -> Result<Vec<PartitionTally>, VerifyError> {
        let long = |name: &str| converted(field(name), "long");
        let key = doc! {
            "group": table.per.as_deref().map(field),
            "partition": columns.partition.as_deref().map(long),
            "offset": long(&columns.offset),
        };
        let copy = format!("${}", columns.arrival().map_or("_id", String::as_str));
        let stages = vec![
            doc! { "$group": { "_id": key, "first": { "$min": &copy }, "last": { "$max": &copy } } },
            doc! { "$group": {
                "_id": { "group": "$_id.group", "partition": "$_id.partition", "known": { "$gte": ["$_id.offset", 0] } },
                "last": { "$max": "$_id.offset" },
                "repeated": { "$sum": { "$cond": [{ "$eq": ["$first", "$last"] }, 0, 1] } },
                "first_repeated": { "$min": { "$cond": [{ "$eq": ["$first", "$last"] }, null, "$_id.offset"] } },
            } },
            doc! { "$sort": { "_id.group": 1, "_id.partition": 1 } },
        ];
        let mut tallies = Vec::new();
        let read = |it: Document| {
            let Ok(key) = it.get_document("_id") else { return };
            tallies.push(PartitionTally {
                group: text(key, "group"),
                partition: if columns.partition.is_some() { number(key, "partition") } else { Some(0) },
                last: number(&it, "last"),
                repeated: integer(&it, "repeated"),
                first_repeated: number(&it, "first_repeated"),
            });
        };
        self.each(&table.name, stages, read).await?;
        Ok(tallies)
    }

    /// Summarises the sequence numbers in a collection's documents. The MongoDB server counts and sorts the numbers,
    /// and each number becomes a run of its own.
    async fn tallies(&mut self, table: &CheckedTable) -> Result<Option<Tallies>, VerifyError> {
        if !self.of.has(&table.name).await? {
            return Ok(None);
        }
        let sequence = table.sequence.as_ref();
        let key = doc! {
            "group": table.per.as_deref().map(field),
            "number": sequence.map(|it| converted(field(&it.column), "long")),
        };
        let stages = vec![
            doc! { "$group": { "_id": key, "rows": { "$sum": 1 } } },
            doc! { "$project": { "_id": 0, "group": "$_id.group", "number": "$_id.number", "rows": 1 } },
            doc! { "$sort": { "group": 1, "number": 1 } },
        ];
        let gapless = sequence.is_some_and(|sequence| sequence.gapless);
        let mut tallies = Tallies::new();
        let count = |it: Document| {
            let (at, rows) = (number(&it, "number"), integer(&it, "rows"));
            let run = Run { group: text(&it, "group"), span: at.zip(at), rows, copies: rows };
            tallies.entry(run.group.clone()).or_default().add(&run, gapless);
        };
        self.each(&table.name, stages, count).await?;
        // A collection has no schema to check the field name against. Treat the name as wrong if no document has that
        // field.
        let no_group = table.per.as_ref().filter(|_| tallies.keys().all(Option::is_none));
        let no_number = sequence.filter(|_| gapless && tallies.values().all(|tally| tally.span.is_none()));
        match no_group.or(no_number.map(|it| &it.column)).filter(|_| !tallies.is_empty()) {
            Some(name) => Err(VerifyError::Missing(format!(
                "{}: no document of {} has a usable value in the field {name}; check the name given to --per \
                 or --sequence",
                self.of.client, table.name
            ))),
            None => Ok(Some(tallies)),
        }
    }
}

fn converted(input: Bson, to: &str) -> Bson {
    bson!({ "$convert": { "input": input, "to": to, "onError": null } })
}

/// Returns the expression for a field's value as text.
fn field(name: &str) -> Bson {
    converted(format!("${name}").into(), "string")
}

fn text(document: &Document, name: &str) -> Option<String> {
    document.get_str(name).ok().map(str::to_owned)
}

fn number(document: &Document, name: &str) -> Option<i64> {
    document.get_i64(name).or_else(|_| document.get_i32(name).map(i64::from)).ok()
}

/// Reads an integer field. A missing or non-integer value becomes -1, which is later reported as a malformed fence.
fn integer(document: &Document, name: &str) -> i64 {
    number(document, name).unwrap_or(-1)
}
