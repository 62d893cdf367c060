//! Flow documents, the guarantees of their connectors, and the reasons that flows report.

pub mod broker_position;
pub mod guarantees;
pub mod reason;
pub mod spec;

pub use guarantees::{Fencing, FlowGuarantees, OnLeaseLoss, Replay};
pub use reason::Reason;
pub use spec::{Document, Spec, SpecProblem};
