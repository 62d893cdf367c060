//! The checks of `tenure verify`, which users run on their own sinks.
//!
//! ```text
//!   target (which sinks, tables, flows)
//!     | databases/ (a thin I/O layer that only runs queries)
//!     v
//!   facts --> fence, rows, roster    one point in time, from one snapshot
//!         --> watch                  two consecutive polls
//!         --> trail                  every change to a fence row, in commit order
//!     |
//!     v
//!   findings
//! ```
//!
//! Everything except `databases` is a pure function of the facts. A *violation* is damage that nothing explains. Any
//! other finding is a *note*. A note is *unchecked* if it is about something that the checks skipped or could not
//! decide.

pub mod broker;
pub mod fence;
pub mod finding;
pub mod moment;
pub mod roster;
pub mod rows;
pub mod databases;
pub mod target;
pub mod trail;
pub mod watch;
