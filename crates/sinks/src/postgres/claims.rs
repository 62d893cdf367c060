//! The background task that claims fences. It combines many claims into one SQL statement.
//!
//! A claim may find its fence row locked by the previous holder, whose process is frozen in the middle of a
//! transaction. That transaction might never end. After waiting half a second, the task therefore terminates the
//! PostgreSQL backends that block the claim.
//!
//! Between claims, the task runs the statements of the gap ledger on the same connection.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use tenure_codec::record::{Position, PositionTag};
use tenure_connector::{
    committer::{MAX_TABLES, RETRY_TIMEOUT},
    sink::{ClaimError, Claimed, ledger::Ledger},
    world::World,
};
use tenure_document::{
    flow::{Reason, reason::Code, spec::CommitLayout},
    id::FlowId,
    moment::Moment,
    sharing,
};
use tenure_flow_rules::{gap::FenceBefore, grant::Grant};
use tenure_postgres::{
    error::error_message,
    sqlstate::{ErrorClass, error_class},
};
use tokio::sync::{mpsc, oneshot};
use tokio_postgres::types::Type;

use super::{
    CLAIMER,
    definition::TableSpec,
    fence,
    gap_requests::GapRequest,
    indexes,
    session::{Purpose, Session, unreachable},
    shared::{FOR_CLAIMS, FOR_LEDGER, Shared},
    table::Layout,
};
use crate::{
    budget::{Lease, Usage},
    repeat_key::{RepeatKey, UniqueIndex},
};

/// Maximum number of claims in one statement. Their fence rows are locked together.
const MAX_CLAIMS: usize = 500;

/// While claims keep arriving, one request of the gap ledger is served at this interval, so that the ledger cannot
/// starve.
const LEDGER_TURN_INTERVAL: Duration = Duration::from_millis(500);

const SHORT_LOCK_TIMEOUT_SQL: &str = "SET LOCAL lock_timeout = '300ms';";

/// The result of a claim: the point to resume from, and the layout of each of the claim's tables.
pub(super) type ClaimResult = Result<(Claimed, Vec<Arc<Layout>>), ClaimError>;

/// A claim that is ready to be made, with the layouts of its tables.
type Ready = (Claim, Vec<Arc<Layout>>);

/// One of a flow's tables.
#[derive(Clone)]
pub(super) struct Destination {
    pub(super) wanted: sharing::Shared<TableSpec>,
    /// Set if a claim must check the unique keys of the table.
    pub(super) repeat_key: Option<Arc<RepeatKey>>,
}

/// The error of each table that was found unusable, by its key and its error if missing.
type TableErrors = BTreeMap<(Arc<str>, Option<String>), Reason>;

/// A claim that is waiting for its result.
pub(super) struct Claim {
    pub(super) grant: Grant,
    /// The flow's tables. Empty if this claim just raises the fence and will not write rows.
    pub(super) tables: Box<[Destination]>,
    pub(super) commits: CommitLayout,
    pub(super) since: Moment,
    /// The ledger that records the claim. The task has no handle of its own, because the ledger keeps the task running.
    pub(super) ledger: Ledger,
    pub(super) reply: oneshot::Sender<ClaimResult>,
}

impl Claim {
    /// Returns text that names the flow's table and the record field that contains the position. The stored position is
    /// only meaningful for that table and field. See [`TableSpec::about`].
    fn about(&self) -> Option<&str> {
        self.tables.first().map(|table| &*table.wanted.about)
    }

    fn reply(self, result: ClaimResult) {
        // If the caller has dropped its future, the result is discarded. The claim still takes effect.
        drop(self.reply.send(result));
    }
}

pub(super) struct Claims {
    pub(super) shared: Arc<Shared>,
    pub(super) claims: mpsc::UnboundedReceiver<Claim>,
    pub(super) gap_requests: mpsc::UnboundedReceiver<GapRequest>,
    /// The connection, for as long as claims are waiting.
    pub(super) session: Option<Lease<Session>>,
    /// Flows whose fence row stayed locked for too long. They are claimed one at a time, so that they do not delay
    /// other flows.
    pub(super) slow: HashSet<FlowId>,
}

