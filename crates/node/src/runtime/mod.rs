//! The runtime of a node's process: the tasks that drive the state machines and perform their I/O.
//!
//! ```text
//!   engine (store) ---- node (session, inbox) ---- pipelines
//!        |                  \__ outbox, reporter --> status_push
//!        '-- watcher ---- read model ---- coordinator, catalogs, backend
//! ```
//!
//! [`NodeBuilder`](crate::builder::NodeBuilder) starts these tasks and connects them.

pub(crate) mod access_records;
mod backup;
mod calls;
pub mod catalogs;
pub mod checkpoints;
pub mod clock;
pub mod cluster_keys;
pub mod coordinator;
pub mod courier;
pub(crate) mod announcer;
pub mod backend;
mod totals;
pub mod watcher;
pub mod store_engine;
pub mod first_documents;
pub(crate) mod gateway;
pub mod inbox;
pub mod inspection;
pub mod leaving;
pub mod lister;
pub mod incidents;
pub mod losses;
pub mod metrics;
pub mod failure_detector;
pub mod node;
pub mod notifications;
pub mod outbox;
pub mod pipelines;
pub mod preview;
pub mod processors;
pub mod watchdog;
pub mod tokio_world;
pub mod refresh_tokens;
pub mod renewals;
pub mod reporter;
pub mod servers;
pub mod sink_reads;
pub mod standing;
pub mod critical_task;
