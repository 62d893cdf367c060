//! Flows: their documents, the guarantees of their connectors, and their state.

pub mod condition;
pub mod gap;
pub mod health;
pub mod guarantees;
pub mod memory;
pub mod reason;
pub mod spec;
pub mod state;
pub mod supervisor;
pub mod symptom;
pub mod vitals;

pub use condition::FlowCondition;
pub use guarantees::{Fencing, FlowGuarantees, OnLeaseLoss, Replay};
pub use health::Health;
pub use reason::Reason;
pub use spec::{Document, Spec, SpecProblem};
pub use state::{HolderStage, State};
pub use supervisor::Exit;
pub use vitals::Vitals;