impl Claims {
    /// Processes claims and the requests of the gap ledger, until the hub and the ledger have been dropped.
    pub(super) async fn run(mut self) {
        while let Some(first) = self.next_claim().await {
            let (mut waiting, mut ledger_turn) = (vec![first], self.shared.world.now());
            while !waiting.is_empty() {
                self.take_claims(&mut waiting);
                waiting = self.serve(waiting).await;
                if self.shared.world.now().since(ledger_turn) >= LEDGER_TURN_INTERVAL
                    && let Some(session) = self.session.as_ref().filter(|session| !session.is_closed())
                    && let Ok(request) = self.gap_requests.try_recv()
                {
                    request.run(&self.shared, session).await;
                    ledger_turn = self.shared.world.now();
                }
                self.take_claims(&mut waiting);
            }
            if let Some(session) = self.session.take() {
                session.release();
            }
        }
        while let Some(request) = self.gap_requests.recv().await {
            self.serve_ledger(request).await;
        }
    }

    fn take_claims(&mut self, waiting: &mut Vec<Claim>) {
        while let Ok(claim) = self.claims.try_recv() {
            waiting.push(claim);
        }
    }

    /// Serves the gap ledger until a claim arrives. Returns `None` once the hub has been dropped.
    async fn next_claim(&mut self) -> Option<Claim> {
        loop {
            tokio::select! {
                biased;
                claim = self.claims.recv() => return claim,
                Some(request) = self.gap_requests.recv() => {
                    if let Some(claim) = self.serve_ledger(request).await {
                        return Some(claim);
                    }
                }
            }
        }
    }

    /// Runs a request of the gap ledger. If a claim arrives while the connection is being opened, the request fails and
    /// the claim is returned. An unresponsive server would otherwise make the claim wait for two timeouts.
    async fn serve_ledger(&mut self, request: GapRequest) -> Option<Claim> {
        let session = tokio::select! {
            biased;
            opened = open(&self.shared, FOR_LEDGER) => opened,
            Some(claim) = self.claims.recv() => {
                request.fail(self.shared.reason("not connected"));
                return Some(claim);
            }
        };
        match session {
            Ok(session) => {
                request.run(&self.shared, &session).await;
                session.release();
            }
            Err(reason) => request.fail(reason),
        }
        None
    }

    /// Processes one batch of claims, and returns the claims that must wait for the next batch.
    async fn serve(&mut self, waiting: Vec<Claim>) -> Vec<Claim> {
        if let Err(reason) = self.connect().await {
            let left = self.fail_expired(waiting, &reason);
            // Keep retrying until the timeout, so that a short outage does not fail the claims.
            self.shared.world.sleep(Duration::from_millis(100)).await;
            return left;
        }
        let (ready, mut left) = self.with_tables(waiting).await;
        let ready = self.with_keys(ready, &mut left).await;
        let mut left =
            self.fail_expired(left, &self.shared.reason("no response to the query for the table's definition"));
        let (batch, later) = self.first_batch(ready);
        left.extend(later);
        if !batch.is_empty() {
            left.extend(self.claim(batch).await);
        }
        left
    }

    async fn connect(&mut self) -> Result<(), Reason> {
        if self.session.as_ref().is_some_and(|session| !session.is_closed()) {
            return Ok(());
        }
        self.session = None;
        self.session = Some(open(&self.shared, FOR_CLAIMS).await?);
        Ok(())
    }

