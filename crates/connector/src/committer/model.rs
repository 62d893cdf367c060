//! Property test of the committer against a small model of a sink. The model loses responses, leaves transactions open
//! and rejects rows, and other holders claim its fences. The results reported to the flows must always match the sink's
//! contents.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use tenure_document::flow::reason::Code;

use super::{transcripts::Rows, *};

const US: Holder = Holder(1);
const THEM: Holder = Holder(2);

/// The fault, if any, that is injected into one request to the model sink.
#[derive(Clone, Copy, Debug)]
enum InjectedFault {
    NoFault {
        names_the_row: bool,
    },
    LostBefore,
    LostAfter,
    /// There is no response, and the transaction stays open on the server.
    Zombie,
    Unreachable,
    TableLocked,
}

#[derive(Clone, Debug)]
enum Act {
    Submit { flow: usize, rows: usize },
    Respond { which: usize, fault: InjectedFault },
    ZombieEnds { which: usize, commits: bool },
    Takeover { flow: usize },
    Pass { ms: u64 },
}

type Key = (FlowId, u64);

#[derive(Debug, Default)]
struct Sink {
    fences: BTreeMap<FlowId, StoredFence>,
    rows: BTreeMap<Key, BTreeSet<usize>>,
    rejected_rows: BTreeMap<Key, BTreeSet<usize>>,
    zombies: Vec<(Nonce, Vec<Part>)>,
}

/// One flow's share of a transaction. It is an owned copy of a `Member`, so it remains valid after the committer has
/// dropped that `Member`.
#[derive(Clone, Debug)]
struct Part {
    key: Key,
    ticket: Ticket,
    token: Token,
    holder: Holder,
    rows: BTreeSet<usize>,
    rejected_rows: BTreeSet<usize>,
}

impl Part {
    fn of(member: &Member<Rows>) -> Part {
        Part {
            key: (member.submission.flow.clone(), member.submission.seq),
            ticket: member.submission.ticket,
            token: member.submission.token,
            holder: member.submission.holder,
            rows: member.rows.iter().cloned().flatten().collect(),
            rejected_rows: member.rejected_rows.iter().map(|refused| refused.row).collect(),
        }
    }
}

/// Returns whether the model's table rejects this row. The result depends only on the arguments, so a row is rejected
/// no matter who writes it.
fn is_bad(key: &Key, row: usize) -> bool {
    let seed = key.0.as_str().bytes().map(u64::from).sum::<u64>() * 31 + key.1 * 7 + row as u64;
    seed.is_multiple_of(11)
}

impl Sink {
    fn stored(&self, flow: &FlowId) -> StoredFence {
        let fresh = StoredFence { token: Token::first(1, 1), holder: US, seq: 0, nonce: Nonce(0) };
        self.fences.get(flow).copied().unwrap_or(fresh)
    }

    /// Returns the first row that the table rejects, without checking fences. A row is rejected if `is_bad` returns
    /// true for it, or if the table already has a row with the same flow, sequence number and row index.
    fn first_rejected(&self, parts: &[Part]) -> Option<(Ticket, usize)> {
        let bad = |part: &Part, row: &usize| {
            is_bad(&part.key, *row) || self.rows.get(&part.key).is_some_and(|there| there.contains(row))
        };
        parts.iter().find_map(|part| part.rows.iter().find(|row| bad(part, row)).map(|row| (part.ticket, *row)))
    }

    fn commit(&mut self, nonce: Nonce, parts: &[Part]) -> Result<(), WorkResult> {
        let refused: Vec<(FlowId, Option<StoredFence>)> = parts
            .iter()
            .map(|part| (part, self.stored(&part.key.0)))
            .filter(|(part, at)| (at.token, at.holder, at.seq + 1) != (part.token, part.holder, part.key.1))
            .map(|(part, at)| (part.key.0.clone(), Some(at)))
            .collect();
        if !refused.is_empty() {
            return Err(WorkResult::Fenced(refused));
        }
        for part in parts {
            let (token, holder) = (part.token, part.holder);
            self.fences.insert(part.key.0.clone(), StoredFence { token, holder, seq: part.key.1, nonce });
            self.rows.entry(part.key.clone()).or_default().extend(&part.rows);
            self.rejected_rows.entry(part.key.clone()).or_default().extend(&part.rejected_rows);
        }
        Ok(())
    }

