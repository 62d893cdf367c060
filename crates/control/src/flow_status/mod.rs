//! The state and health of a flow as users see them, derived from the flow's records and its holder's reports.

pub mod backlog;
pub mod condition;
pub mod continuity;
pub mod data_health;
pub mod health;
pub mod memory;
pub mod past_moment;
mod reason_age;
pub mod sink_watch;
pub mod state;

pub use condition::FlowCondition;
pub use health::Health;
pub use state::{HolderStage, State};