    /// Looks up or creates the tables for each claim. Returns two lists: the claims that are ready, and those to retry
    /// because the connection failed. A claim is ready if all of its tables exist. A claim with an unusable table fails
    /// here.
    async fn with_tables(&mut self, waiting: Vec<Claim>) -> (Vec<Ready>, Vec<Claim>) {
        self.read_ahead(&waiting).await;
        let (mut ready, mut left) = (Vec::new(), Vec::new());
        // Remember each table's error for the rest of this call, so that the table is queried only once.
        let mut table_errors = TableErrors::new();
        for claim in waiting {
            match self.layouts(&claim, &mut table_errors).await {
                Ok(layouts) => ready.push((claim, layouts)),
                Err(Some(reason)) => claim.reply(Err(ClaimError::Failed(reason))),
                Err(None) => {
                    self.session = None;
                    left.push(claim);
                }
            }
        }
        (ready, left)
    }

    /// Returns the layout of each table. The error is `None` if the connection has failed.
    async fn layouts(
        &self,
        Claim { tables, ledger, .. }: &Claim,
        errors: &mut TableErrors,
    ) -> Result<Vec<Arc<Layout>>, Option<Reason>> {
        let (mut layouts, world): (_, &dyn World) = (Vec::with_capacity(tables.len()), &*self.shared.world);
        for Destination { wanted, repeat_key } in tables {
            let request = (Arc::clone(&wanted.key), repeat_key.as_deref().and_then(RepeatKey::missing_table_error));
            if let Some(reason) = errors.get(&request) {
                return Err(Some(reason.clone()));
            }
            let found = match (self.shared.layouts.known(wanted), &self.session) {
                (Some(layout), _) => Ok(layout),
                (None, Some(session)) => tokio::select! {
                    read = self.shared.layouts.read(session, wanted, request.1.as_deref(), world, ledger) => read,
                    () = world.sleep(RETRY_TIMEOUT) => Err(None),
                },
                (None, None) => Err(None),
            };
            if let Err(Some(reason)) = &found {
                errors.insert(request, reason.clone());
            }
            layouts.push(found?);
        }
        Ok(layouts)
    }

    /// Fails the claims whose table lacks the unique key that their flow needs, and returns the others. The indexes are
    /// not cached, because no write notices that one was dropped. If they cannot be read, the claims that need them are
    /// moved to `left`.
    async fn with_keys(&mut self, ready: Vec<Ready>, left: &mut Vec<Claim>) -> Vec<Ready> {
        let keyed = ready.iter().flat_map(|(claim, _)| &claim.tables).filter(|table| table.repeat_key.is_some());
        let tables: BTreeSet<String> = keyed.map(|table| table.wanted.quoted.clone()).collect();
        if tables.is_empty() {
            return ready;
        }
        let (indexes, mut accepted) = (self.read_indexes(tables).await, Vec::new());
        for (claim, layouts) in ready {
            // The error is `None` if the table's indexes could not be read.
            let check = |(table, layout): (&Destination, &Arc<Layout>)| {
                let Some(key) = &table.repeat_key else { return Ok(()) };
                let chosen = indexes.get(&layout.quoted).map_or(Err(None), |found| key.choose(found).map_err(Some));
                // The next claim reads the table's definition again, because the user may replace the table. If one
                // table has made the query fail, that read fails only this table's claims.
                chosen.inspect_err(|_| self.shared.layouts.evict(layout))
            };
            match claim.tables.iter().zip(&layouts).try_for_each(check) {
                Ok(()) => accepted.push((claim, layouts)),
                Err(Some(why)) => {
                    claim.reply(Err(ClaimError::Failed(Reason::new(Code::SinkRefuses, format!("postgres {why}")))));
                }
                Err(None) => left.push(claim),
            }
        }
        accepted
    }

    /// Returns the unique indexes of each table. After an error, closes the connection and returns no table.
    async fn read_indexes(&mut self, tables: BTreeSet<String>) -> BTreeMap<String, Vec<UniqueIndex>> {
        let Some(session) = &self.session else { return BTreeMap::new() };
        let names: Vec<&str> = tables.iter().map(String::as_str).collect();
        let world: &dyn World = &*self.shared.world;
        let Some(Ok(found)) = world.timeout(RETRY_TIMEOUT, indexes::read(session, &names)).await else {
            self.session = None;
            return BTreeMap::new();
        };
        tables.into_iter().zip(found).collect()
    }

