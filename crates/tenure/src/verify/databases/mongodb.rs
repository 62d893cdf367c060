//! MongoDB: all facts come from one snapshot session, which locks nothing.

use std::time::Duration;

use mongodb::{
    ClientSession,
    bson::{Bson, Document, bson, doc},
    error::{Error, ErrorKind},
    options::ReadConcern,
};
use tenure_connect::sink::mongodb::{MongoDbClient, REJECTED};
use tenure_core::flow::spec::Secret;

use super::{
    super::{
        fence::{Fence, Fences, Rank, TABLE},
        moment::{SinkFacts, wants_aside},
        rows::{RejectedRecords, Run, Tallies, number_aside},
        target::{CheckedSink, CheckedTable},
    },
    Trouble, questions,
};

/// A database, and how long a question to it may take.
pub struct OpenMongoDb {
    client: MongoDbClient,
    limit: Duration,
}

/// The database at one moment.
struct Snapshot<'d> {
    of: &'d OpenMongoDb,
    session: ClientSession,
}

impl OpenMongoDb {
    pub(super) async fn open(url: &Secret, limit: Duration) -> Result<OpenMongoDb, Trouble> {
        Ok(OpenMongoDb { client: Box::pin(MongoDbClient::inspecting(url, "tenure-verify")).await?, limit })
    }

    pub(super) fn name(&self) -> String {
        self.client.to_string()
    }

    pub(super) async fn has(&self, collection: &str) -> Result<bool, Trouble> {
        let names = self.answer(self.client.database.list_collection_names().authorized_collections(true)).await?;
        Ok(names.iter().any(|name| name == collection))
    }

    pub(super) async fn fences(&self) -> Result<Option<Fences>, Trouble> {
        Ok(self.snapshot().await?.beside_fences().await?.fences)
    }

    pub(super) async fn moment(&self, target: &CheckedSink) -> Result<SinkFacts, Trouble> {
        let mut snapshot = self.snapshot().await?;
        let mut facts = snapshot.beside_fences().await?;
        let is_cut = doc! { "$toInt": { "$gt": ["$length", { "$binarySize": "$raw" }] } };
        let count = doc! { "$group": { "_id": "$flow", "count": { "$sum": 1 }, "cut": { "$sum": is_cut } } };
        let counted = |it: Document| {
            let aside = RejectedRecords { count: whole(&it, "count"), cut: whole(&it, "cut"), numbers: Vec::new() };
            facts.aside.insert(text(&it, "_id").unwrap_or_default(), aside);
        };
        snapshot.each(REJECTED, vec![count], counted).await?;
        for table in &target.tables {
            facts.tables.push(snapshot.tallies(table).await?);
        }
        for (table, flow) in wants_aside(target, &facts) {
            let Some(sequence) = &table.sequence else { continue };
            let of_flow = doc! { "$match": { "flow": &flow } };
            let numbers = &mut facts.aside.entry(flow).or_default().numbers;
            let read = |it| numbers.extend(text(&it, "raw").and_then(|raw| number_aside(raw.as_bytes(), sequence)));
            snapshot.each(REJECTED, vec![of_flow], read).await?;
        }
        Ok(facts)
    }

    async fn snapshot(&self) -> Result<Snapshot<'_>, Trouble> {
        Ok(Snapshot {
            of: self,
            session: self.answer(self.client.database.client().start_session().snapshot(true)).await?,
        })
    }

    /// A server that hangs keeps to no limit of its own.
    async fn answer<T>(&self, asked: impl IntoFuture<Output = Result<T, Error>>) -> Result<T, Trouble> {
        let late = || Trouble::Refused(format!("{}: no answer in time; give it longer with --timeout", self.client));
        tokio::time::timeout(self.limit, asked).await.map_err(|_| late())?.map_err(|error| match &*error.kind {
            ErrorKind::Command(refused) if refused.code_name == "MaxTimeMSExpired" => late(),
            _ => self.client.blame(&error).into(),
        })
    }
}