    /// Ends the zombie transactions of the flows in `parts`. A zombie is a transaction that got no response and was
    /// left open. In a real database, a new transaction that needs the same rows or fences would wait until the zombie
    /// commits or rolls back.
    fn end_zombies_of(&mut self, parts: &[Part], commits: bool) {
        let flows: BTreeSet<&FlowId> = parts.iter().map(|part| &part.key.0).collect();
        let (mine, others): (Vec<_>, Vec<_>) = std::mem::take(&mut self.zombies)
            .into_iter()
            .partition(|(_, held)| held.iter().any(|part| flows.contains(&part.key.0)));
        self.zombies = others;
        for (nonce, held) in mine {
            if commits {
                // The fences may have advanced while this transaction was left open. The commit then fails, which is a
                // valid outcome, so the result is ignored.
                let _fenced = self.commit(nonce, &held);
            }
        }
    }

    fn work(&mut self, work: &Work<Rows>, fault: InjectedFault) -> WorkResult {
        let gone = || Reason::new(Code::SinkUnreachable, "gone");
        match (work, fault) {
            (_, InjectedFault::Unreachable) => WorkResult::Retry { target: None, reason: gone() },
            (
                Work::ReadFences(_) | Work::Probe(_),
                InjectedFault::LostBefore | InjectedFault::LostAfter | InjectedFault::Zombie,
            ) => WorkResult::Retry { target: None, reason: gone() },
            (Work::ReadFences(flows), _) => {
                WorkResult::FencesRead(flows.iter().map(|flow| (flow.clone(), self.stored(flow))).collect())
            }
            (Work::Probe(_) | Work::Commit { .. }, InjectedFault::TableLocked) => {
                WorkResult::Retry { target: Some("t".into()), reason: gone() }
            }
            (Work::Probe(member), fault) => {
                let part = [Part::of(member)];
                self.end_zombies_of(&part, true);
                self.first_rejected(&part)
                    .map_or(WorkResult::Done { rejected_rows: Vec::new() }, |row| rejection(row, fault))
            }
            (Work::Commit { .. }, InjectedFault::LostBefore) => WorkResult::Ambiguous(gone()),
            (Work::Commit { nonce, members, .. }, fault) => {
                let parts: Vec<Part> = members.iter().map(Part::of).collect();
                self.end_zombies_of(
                    &parts,
                    matches!(fault, InjectedFault::NoFault { names_the_row: true } | InjectedFault::LostAfter),
                );
                if let Some(row) = self.first_rejected(&parts) {
                    return rejection(row, fault);
                }
                if matches!(fault, InjectedFault::Zombie) {
                    self.zombies.push((*nonce, parts));
                    return WorkResult::Ambiguous(gone());
                }
                match (self.commit(*nonce, &parts), fault) {
                    (Err(fenced), _) => fenced,
                    (Ok(()), InjectedFault::LostAfter) => WorkResult::Ambiguous(gone()),
                    (Ok(()), _) => WorkResult::Done { rejected_rows: Vec::new() },
                }
            }
        }
    }
}

fn rejection(row: (Ticket, usize), fault: InjectedFault) -> WorkResult {
    let named = matches!(fault, InjectedFault::NoFault { names_the_row: true });
    WorkResult::Rejected(RowRejection {
        error: "no".into(),
        target: Some("t".into()),
        row: named.then_some(row),
        fault: Fault::Row,
    })
}

