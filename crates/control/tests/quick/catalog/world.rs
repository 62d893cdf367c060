//! A simulated store, row source and flows, all of which react instantly. A flow's port determines how it
//! behaves: see [`World::output`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use serde_json::json;
use tenure_control::{
    catalog::{
        Activity, Catalog, CatalogStatus, CatalogSync, ChangedFields, ColumnValues, FlowOutput, HarmedFlows, HeldFlows,
        Listing, RecordCounts, Rollout, Stamp,
        reconciler::{CatalogCommit, Effect, Input, Knowledge, Reconciler},
    },
    cluster_state::{ClusterState, CoordinatorRecord, Stored},
    coordinator::BatchResult,
    store_entry::{Desired, Flow},
};
use tenure_document::{
    catalog::{BadRow, ListError},
    flow::{
        Document,
        spec::{Span, Tcp},
    },
    id::{CatalogName, FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::vitals::ColumnSet;

pub(crate) struct World {
    machine: Reconciler,
    state: ClusterState,
    at: Revision,
    now: Moment,
    /// The catalog that commands refer to.
    name: CatalogName,
    sources: BTreeMap<CatalogName, RowSource>,
    /// Whether the reconciler crashes right after its next commit.
    crashes_after_commit: bool,
    statuses: BTreeMap<CatalogName, CatalogStatus>,
    with_backlog: Vec<FlowId>,
    /// When each flow was last written.
    started: BTreeMap<FlowId, Moment>,
    /// The flows whose feeds behave like another port, whatever their documents say.
    feeds: BTreeMap<FlowId, String>,
    output: Vec<String>,
}

#[derive(Default)]
struct RowSource {
    /// The rows by number. A valid row is written as `PORT`, `PORT+LABEL`, `PORT/KEY` or `PORT/PARAM=VALUE`. An invalid
    /// row is written as `bad`, `nameless` (no ID) or `invalid` (a malformed ID).
    rows: BTreeMap<u32, String>,
    /// How the source responds to a read: `answers`, `fails` or `stalls`.
    behaviour: String,
}

fn me() -> NodeName {
    NodeName::new("n1").unwrap()
}

fn id(number: u32) -> FlowId {
    FlowId::new(&format!("f{number:03}")).unwrap()
}

fn document(number: u32, row: &str) -> Document {
    let (port, label) = row.split_once('+').unwrap_or((row, ""));
    let (port, key) = port.split_once('/').unwrap_or((port, ""));
    let params = BTreeMap::from_iter([("key", "")].into_iter().chain([key.split_once('=').unwrap_or(("key", key))]));
    let source = json!({ "tcp": { "address": format!("h:{port}") } });
    let table = if port == "moved" { "other" } else { "t" };
    let sink = json!({ "path": "f.db", "table": table, "columns": { "price": "/price" } });
    let codec = if port.starts_with("where") { json!({ "where": { "/type": port } }) } else { json!({}) };
    let flow = json!({ "id": id(number), "labels": { "l": label }, "params": params, "source": source, "codec": { "ndjson": codec }, "sink": { "sqlite": sink } });
    serde_json::from_value(flow).unwrap()
}

/// Parses a number such as `3`, or an inclusive range such as `3-7`.
fn numbers(text: &str) -> impl Iterator<Item = u32> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    first.parse().unwrap()..=last.parse().unwrap()
}

fn describe(flows: &[FlowId]) -> String {
    match flows {
        [first, .., last] => format!("{} flows, {first} to {last}", flows.len()),
        _ => format!("{flows:?}"),
    }
}

fn failed_waves(status: &CatalogStatus) -> Vec<HeldFlows> {
    status.failed_wave.iter().chain(&status.earlier_failed_waves).cloned().collect()
}

impl World {
    pub(crate) fn new() -> World {
        let leadership = Stored::fresh(CoordinatorRecord { node: me(), session: SessionId(1) }, Revision(1));
        World {
            machine: Reconciler::new(me()),
            state: ClusterState { leadership: Some(leadership), ..ClusterState::default() },
            at: Revision(1),
            now: Moment(0),
            name: CatalogName::new("c").unwrap(),
            sources: BTreeMap::new(),
            crashes_after_commit: false,
            statuses: BTreeMap::new(),
            with_backlog: Vec::new(),
            started: BTreeMap::new(),
            feeds: BTreeMap::new(),
            output: Vec::new(),
        }
    }

    pub(crate) fn command(&mut self, command: &str) -> Vec<String> {
        self.at.0 += 1;
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            ["catalog", name] => self.name = CatalogName::new(name).unwrap(),
            ["apply", every, after, most, ref more @ ..] => {
                let document = json!({
                    "catalog": self.name, "from": { "exec": { "name": "x" } }, "every": every, "flow": {},
                    "removals": { "after": after, "most": most }, "adopt": more == ["adopt"],
                });
                self.put_catalog(Catalog::new(serde_json::from_value(document).unwrap(), None));
            }
            // The template is not filled in here, so a new version comes with the rows that it would produce. A
            // rollback restores the listed fields, or all fields.
            [verb @ ("version" | "rollback"), which, row, ref restored @ ..] => {
                self.command(&format!("rows {which} {row}"));
                let old = Arc::clone(&self.state.catalogs[&self.name].value);
                let new = old.replaced(old.document.clone(), self.sync(), Stamp::default(), None);
                self.put_catalog(new);
                match verb {
                    "version" => self.sync().rollout = Some(Rollout::default()),
                    _ => self.sync().start_rollback(ChangedFields::of(restored.iter().map(ToString::to_string))),
                }
            }
            [verb @ ("pause" | "resume")] => self.sync().is_paused = verb == "pause",
            ["feeds", which, "recover"] => numbers(which).for_each(|number| drop(self.feeds.remove(&id(number)))),
            ["feeds", which, port] => self.feeds.extend(numbers(which).map(|number| (id(number), port.to_owned()))),
            ["rm"] => drop((self.state.catalogs.remove(&self.name), self.state.syncs.remove(&self.name))),
            ["rm", "with-flows"] => {
                self.put_catalog(Catalog { forget: true, ..Catalog::clone(&self.state.catalogs[&self.name].value) })
            }
            ["rows", which, "gone"] => numbers(which).for_each(|number| drop(self.source().rows.remove(&number))),
            ["rows", which, row] => self.source().rows.extend(numbers(which).map(|number| (number, row.to_owned()))),
            ["source", how] => self.source().behaviour = how.to_owned(),
            ["by-hand", which] => numbers(which).for_each(|number| self.put_flow(Flow::new(document(number, "9")))),
            ["suspend", which] => numbers(which).for_each(|number| {
                self.put_flow(Flow {
                    desired: Desired::Suspended,
                    ..Flow::clone(&self.state.flows[&id(number)].value)
                });
            }),
            ["backlogs", "stored"] => self.with_backlog.clear(),
            ["backlogs", which] => self.with_backlog.extend(numbers(which).map(id)),
            ["approve"] => self.sync().approved = Some(self.status().held_removals.unwrap().digest),
            ["approve", "wave", number] => {
                let HeldFlows { digest, harms, .. } =
                    &failed_waves(&self.status())[number.parse::<usize>().unwrap() - 1];
                let mut approve = || self.sync().approve_wave(*digest, harms.iter().map(|it| it.harm.clone()));
                assert!(approve() && !approve());
            }
            ["read"] => self.sync().reads_requested += 1,
            ["crash"] => self.machine = Reconciler::new(me()),
            ["crash", "after", "a", "commit"] => self.crashes_after_commit = true,
            ["wait", span] => self.wait(span, "1s"),
            ["wait", span, "in", "steps", "of", step] => self.wait(span, step),
            ["show"] => self.show(),
            _ => panic!("no such command: {command}"),
        }
        std::mem::take(&mut self.output)
    }

    fn wait(&mut self, span: &str, step: &str) {
        let [span, step] = [span, step].map(|text| text.parse::<Span>().unwrap().0);
        for _ in 0..span.as_secs() / step.as_secs() {
            self.now = self.now.after(step);
            self.step(Input::Tick);
        }
    }

    fn source(&mut self) -> &mut RowSource {
        self.sources.entry(self.name.clone()).or_default()
    }

    fn status(&self) -> CatalogStatus {
        self.statuses[&self.name].clone()
    }

    fn sync(&mut self) -> &mut CatalogSync {
        &mut self
            .state
            .syncs
            .entry(self.name.clone())
            .or_insert_with(|| Stored::fresh(CatalogSync::default(), self.at))
            .value
    }

    fn put_catalog(&mut self, catalog: Catalog) {
        let created = self.state.catalogs.get(&self.name).map_or(self.at, |there| there.created);
        self.state.catalogs.insert(self.name.clone(), Stored { value: Arc::new(catalog), created, modified: self.at });
        self.sync();
    }

    fn put_flow(&mut self, flow: Flow) {
        self.started.insert(flow.document.id.clone(), self.now);
        self.state.flows.insert(flow.document.id.clone(), Stored::fresh(Arc::new(flow), self.at));
    }

    /// Returns what a flow has stored. It is down on port 2. On the ports `empty`, `rejects`, `filters` and `silent`, it
    /// has that fault, and on `slow` it stores a row each minute. Otherwise it stores a row each second. The ports
    /// `where-right` and `where-wrong` come with a filter, which passes all records or none.
    fn output(&self, id: &FlowId) -> Option<FlowOutput> {
        let flow = self.state.flows.get(id).filter(|flow| flow.value.desired == Desired::Run)?;
        let own_port = &flow.value.document.source.get::<Tcp>()?.address["h:".len()..];
        let (port, lasted) = (self.feeds.get(id).map_or(own_port, String::as_str), self.now.since(self.started[id]));
        let (seconds, none) = (lasted.as_secs(), RecordCounts::default());
        let counts = match port {
            "2" => return None,
            "silent" => none,
            "slow" => RecordCounts { rows: seconds / 60, ..none },
            "rejects" => RecordCounts { rows: seconds / 2, rejected: seconds / 2, ..none },
            "filters" | "where-wrong" => RecordCounts { filtered: seconds, ..none },
            _ => RecordCounts { rows: seconds, ..none },
        };
        let unfilled = ColumnSet::of((port == "empty").then_some(0));
        Some(FlowOutput {
            token: Token::first(1, flow.modified.0),
            lasted,
            counts,
            rows_per_second: 0.0,
            last_record_age: (counts.rows > 0).then_some(Duration::ZERO),
            earlier_interval: None,
            columns: ColumnValues { unfilled, sparse: unfilled },
            has_loss: Some(false),
            drift: Default::default(),
        })
    }

    fn step(&mut self, input: Input) {
        let mut machine = std::mem::replace(&mut self.machine, Reconciler::new(me()));
        let output = |id: &FlowId| self.output(id);
        let activity = |id: &FlowId| if output(id).is_some() { Activity::Steady } else { Activity::Idle };
        let has_backlog = |id: &FlowId| self.with_backlog.contains(id);
        let known = Knowledge {
            state: &self.state,
            at: self.at,
            session: Some(SessionId(1)),
            activity: &activity,
            output: &output,
            unix_ms: self.now.0 as i64,
            has_backlog: &has_backlog,
        };
        let mut results = Vec::new();
        let effects = machine.step(self.now, known, input);
        self.machine = machine;
        for effect in effects {
            match effect {
                Effect::Read(reader, catalog) => {
                    results.extend(self.listing(&catalog.document.catalog).map(|read| Input::Read(reader, read)));
                }
                Effect::Report(status) => drop(self.statuses.insert(status.catalog.clone(), status)),
                Effect::Commit(reader, commit) => {
                    self.commit(commit);
                    if std::mem::take(&mut self.crashes_after_commit) {
                        return self.machine = Reconciler::new(me());
                    }
                    results.push(Input::CommitFinished(reader, BatchResult::Done(self.at)));
                }
            }
        }
        results.into_iter().for_each(|result| self.step(result));
    }

    /// Returns the result of reading the catalog's source, or `None` if the read never completes.
    fn listing(&self, catalog: &CatalogName) -> Option<Result<Listing, ListError>> {
        let (source, mut listing) = (&self.sources[catalog], Listing::default());
        for (number, row) in &source.rows {
            let without_id = |invalid_id| Err(BadRow { flow: None, why: row.clone(), invalid_id });
            listing.add(match row.as_str() {
                "bad" => Err(BadRow::of(id(*number), row.clone())),
                "nameless" => without_id(None),
                "invalid" => without_id(Some(id(*number).to_string())),
                row => Ok(document(*number, row)),
            });
        }
        match source.behaviour.as_str() {
            "stalls" => None,
            "fails" => Some(Err("the source fails".into())),
            _ => Some(Ok(listing)),
        }
    }

    fn commit(&mut self, CatalogCommit { owner, put, remove, sync, .. }: CatalogCommit) {
        self.at.0 += 1;
        let ids: Vec<FlowId> = put.iter().map(|document| document.id.clone()).collect();
        let flows = [("put", &ids), ("remove", &remove)].into_iter().filter(|(_, flows)| !flows.is_empty());
        let mut parts: Vec<String> = flows.map(|(verb, flows)| format!("{verb} {}", describe(flows))).collect();
        for document in put {
            let desired = self.state.flows.get(&document.id).map_or(Desired::Run, |flow| flow.value.desired);
            self.put_flow(Flow { owner: Some(owner.clone()), desired, ..Flow::new(document) });
        }
        remove.iter().for_each(|id| drop(self.state.flows.remove(id)));
        match sync {
            Some(new) => {
                let old = std::mem::replace(&mut self.state.syncs.get_mut(&owner.catalog).unwrap().value, new.clone());
                let (before, now): (usize, usize) = (old.removed.iter().sum(), new.removed.iter().sum());
                parts.extend((before != now).then(|| format!("{now} removed within a day")));
                parts.extend(
                    (old.approved.is_some() && new.approved.is_none()).then(|| "no approval is left".to_owned()),
                );
                let wave =
                    new.wave.as_ref().map_or("waves are over".to_owned(), |it| format!("a wave of {}", it.flows.len()));
                let since = |sync: &CatalogSync| sync.wave.as_ref().map(|wave| wave.since);
                parts.extend((since(&old) != since(&new)).then_some(wave));
                parts.extend((old.parked.len() != new.parked.len()).then(|| format!("{} parked", new.parked.len())));
                parts.extend(new.events.iter().skip(old.events.len()).map(|event| event.action.to_string()));
                parts.extend((old == new && parts.is_empty()).then(|| "a commit of nothing".to_owned()));
            }
            None => parts.push(format!("the catalog goes: {}", self.state.catalogs.remove(&owner.catalog).is_some())),
        }
        let by = if self.state.catalogs.len() > 1 { format!(" {}", owner.catalog) } else { String::new() };
        self.output.extend((!parts.is_empty()).then(|| format!("{}s{by}: {}", self.now.0 / 1000, parts.join("; "))));
    }

    fn show(&mut self) {
        let waves = failed_waves(&self.status());
        let CatalogStatus { rows, bad, to_change, missing, error, held_removals, held_changes, .. } = self.status();
        self.output.push(format!("{rows} rows, {} bad, {to_change} to change, {missing} missing", bad.len()));
        self.output.extend(error.into_iter().chain(bad.first().map(|row| format!("{:?}: {}", row.flow, row.why))));
        self.output.extend(held_removals.map(|held| format!("held as {}: {}", held.digest, describe(&held.flows))));
        for held in &waves {
            let fields: Vec<&str> = held.fields.paths().collect();
            self.output.push(format!("a wave has failed, and holds {fields:?}: {}", describe(&held.flows)));
            self.output.push(HarmedFlows::summary(&held.harms));
        }
        let waiting = self.status().pending_wave.filter(|wave| !wave.waits_for.is_empty());
        self.output.extend(waiting.map(|wave| format!("so far, {}", HarmedFlows::summary(&wave.waits_for))));
        self.output.extend((held_changes > 0).then(|| format!("{held_changes} changes are held")));
    }
}
