//! The PostgreSQL sink. The flows of a node that use the same URL share a few connections:
//!
//! - Two writer connections write batches. The group committer builds these batches from the rows of many flows.
//! - One connection, the claimer, claims fences. Between claims, it writes the gap ledger.
//! - An auxiliary connection runs queries while the other connections are busy, and terminates transactions that block
//!   those connections.
//! - One connection reads gaps and rejected records.
//! - One connection adds missing columns, and one folds packed commits.
//!
//! Each connection is leased from the server's budget when it is needed, and closed when it is idle. See `budget`.
//!
//! See `fence` for Tenure's own tables, and `advance` for the SQL that checks the fences and commits a batch.

mod advance;
mod alter;
mod archive;
mod array;
mod definition;
mod rejected;
mod check;
mod claims;
pub mod declared;
mod handle;
mod encode;
mod encoded;
mod fence;
#[doc(hidden)]
pub mod fuzz;
mod gap_requests;
mod gaps;
mod indexes;
mod insert;
mod kind;
mod latest;
mod locked;
mod number;
mod packed;
mod privileges;
mod reader;
mod row_time;
mod rows;
mod session;
mod shape;
mod shared;
mod snapshots;
mod sql;
mod table;
mod text;
mod inspect;
mod usage;
mod writer;

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_codec::{record::Cell, timestamp};
use tenure_connector::{
    committer_task::{Group, ToWriter},
    sink::{FenceState, FlowSink, Hub, ledger::Ledger, position_scope},
};
use tenure_document::{
    flow::{
        Reason, Spec,
        spec::{Column, Sink},
    },
    id::FlowId,
    sharing::Pool,
};
pub use tenure_postgres::server::Server;
use tokio::sync::mpsc;

use self::{
    check::CheckSession,
    claims::{Claim, Claims, Destination},
    definition::TableSpec,
    encoded::Encoded,
    gap_requests::PostgresGapTable,
    handle::PostgresTable,
    reader::ReadConnection,
    shared::Shared,
    writer::Writer,
};
pub use self::{inspect::Inspection, packed::PROGRESS_VIEW, privileges::schema};
use crate::{
    check_login::CheckLogin,
    column_adder::ColumnAdder,
    convert::round::with_rounded,
    database::{DatabaseHub, DatabaseKind, HubSettings},
    handle::DatabaseSink,
    rejections::RejectionStreaks,
    repeat_key::RepeatKey,
};

/// Number of writer connections, which is also the maximum number of batches in flight. With two writers, the database
/// can process one batch while the other batch waits for the disk. More writers would only lock more rows.
const WRITERS: usize = 2;
/// The index of the connection that claims fences. It comes after the indexes of the writers.
const CLAIMER: usize = WRITERS;
/// Timeout for a fence query or another quick query. The timeout is short, because a flow queries its fence every
/// second while its node cannot confirm that its session is still valid.
const QUERY_TIMEOUT: Duration = Duration::from_millis(2500);

/// The connections and background tasks that are shared by all flows with the same database and user.
struct PostgresHub {
    shared: Arc<Shared>,
    claims: mpsc::UnboundedSender<Claim>,
    check_login: CheckLogin<CheckSession>,
    column_adder: ColumnAdder,
    group: Group<Encoded>,
    ledger: Ledger,
    reader: ReadConnection,
    /// The descriptions of the tables in use, which flows with the same table and columns share.
    tables: Mutex<Pool<String, TableSpec>>,
}

pub(crate) struct PostgresSinks;

impl DatabaseKind for PostgresSinks {
    fn kind(&self) -> &'static str {
        "postgres"
    }

    fn check_value(&self, name: &str, column: &Column, cell: Cell<'_>, empty_as_null: bool) -> Result<(), String> {
        let Some(sql_type) = column.sql_type() else { return Ok(()) };
        let precision = declared::column_kind(sql_type).precision().filter(|_| column.rounds());
        let checked = with_rounded(cell, precision, |cell| declared::check_value(sql_type, cell, empty_as_null));
        checked.map_err(|why| format!("column {name}: {why}"))
    }

    fn start(&self, settings: HubSettings<'_>) -> Result<Arc<dyn DatabaseHub>, Reason> {
        let HubSettings { address: url, reach, application_name, budgets, world, .. } = settings;
        let shared = Arc::new(Shared::new(url, reach, application_name, budgets, Arc::clone(&world))?);
        let (result_sender, results) = mpsc::unbounded_channel();
        let writer = |number| -> ToWriter<Encoded> {
            let (to_writer, commands) = mpsc::unbounded_channel();
            let writer = Writer { shared: Arc::clone(&shared), number, commands, results: result_sender.clone() };
            tokio::spawn(writer.run());
            // The result of the send can be ignored, because the writer task runs for as long as the group committer
            // sends commands to it.
            Box::new(move |command| drop(to_writer.send(command)))
        };
        let writers = (0..WRITERS).map(writer).collect();
        let (claims, waiting) = mpsc::unbounded_channel();
        let (to_claimer, gap_requests) = mpsc::unbounded_channel();
        let claimer =
            Claims { shared: Arc::clone(&shared), claims: waiting, gap_requests, session: None, slow: HashSet::new() };
        tokio::spawn(claimer.run());
        let gap_table = PostgresGapTable { shared: Arc::clone(&shared), requests: to_claimer };
        let ledger = Ledger::new(Box::new(gap_table), Arc::clone(&world));
        let reader = ReadConnection::new(Arc::clone(&shared));
        let column_adder = ColumnAdder::new(shared.clone(), format!("postgres {}", shared.address), Arc::clone(&world));
        let group = Group::start(world, tenure_connector::sink::nonce_rng(), writers, results);
        Ok(Arc::new(PostgresHub {
            shared,
            claims,
            check_login: CheckLogin::new(),
            column_adder,
            group,
            ledger,
            reader,
            tables: Mutex::default(),
        }))
    }
}

impl DatabaseHub for PostgresHub {
    fn handle(self: Arc<Self>, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink> {
        let destination = |flow: &Spec| {
            let Sink::Postgres(sink) = &flow.sink else { unreachable!("the hub was chosen by the sink's kind") };
            let wanted = TableSpec::of(sink, position_scope(spec));
            let wanted = self.tables.lock().get_or_insert_with(wanted.identity(), || wanted.into());
            Destination { wanted, repeat_key: RepeatKey::of(flow) }
        };
        let tables = spec.each_table().iter().map(destination).collect();
        DatabaseSink::open(PostgresTable::new(self, tables, spec), spec, rejections)
    }
}

impl Hub for PostgresHub {
    fn read_fences(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, FenceState>, Reason>> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            tokio::select! {
                tokens = shared.read_fences(&flows) => tokens,
                () = shared.world.sleep(QUERY_TIMEOUT) => Err(shared.reason("the fence query timed out")),
            }
        })
    }
}
