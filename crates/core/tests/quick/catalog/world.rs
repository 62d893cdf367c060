//! A simulated store, row source and flows, all of which react instantly. A flow runs successfully unless its port is
//! 2.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::json;
use tenure_core::{
    catalog::{
        Activity, BadRow, Catalog, CatalogStatus, CatalogSync, HeldFlows, Listing,
        reconciler::{CatalogCommit, Effect, Input, Knowledge, Reconciler},
    },
    cluster_state::{ClusterState, CoordinatorRecord, Stored},
    coordinator::BatchResult,
    flow::{
        Document,
        spec::{Span, Tcp},
    },
    id::{CatalogName, FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    record::{Desired, Flow},
    token::Holder,
};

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
    let flow = json!({ "id": id(number), "labels": { "l": label }, "params": params, "source": source, "codec": { "lines": {} }, "sink": { "stdout": {} } });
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
                self.put_catalog(Catalog { document: serde_json::from_value(document).unwrap(), forget: false });
            }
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
                let digest = failed_waves(&self.status())[number.parse::<usize>().unwrap() - 1].digest;
                assert!(self.sync().approve_wave(digest) && !self.sync().approve_wave(digest));
            }
            ["node", version] => {
                let node = json!({
                    "holder": Holder(1), "boot": "", "home": "", "api": "", "runs_flows": true, "version": version, "lease": 1,
                });
                self.state.nodes.insert(me(), Stored::fresh(Arc::new(serde_json::from_value(node).unwrap()), self.at));
            }
            ["read"] => self.sync().reads_requested += 1,
            ["crash"] => self.machine = Reconciler::new(me()),
            ["crash", "after", "a", "commit"] => self.crashes_after_commit = true,
            ["wait", span] => (0..span.parse::<Span>().unwrap().0.as_secs()).for_each(|_| {
                self.now.0 += 1000;
                self.step(Input::Tick);
            }),
            ["show"] => self.show(),
            _ => panic!("no such command: {command}"),
        }
        std::mem::take(&mut self.output)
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
        self.state.flows.insert(flow.document.id.clone(), Stored::fresh(Arc::new(flow), self.at));
    }

    fn step(&mut self, input: Input) {
        let runs =
            |flow: &Flow| flow.desired == Desired::Run && flow.document.source.get::<Tcp>().unwrap().address != "h:2";
        let activity = |id: &FlowId| match self.state.flows.get(id) {
            Some(flow) if runs(&flow.value) => Activity::Steady,
            _ => Activity::Idle,
        };
        let has_backlog = |id: &FlowId| self.with_backlog.contains(id);
        let known = Knowledge {
            state: &self.state,
            at: self.at,
            session: Some(SessionId(1)),
            activity: &activity,
            has_backlog: &has_backlog,
        };
        let mut results = Vec::new();
        for effect in self.machine.step(self.now, known, input) {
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
    fn listing(&self, catalog: &CatalogName) -> Option<Result<Listing, String>> {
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
            "fails" => Some(Err("the source fails".to_owned())),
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
                parts.extend((old.wave != new.wave).then_some(wave));
                parts.extend((old.parked != new.parked).then(|| format!("{} parked", new.parked.len())));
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
        }
        self.output.extend(held_changes.filter(|held| *held > 0).map(|held| format!("{held} changes are held")));
    }
}