    /// Reads the layouts of the claims' unknown tables together, which saves a round trip for each table.
    async fn read_ahead(&mut self, waiting: &[Claim]) {
        let (layouts, world): (_, &dyn World) = (&self.shared.layouts, &*self.shared.world);
        let wanted = waiting.iter().flat_map(|claim| &claim.tables).map(|table| &*table.wanted);
        let unknown: BTreeMap<&str, &TableSpec> =
            wanted.filter(|wanted| layouts.known(wanted).is_none()).map(|wanted| (&*wanted.key, wanted)).collect();
        let unknown: Vec<&TableSpec> = unknown.into_values().collect();
        for tables in unknown.chunks(MAX_TABLES).filter(|tables| tables.len() > 1) {
            let Some(session) = &self.session else { return };
            if world.timeout(RETRY_TIMEOUT, layouts.read_ahead(session, tables)).await.is_none() {
                self.session = None;
            }
        }
    }

    /// Splits the claims into the next batch and the rest. A batch contains each flow at most once. The claim of a flow
    /// in `slow` waits until no other claim is ready, and then gets a batch of its own.
    fn first_batch(&self, ready: Vec<Ready>) -> (Vec<Ready>, Vec<Claim>) {
        let mut taken = HashSet::new();
        let (mut batch, mut later) = (Vec::new(), Vec::new());
        let (slow, quick): (Vec<_>, Vec<_>) =
            ready.into_iter().partition(|(claim, _)| self.slow.contains(&claim.grant.flow));
        for (claim, layouts) in quick {
            if batch.len() < MAX_CLAIMS && taken.insert(claim.grant.flow.clone()) {
                batch.push((claim, layouts));
            } else {
                later.push(claim);
            }
        }
        let mut slow = slow.into_iter();
        if batch.is_empty() {
            batch.extend(slow.next());
        }
        later.extend(slow.map(|(claim, _)| claim));
        (batch, later)
    }

    async fn claim(&mut self, batch: Vec<Ready>) -> Vec<Claim> {
        let shared = Arc::clone(&self.shared);
        let Some(session) = &self.session else {
            return batch.into_iter().map(|(claim, _)| claim).collect();
        };
        let backend = session.backend.clone();
        let slow = batch.iter().any(|(claim, _)| self.slow.contains(&claim.grant.flow));
        // Do not time out while the database server is waiting for its standby to confirm the commit. A retry would not
        // help, because this claim would still hold the locks on the fence rows.
        let outcome = tokio::select! {
            outcome = raise(&shared, session, &batch, slow) => Ok(outcome),
            () = shared.terminate_blockers(&backend) => Err(shared.reason(
                "cannot terminate the transactions that block the claim",
            )),
            why = shared.watch(CLAIMER, &backend) => Err(why),
        };
        shared.set_slow_reason(CLAIMER, None);
        match outcome {
            Ok(Ok(outcome)) => self.finished(batch, outcome),
            Ok(Err(error)) => self.on_error(batch, &error),
            Err(why) => {
                self.session = None;
                self.fail_expired(claims(batch), &why)
            }
        }
    }

    fn finished(&mut self, batch: Vec<Ready>, mut outcome: Outcome) -> Vec<Claim> {
        for (claim, layouts) in batch {
            self.slow.remove(&claim.grant.flow);
            let flow = &claim.grant.flow;
            let result = match (outcome.claimed.remove(flow), outcome.higher.get(flow)) {
                (Some((claimed, before)), _) => {
                    claim.ledger.claimed(&claim.grant, before);
                    Ok((claimed, layouts))
                }
                (None, Some(stored)) => Err(ClaimError::Higher(stored.token)),
                (None, None) => {
                    Err(ClaimError::Failed(self.shared.sink_error("the fence row was deleted during the claim")))
                }
            };
            claim.reply(result);
        }
        Vec::new()
    }

