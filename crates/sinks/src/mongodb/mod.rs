//! The MongoDB sink. The flows of a node share one MongoDB session, so they run one transaction at a time.
//!
//! A transaction updates the fences, inserts the documents, and then commits. In MongoDB the commit is a separate
//! message, so a process that freezes before committing keeps its locks. A new holder can release these locks. The
//! fences are written first, so a transaction that holds any lock has also locked its fences. Each fence contains the
//! ID of the writer's MongoDB session. A claim that finds a locked fence kills that session, which releases all of its
//! locks.
//!
//! Starting a transaction aborts the session's previous transaction if it is still open. An earlier commit attempt
//! therefore cannot succeed after a later one.

mod address;
mod archive;
mod reach;
mod rejected;
mod claims;
mod collections;
mod conflict;
mod documents;
mod handle;
mod encoded;
mod error;
mod fence;
mod fields;
mod gaps;
mod ledger;
mod shared;
mod value;
mod writer;

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_codec::record::Cell;
use tenure_connector::{
    committer_task::Group,
    sink::{FenceState, FlowSink, Hub, ledger::Ledger, position_scope},
    world::World,
};
use tenure_document::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{Column, Sink},
    },
    id::FlowId,
};
use tenure_net::reach::Reach;
use tokio::sync::mpsc;

use self::{
    address::RESPONSE_TIMEOUT,
    claims::Claim,
    encoded::{Encoded, Shape},
    handle::Collection,
    ledger::MongoDbGaps,
    shared::Shared,
};
pub use self::{
    address::{MongoDbClient, parse_url},
    error::error_message,
    rejected::REJECTED,
};
use crate::{
    database::{DatabaseHub, DatabaseKind, HubSettings},
    handle::DatabaseSink,
    rejections::RejectionStreaks,
    repeat_key::RepeatKey,
};

pub(crate) struct MongoDbSinks;

impl DatabaseKind for MongoDbSinks {
    fn kind(&self) -> &'static str {
        "mongodb"
    }

    fn start(&self, settings: HubSettings<'_>) -> Result<Arc<dyn DatabaseHub>, Reason> {
        let HubSettings { address: url, reach, application_name, world, .. } = settings;
        Ok(Arc::new(MongoDbHub::start(url, reach, application_name, world)))
    }

    fn check_value(&self, name: &str, column: &Column, cell: Cell<'_>, _: bool) -> Result<(), String> {
        value::FieldRule::of(column).value(cell).map(drop).map_err(|why| format!("field {name}: {why}"))
    }
}

/// The client and background tasks shared by all flows that write to one database as one user.
pub(crate) struct MongoDbHub {
    shared: Arc<Shared>,
    claims: mpsc::UnboundedSender<Claim>,
    group: Group<Encoded>,
    ledger: Ledger,
}

impl MongoDbHub {
    /// Creates the client that flows share and starts its background tasks. The tasks exit when the `MongoDbHub` is
    /// dropped. No connection is opened before the first claim.
    fn start(url: &str, reach: Reach, application_name: &str, world: Arc<dyn World>) -> MongoDbHub {
        let shared = Arc::new(Shared::new(url, reach, application_name, Arc::clone(&world)));
        let (result_sender, results) = mpsc::unbounded_channel();
        let (to_writer, commands) = mpsc::unbounded_channel();
        tokio::spawn(writer::run(Arc::clone(&shared), commands, result_sender));
        let (claims, waiting) = mpsc::unbounded_channel();
        tokio::spawn(claims::run(Arc::clone(&shared), waiting));
        let writer = Box::new(move |command| drop(to_writer.send(command)));
        let ledger = Ledger::new(Box::new(MongoDbGaps(Arc::clone(&shared))), Arc::clone(&world));
        MongoDbHub {
            shared,
            claims,
            ledger,
            group: Group::start(world, tenure_connector::sink::nonce_rng(), vec![writer], results),
        }
    }
}

impl DatabaseHub for MongoDbHub {
    fn handle(self: Arc<Self>, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink> {
        let shape = |flow: &Spec| {
            let Sink::MongoDb(sink) = &flow.sink else { unreachable!("the hub was chosen by the sink's kind") };
            Arc::new(Shape::of(sink, position_scope(spec), RepeatKey::of(flow)))
        };
        let shapes = spec.each_table().iter().map(shape).collect();
        DatabaseSink::open(Collection { hub: self, shapes }, spec, rejections)
    }
}

impl Hub for MongoDbHub {
    fn read_fences(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, FenceState>, Reason>> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            let look = async {
                let client = &shared.connected().await?.client;
                let found = fence::read(&client.database, &flows).await.map_err(|error| client.error_reason(&error))?;
                Ok(found.into_iter().map(|(flow, fence)| (flow, fence.stored.into())).collect())
            };
            tokio::select! {
                tokens = look => tokens,
                () = shared.world.sleep(RESPONSE_TIMEOUT) => Err(Reason::new(
                    Code::SinkUnreachable,
                    "mongodb: the fence query timed out",
                )),
            }
        })
    }
}
