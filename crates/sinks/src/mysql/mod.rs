//! The sink for MySQL and MariaDB.
//!
//! A transaction checks the definitions of its tables, updates the fences, inserts the rows, and commits. A process
//! that freezes before the commit keeps its locks. The fences are therefore written before any row, and contain the ID
//! of the writer's connection. A claim that finds its fence locked reads that uncommitted ID, and kills the connection.

mod address;
mod alter;
mod archive;
mod claims;
mod column;
mod error;
mod fence;
mod gaps;
mod handle;
mod kind;
mod load;
mod pool;
mod reader;
mod rejected;
mod session;
mod sql;
mod table;
mod transaction;
mod upsert;
mod usage;
mod value;
mod writer;

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_codec::record::Cell;
use tenure_connector::{
    committer_task::{Group, ToWriter},
    sink::{FenceState, FlowSink, Hub, ledger::Ledger, position_scope},
};
use tenure_document::{
    flow::{
        Reason, Spec,
        guarantees::{Replay, guarantees},
        reason::Code,
        spec::{Column, Sink},
    },
    id::FlowId,
};
use tokio::sync::mpsc;

use self::{
    address::Address,
    claims::Claim,
    gaps::MySqlGaps,
    handle::MySqlTable,
    load::{Destination, Load},
    pool::Pool,
    table::Shapes,
};
pub use self::{
    reader::MySqlReader,
    session::MySqlRow,
    sql::{identifier, literal, table_name},
};
use crate::{
    check_login::CheckLogin,
    column_adder::ColumnAdder,
    convert::round::with_rounded,
    database::{DatabaseHub, DatabaseKind, HubSettings},
    handle::DatabaseSink,
    rejections::RejectionStreaks,
    repeat_key::RepeatKey,
};

/// Number of transactions that a node runs at the same time in one database.
const WRITERS: usize = 2;

pub(crate) struct MySqlSinks;

impl DatabaseKind for MySqlSinks {
    fn kind(&self) -> &'static str {
        "mysql"
    }

    fn start(&self, settings: HubSettings<'_>) -> Result<Arc<dyn DatabaseHub>, Reason> {
        let HubSettings { address: url, reach, application_name, budgets, world, .. } = settings;
        let address = Address::parse(url, application_name).map_err(|why| Reason::new(Code::SinkRefuses, why))?;
        let pool = Pool::new(address.within(reach), budgets, Arc::clone(&world));
        let (result_sender, results) = mpsc::unbounded_channel();
        let start_writer = |_| -> ToWriter<Load> {
            let (to_writer, commands) = mpsc::unbounded_channel();
            tokio::spawn(writer::run(Arc::clone(&pool), commands, result_sender.clone()));
            Box::new(move |command| drop(to_writer.send(command)))
        };
        let group = Group::start(
            Arc::clone(&world),
            tenure_connector::sink::nonce_rng(),
            (0..WRITERS).map(start_writer).collect(),
            results,
        );
        let (claims, waiting) = mpsc::unbounded_channel();
        tokio::spawn(claims::run(Arc::clone(&pool), waiting));
        let column_adder = ColumnAdder::new(pool.clone(), pool.address.to_string(), Arc::clone(&world));
        let ledger = Ledger::new(Box::new(MySqlGaps(Arc::clone(&pool))), world);
        Ok(Arc::new(MySqlHub {
            pool,
            claims,
            group,
            ledger,
            shapes: Shapes::default(),
            check_login: CheckLogin::new(),
            column_adder,
        }))
    }

    fn check_value(&self, name: &str, column: &Column, cell: Cell<'_>, empty_as_null: bool) -> Result<(), String> {
        let declared = kind::declared(column.sql_type());
        let (kind, mut value) = (kind::Kind::parse(&declared), String::new());
        let is_required = declared.contains(" not null") || declared.contains(" primary key");
        let precision = kind.precision().filter(|_| column.rounds());
        match with_rounded(cell, precision, |cell| value::encode(cell, &kind, empty_as_null, &mut value)) {
            Ok(()) if is_required && value == "NULL" => Err(format!("column {name}: the value must not be NULL")),
            result => result.map_err(|why| format!("column {name}: {why}")),
        }
    }
}

/// The connections and tasks that all flows with one connection string share. The tasks exit when it is dropped.
struct MySqlHub {
    pool: Arc<Pool>,
    claims: mpsc::UnboundedSender<Claim>,
    group: Group<Load>,
    ledger: Ledger,
    shapes: Shapes,
    check_login: CheckLogin<()>,
    column_adder: ColumnAdder,
}

impl DatabaseHub for MySqlHub {
    fn handle(self: Arc<Self>, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink> {
        let destination = |flow: &Spec| {
            let Sink::MySql(sink) = &flow.sink else { unreachable!("the hub was chosen by the sink's kind") };
            Destination { shape: self.shapes.of(sink), repeat_key: RepeatKey::of(flow) }
        };
        let (tables, about) = (spec.each_table().iter().map(destination).collect(), position_scope(spec).into());
        let resumes = guarantees(spec).replay == Replay::Resumes;
        let table = MySqlTable { hub: self, tables, about, resumes };
        DatabaseSink::open(table, spec, rejections)
    }
}

impl Hub for MySqlHub {
    fn read_fences(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, FenceState>, Reason>> {
        let pool = Arc::clone(&self.pool);
        Box::pin(async move {
            let fences = error::or_empty(fence::read(&pool, &flows).await).map_err(|error| pool.reason(&error))?;
            Ok(fences.into_iter().map(|(flow, fence)| (flow, fence.stored.into())).collect())
        })
    }
}
