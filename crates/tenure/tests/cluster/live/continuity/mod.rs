//! Tests flows with `continuity`, against upstreams that take time to subscribe and deliver with a skew.

mod bed;
mod cost;
mod deployments;
mod faults;
mod losses;
mod overlap;
mod refusals;
mod status;
mod table;
mod upstreams;

use self::{
    bed::{ContinuityBed, Mode, Variant},
    losses::Losses,
};
