//! Flows: their documents, the guarantees of their connectors, and what happens when a pipeline exits.

pub mod backlog;
pub mod broker;
pub mod broker_position;
pub mod continuity;
pub mod fence_load;
pub mod file_pace;
pub mod files;
pub mod gap;
pub mod guarantees;
pub mod packing;
pub mod reads;
pub mod reason;
pub mod scope;
pub mod skipped_rows;
pub mod spec;
pub mod supervisor;
pub mod survival;
pub mod symptom;
pub mod vitals;

pub use guarantees::{Fencing, FlowGuarantees, OnLeaseLoss, Replay};
pub use reason::Reason;
pub use spec::{Document, Spec, SpecProblem};
pub use supervisor::Exit;
pub use vitals::Vitals;