impl Snapshot<'_> {
    async fn each(
        &mut self,
        collection: &str,
        stages: Vec<Document>,
        mut take: impl FnMut(Document),
    ) -> Result<(), Trouble> {
        let collection = self.of.client.database.collection::<Document>(collection);
        let asked = collection.aggregate(stages).read_concern(ReadConcern::snapshot()).allow_disk_use(true);
        let mut found = self.of.answer(asked.max_time(self.of.limit).session(&mut self.session)).await?;
        while let Some(document) = self.of.answer(async { found.next(&mut self.session).await.transpose() }).await? {
            take(document);
        }
        Ok(())
    }

    /// The fences, and what is beside them.
    async fn beside_fences(&mut self) -> Result<SinkFacts, Trouble> {
        let (mut facts, mut fences) = (SinkFacts::default(), Fences::new());
        let read = |it: Document| {
            let flow = text(&it, "_id").unwrap_or_default();
            facts.idle.extend(number(&it, "idle").map(|millis| (flow.clone(), millis / 1000)));
            facts.about.extend(text(&it, "about").map(|about| (flow.clone(), about)));
            let [lineage, epoch, attempt, seq, nonce, origin] =
                ["lineage", "epoch", "attempt", "seq", "nonce", "origin"].map(|name| whole(&it, name));
            let (holder, position) = (text(&it, "holder").unwrap_or_default(), text(&it, "position"));
            fences.insert(
                flow.clone(),
                Fence { flow, token: Rank(lineage, epoch, attempt), holder, seq, nonce, position, origin },
            );
        };
        self.each(TABLE, vec![doc! { "$set": { "idle": { "$subtract": ["$$NOW", "$at"] } } }], read).await?;
        Ok(SinkFacts { fences: self.of.has(TABLE).await?.then_some(fences), ..facts })
    }

    /// The server counts and sorts the numbers; those that follow each other are joined here.
    async fn tallies(&mut self, table: &CheckedTable) -> Result<Option<Tallies>, Trouble> {
        if !self.of.has(&table.name).await? {
            return Ok(None);
        }
        let converted = |input: Bson, to: &str| bson!({ "$convert": { "input": input, "to": to, "onError": null } });
        let field =
            |name: Option<&String>| name.map_or(Bson::Null, |name| converted(format!("${name}").into(), "string"));
        let sequence = table.sequence.as_ref();
        let key = doc! { "group": field(table.per.as_ref()), "number": converted(field(sequence.map(|it| &it.column)), "long") };
        let stages = vec![
            doc! { "$group": { "_id": key, "rows": { "$sum": 1 } } },
            doc! { "$project": { "_id": 0, "group": "$_id.group", "number": "$_id.number", "rows": 1 } },
            doc! { "$sort": { "group": 1, "number": 1 } },
        ];
        let gapless = sequence.is_some_and(|sequence| sequence.gapless);
        let mut tallies = Tallies::new();
        let count = |it: Document| {
            let (at, rows) = (number(&it, "number"), whole(&it, "rows"));
            let run: Run = questions::run(text(&it, "group"), (at, at), rows, rows - 1, at.filter(|_| rows > 1));
            let tally = tallies.entry(run.group.clone()).or_default();
            let follows = tally.span.is_some_and(|(_, last)| last.checked_add(1) == at);
            tally.add(&run, gapless && !follows);
        };
        self.each(&table.name, stages, count).await?;
        // A collection has no columns that could be missing: a name is wrong if no document has it.
        let no_group = table.per.as_ref().filter(|_| tallies.keys().all(Option::is_none));
        let no_number = sequence.filter(|_| gapless && tallies.values().all(|tally| tally.span.is_none()));
        match no_group.or(no_number.map(|it| &it.column)).filter(|_| !tallies.is_empty()) {
            Some(name) => Err(Trouble::Missing(format!(
                "{}: no document of {} has a field {name} that can be counted",
                self.of.client, table.name
            ))),
            None => Ok(Some(tallies)),
        }
    }
}

fn text(document: &Document, name: &str) -> Option<String> {
    document.get_str(name).ok().map(str::to_owned)
}

fn number(document: &Document, name: &str) -> Option<i64> {
    document.get_i64(name).or_else(|_| document.get_i32(name).map(i64::from)).ok()
}

/// What is no number is one that no fence has, and is found as such.
fn whole(document: &Document, name: &str) -> i64 {
    number(document, name).unwrap_or(-1)
}