/// The state of one test run: the committer, the model sink and the flows. Each flow has at most one write in flight,
/// and claims its fence again after every failure.
struct World {
    machine: Committer<Rows>,
    sink: Sink,
    now: Moment,
    tickets: u64,
    open: BTreeMap<BatchId, Work<Rows>>,
    waiting: BTreeMap<Ticket, (Key, usize)>,
    tokens: BTreeMap<FlowId, Token>,
    fenced: BTreeMap<FlowId, u64>,
}

impl World {
    fn new(writers: usize) -> World {
        World {
            machine: Committer::new(writers, tenure_document::moment::Rng::from_seed(3)),
            sink: Sink::default(),
            now: Moment(1),
            tickets: 0,
            open: BTreeMap::new(),
            waiting: BTreeMap::new(),
            tokens: BTreeMap::new(),
            fenced: BTreeMap::new(),
        }
    }

    fn act(&mut self, act: Act) {
        match act {
            Act::Submit { flow, rows } => self.submit(flow_id(flow), rows),
            Act::Respond { which, fault } => self.result(which, fault),
            Act::ZombieEnds { which, commits } => {
                if !self.sink.zombies.is_empty() {
                    let (nonce, parts) = self.sink.zombies.remove(which % self.sink.zombies.len());
                    let _fenced = if commits { self.sink.commit(nonce, &parts) } else { Ok(()) };
                }
            }
            Act::Takeover { flow } => {
                let at = self.sink.stored(&flow_id(flow));
                let token = Token::first(1, at.token.epoch + 1);
                self.sink.fences.insert(flow_id(flow), StoredFence { token, holder: THEM, ..at });
            }
            Act::Pass { ms } => {
                self.now = Moment(self.now.0 + ms);
                self.step(Input::Tick);
            }
        }
    }

    fn submit(&mut self, flow: FlowId, rows: usize) {
        let busy = self.waiting.values().any(|((of, _), _)| *of == flow);
        if busy || self.fenced.contains_key(&flow) {
            return;
        }
        let token = *self.tokens.entry(flow.clone()).or_insert(Token::first(1, 1));
        // The model reads the batch's sequence number from the sink. A real flow would remember it from its last claim
        // or write.
        let seq = self.sink.stored(&flow).seq + 1;
        let ticket = Ticket(self.tickets);
        self.tickets += 1;
        self.waiting.insert(ticket, ((flow.clone(), seq), rows));
        let (target, load) = ("t".into(), Rows(rows, rows % 2 == 1));
        self.step(Input::Submit(
            Submission { ticket, flow, token, holder: US, origin: 0, seq, target, until: None, load }.into(),
        ));
    }

    fn result(&mut self, which: usize, fault: InjectedFault) {
        let Some(batch) = self.open.keys().nth(which % self.open.len().max(1)).copied() else { return };
        let work = self.open.remove(&batch).unwrap();
        let result = self.sink.work(&work, fault);
        self.step(Input::WorkResult(batch, result));
    }

    fn step(&mut self, input: Input<Rows>) {
        for effect in self.machine.step(self.now, input) {
            match effect {
                Effect::Do { batch, work, .. } => {
                    self.open.insert(batch, work);
                }
                Effect::Cancel { .. } => panic!("permits never expire in this test"),
                Effect::Reply(part, written) => self.on_reply(part.ticket, written),
            }
        }
        let mut flows = BTreeSet::new();
        for work in self.open.values() {
            for flow in flows_of(work) {
                assert!(flows.insert(flow.clone()), "{flow} is in two open batches");
            }
        }
    }

