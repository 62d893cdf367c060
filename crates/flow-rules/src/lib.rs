//! The rules of one running flow, which its pipeline, its connectors and its node follow. This crate is pure: the time
//! and the RNG are passed in as arguments, and decisions are returned as values.
//!
//! Suggested reading order:
//!
//! 1. [`grant`]: the right to run a flow, and to write to its sink.
//! 2. [`attempts`], [`supervisor`]: what happens when a connection or a pipeline ends; [`upstream`]: rate limits on
//!    connections to one host.
//! 3. [`scope`], [`checkpoint`], [`last_commit`]: where a flow resumes.
//! 4. [`backlog`], [`continuity`], [`gap`]: how a live feed is kept complete, and how interruptions are recorded;
//!    [`backfill`]: how gaps are filled from a feed's history.
//! 5. [`vitals`]: whether a flow is storing rows, and if not, why; [`problems`]: the set of everything that is wrong.
//! 6. [`files`], [`packing`]: the commit protocols of the `s3` sink and of packed commits.

pub mod attempts;
pub mod backfill;
pub mod backlog;
pub mod broker;
pub mod checkpoint;
pub mod continuity;
pub mod fence_load;
pub mod file_pace;
pub mod files;
pub mod gap;
pub mod grant;
pub mod last_commit;
pub mod packing;
pub mod problems;
pub mod reads;
pub mod scope;
pub mod shutdown;
pub mod skipped_rows;
pub mod supervisor;
pub mod survival;
pub mod symptom;
pub mod upstream;
pub mod visited_pages;
pub mod vitals;
