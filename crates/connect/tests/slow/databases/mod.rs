//! Databases as people run them: whatever happens to them, each record is stored once, and as it came.
//! Everything here goes the way of a real feed: from a socket through the flow's document into a real server.

mod changes;
mod failover;
mod house;
mod pooler;
mod refusals;
mod slow;
mod values;