    fn on_reply(&mut self, ticket: Ticket, written: Written) {
        let (key, rows) = self.waiting.remove(&ticket).expect("each write gets exactly one result");
        let there = self.sink.rows.get(&key).cloned().unwrap_or_default();
        let rejected_rows = self.sink.rejected_rows.get(&key).cloned().unwrap_or_default();
        let (bad, good): (BTreeSet<usize>, BTreeSet<usize>) = (0..rows).partition(|row| is_bad(&key, *row));
        match written {
            Written::Committed { rows, rejected } => {
                assert_eq!((&there, &rejected_rows), (&good, &bad), "{key:?}");
                assert_eq!((rows, rejected), (good.len() as u64, bad.len() as u64));
            }
            Written::Fenced { .. } => {
                assert!(
                    there.is_empty() && rejected_rows.is_empty(),
                    "{key:?} was reported as fenced, but is in the sink"
                );
                self.fenced.insert(key.0, key.1);
            }
            Written::Failed(_) => self.claim(key.0),
        }
    }

    /// Restarts a failed flow by claiming the fence with a token whose `attempt` number is one higher.
    fn claim(&mut self, flow: FlowId) {
        let at = self.sink.stored(&flow);
        let token = self.tokens[&flow].next_attempt();
        if at.token < token && at.holder == US {
            self.sink.fences.insert(flow.clone(), StoredFence { token, ..at });
            self.tokens.insert(flow, token);
        } else {
            self.fenced.insert(flow, at.seq + 1);
        }
    }

    /// Runs without faults until every write has a result, which must take a bounded number of steps.
    fn run_to_completion(&mut self) {
        for turn in 0.. {
            if self.waiting.is_empty() {
                break;
            }
            assert!(turn < 20_000, "{:?} never got a result", self.waiting);
            if self.open.is_empty() {
                self.act(Act::Pass { ms: 50 });
            } else {
                self.result(0, InjectedFault::NoFault { names_the_row: turn % 2 == 0 });
            }
        }
        assert!(self.open.is_empty());
        while !self.sink.zombies.is_empty() {
            self.act(Act::ZombieEnds { which: 0, commits: true });
        }
        for (flow, seq) in &self.fenced {
            let key = (flow.clone(), *seq);
            let own = self.sink.stored(flow).holder == US;
            assert!(own || !self.sink.rows.contains_key(&key), "{key:?} landed after it was fenced");
        }
    }
}

fn flow_id(n: usize) -> FlowId {
    FlowId::new(&format!("f{n}")).unwrap()
}

fn flows_of(work: &Work<Rows>) -> Vec<FlowId> {
    match work {
        Work::Commit { members, .. } => members.iter().map(|member| member.submission.flow.clone()).collect(),
        Work::Probe(member) => vec![member.submission.flow.clone()],
        Work::ReadFences(flows) => flows.clone(),
    }
}

fn fault() -> impl Strategy<Value = InjectedFault> {
    prop_oneof![
        6 => any::<bool>().prop_map(|names_the_row| InjectedFault::NoFault { names_the_row }),
        1 => Just(InjectedFault::LostBefore),
        2 => Just(InjectedFault::LostAfter),
        2 => Just(InjectedFault::Zombie),
        1 => Just(InjectedFault::Unreachable),
        1 => Just(InjectedFault::TableLocked),
    ]
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        4 => (0..6usize, 0..12usize).prop_map(|(flow, rows)| Act::Submit { flow, rows }),
        6 => (0..4usize, fault()).prop_map(|(which, fault)| Act::Respond { which, fault }),
        1 => (0..4usize, any::<bool>()).prop_map(|(which, commits)| Act::ZombieEnds { which, commits }),
        1 => (0..24usize).prop_map(|flow| Act::Takeover { flow }),
        2 => (0..2000u64).prop_map(|ms| Act::Pass { ms }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.max(1500), ..ProptestConfig::default() })]

    #[test]
    fn the_results_reported_to_flows_match_the_sinks_contents(
        writers in 1..4usize,
        acts in prop::collection::vec(act(), 1..120),
    ) {
        let mut world = World::new(writers);
        acts.into_iter().for_each(|act| world.act(act));
        world.run_to_completion();
    }
}