    fn on_error(&mut self, batch: Vec<Ready>, error: &tokio_postgres::Error) -> Vec<Claim> {
        let reason = unreachable(&self.shared.address, error);
        match error_class(error) {
            ErrorClass::Blocked => {
                let reason = self.shared.sink_error(&format!(
                    "a row of tenure_flow_fence is locked by a long-running transaction ({})",
                    error_message(error)
                ));
                let all: HashSet<FlowId> = batch.iter().map(|(claim, _)| claim.grant.flow.clone()).collect();
                let left = self.fail_expired(claims(batch), &reason);
                // One of these fence rows is locked. Retry the claims one at a time, so that only the flow with the
                // locked row is delayed. Claims that have just timed out need no retry here, because their flows claim
                // again automatically.
                self.slow.retain(|flow| !all.contains(flow));
                self.slow.extend(left.iter().map(|claim| claim.grant.flow.clone()));
                left
            }
            ErrorClass::Lost | ErrorClass::Server => {
                self.session = None;
                self.fail_expired(claims(batch), &reason)
            }
            ErrorClass::Row | ErrorClass::Flow | ErrorClass::Table => {
                // Tenure's tables were dropped or altered. The next connection creates them again.
                self.session = None;
                let reason = self.shared.sink_error(&error_message(error));
                claims(batch).into_iter().for_each(|claim| claim.reply(Err(ClaimError::Failed(reason.clone()))));
                Vec::new()
            }
        }
    }

    /// Returns the claims that are still waiting. Claims that have timed out fail with `reason`. Claims whose caller
    /// has stopped waiting are dropped.
    fn fail_expired(&self, waiting: Vec<Claim>, reason: &Reason) -> Vec<Claim> {
        let now = self.shared.world.now();
        let (finished, left): (Vec<Claim>, Vec<Claim>) =
            waiting.into_iter().partition(|claim| claim.reply.is_closed() || now.since(claim.since) >= RETRY_TIMEOUT);
        finished.into_iter().for_each(|claim| claim.reply(Err(ClaimError::Failed(reason.clone()))));
        left
    }
}

/// Leases the connection for claims. If the connection is new, creates the tables that claims and writes need.
async fn open(shared: &Shared, usage: Usage) -> Result<Lease<Session>, Reason> {
    let session = shared.connect(Purpose::Claim, usage).await?;
    if session.idle_for().is_some() {
        return Ok(session);
    }
    tokio::select! {
        checked = check_tables(shared, &session) => checked?,
        () = shared.world.sleep(RETRY_TIMEOUT) => return Err(shared.reason(
            "timed out while checking or creating Tenure's tables",
        )),
    };
    Ok(session)
}

async fn check_tables(shared: &Shared, session: &Session) -> Result<(), Reason> {
    // This comes first, because creating the missing objects replaces the evidence.
    match super::packed::lacks_positions(session).await {
        Ok(false) => (),
        Ok(true) => {
            return Err(shared.sink_error(
                "tenure_flow_fence was restored without the tenure_packed_* tables or without their rows, so its \
                 positions can be two minutes old, and flows would store those records twice; restore those tables \
                 too, or run the SQL from `tenure schema sink postgres` to continue without them",
            ));
        }
        Err(error) if super::usage::is_transient(&error) => return Err(unreachable(&shared.address, &error)),
        Err(error) => {
            return Err(shared.sink_error(&format!("cannot read tenure_flow_fence: {}", error_message(&error))));
        }
    }
    fence::ensure(&session.client).await.map_err(|error| match error_class(&error) {
        ErrorClass::Lost | ErrorClass::Server => unreachable(&shared.address, &error),
        _ => {
            let what = "cannot create tenure_flow_fence and tenure_rejected";
            let remedy = "grant the sink's role CREATE on its schema, or create them once as another role";
            shared.sink_error(&format!("{what} ({}); {remedy}", error_message(&error)))
        }
    })?;
    if let Some(error) = super::usage::check(shared, session).await.err().filter(super::usage::is_transient) {
        return Err(unreachable(&shared.address, &error));
    }
    if !shared.usage.is_available() {
        let remedy = "run the SQL from `tenure schema sink postgres`";
        tracing::info!(sink = %shared.address, "usage is not counted, because the role may not use tenure_usage; {remedy}");
    }
    match shared.packing.recover(session, shared.world.now()).await {
        Ok(true) => Ok(()),
        Err(error) if matches!(error_class(&error), ErrorClass::Lost | ErrorClass::Server) => {
            Err(unreachable(&shared.address, &error))
        }
        unrepaired => {
            let cause = shared.packing.installation_error().or(unrepaired.err().map(|error| error_message(&error)));
            let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
            Err(shared.sink_error(&format!(
                "the triggers of tenure_flow_fence are missing or disabled, so flows would miss the positions in the \
                 tenure_packed_* tables and store records twice{cause}; enable disabled triggers, and to create \
                 missing ones, run one flow as the tables' owner while tenure_flow_fence has no row-level security"
            )))
        }
    }
}

