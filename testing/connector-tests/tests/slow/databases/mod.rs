//! Tests that each record is stored once and unchanged under realistic database conditions, such as schema changes,
//! failovers and poolers. Every test takes the path of a real feed: from a socket, through a flow document, into a real
//! server.

mod changes;
mod failover;
mod harness;
mod pooler;
mod rejections;
mod slow;
mod values;
