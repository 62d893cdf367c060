//! Tests flows with `continuity`, against upstreams that take time to subscribe and deliver with a skew.
//!
//! In the measured runs, half of the feeds use TCP and half use WebSockets. Half of the flows recognise repeats by a
//! position, and half by a unique key.

mod bed;
mod channels;
mod cost;
mod deployments;
mod faults;
mod healthy_fleet;
mod losses;
mod network_faults;
mod overlap;
mod refusals;
mod sequences;
mod silence;
mod shutdown;
mod status;
mod subscriptions;
mod table;
mod upgrade;
mod upstreams;

use self::{
    bed::{ContinuityBed, Mode, Repeats, Variant},
    losses::Losses,
};