fn claims(batch: Vec<Ready>) -> Vec<Claim> {
    batch.into_iter().map(|(claim, _)| claim).collect()
}

struct Outcome {
    /// The successful claims, each with its fence as it was before the claim.
    claimed: BTreeMap<FlowId, (Claimed, Option<FenceBefore>)>,
    higher: BTreeMap<FlowId, tenure_connector::committer::StoredFence>,
}

/// Runs the claim statement, then reads the fences of the flows that it could not claim.
async fn raise(
    shared: &Shared,
    session: &Session,
    batch: &[Ready],
    slow: bool,
) -> Result<Outcome, tokio_postgres::Error> {
    let is_packed = |(claim, _): &Ready| claim.commits == CommitLayout::Packed;
    let mut progress = fence::TABLE;
    if batch.iter().any(is_packed) {
        let will_write = batch.iter().any(|ready| is_packed(ready) && !ready.0.tables.is_empty());
        shared.packing.prepare(session, will_write, shared.world.now()).await?;
        progress = shared.progress();
    }
    // `slow` means that a claim in this batch has already waited a full lock timeout for its fence row. Use a short
    // timeout for its retries, so that they do not hold up other claims.
    let settings = if slow { SHORT_LOCK_TIMEOUT_SQL } else { "" };
    let arrays = fence::ClaimArrays::of(batch.iter().map(|(claim, _)| (&claim.grant, claim.about())));
    let fence::ClaimArrays { flows, lineages, epochs, attempts, holders, origins, abouts } = &arrays;
    let (texts, numbers) = (Type::TEXT_ARRAY, Type::INT8_ARRAY);
    let values: [_; 7] = [
        (flows as _, texts.clone()),
        (lineages as _, numbers.clone()),
        (epochs as _, numbers.clone()),
        (attempts as _, numbers.clone()),
        (holders as _, texts.clone()),
        (origins as _, numbers),
        (abouts as _, texts.clone()),
    ];
    let rows = session.query_by_index(settings, &fence::claim_statement(progress), &values).await?;
    let mut claimed = BTreeMap::new();
    for row in &rows {
        let position: Option<String> = row.get(2);
        let tag = PositionTag::of_nonce(row.get::<_, i64>(12) as u64);
        let here = Claimed { seq: row.get::<_, i64>(1) as u64, position: position.map(|p| Position(p.into())), tag };
        if let Ok(flow) = FlowId::new(row.get(0)) {
            claimed.insert(flow, (here, fence::before(row)));
        }
    }
    let scopes: Vec<_> = batch.iter().map(|(claim, _)| (&claim.grant, claim.about())).collect();
    fence::switch_scopes(session, &scopes, &rows, &mut claimed).await?;
    let all = batch.iter().map(|(claim, _)| &claim.grant.flow);
    let refused: Vec<&str> = all.filter(|flow| !claimed.contains_key(*flow)).map(FlowId::as_str).collect();
    let higher = match refused.is_empty() {
        true => BTreeMap::new(),
        false => fence::stored(&session.query(&fence::read_statement(fence::TABLE), &[(&refused, texts)]).await?),
    };
    Ok(Outcome { claimed, higher })
}
