//! The thinking of Tenure. Nothing here waits, asks the time, opens a socket or rolls dice of its
//! own: time and dice are arguments, effects are values, and the shell that drives a machine performs them.
//!
//! Read in this order:
//!
//! 1. [`id`], [`token`], [`moment`]: the words everything else is made of.
//! 2. [`flow`]: what a person asked for, how it is doing, how it ends and what happens then.
//! 3. [`record`]: the facts that the store keeps; [`release`]: who can read them.
//! 4. [`session`], [`grant`]: may I still act, and the right to write.
//! 5. [`placement`]: which node runs what, and why; [`fitness`]: whether a node is to blame for failing flows.
//! 6. [`node`], [`coordinator`]: the two machines.
//! 7. [`failure_detector`]: how servers agree that a process is gone.
//! 8. [`upstream`]: how fast connections to one host are opened.
//! 9. [`catalog`]: how flows follow a list of feeds.
//! 10. [`director`]: where services and flows are, without a store.
//! 11. [`transfer`]: flows that a dataspace's control plane starts and ends.

pub mod catalog;
pub mod checkpoint;
pub mod director;
pub mod fitness;
pub mod flow;
pub mod grant;
pub mod session;
pub mod node;
pub mod id;
pub mod moment;
pub mod failure_detector;
pub mod cluster_state;
pub mod mirror;
pub mod lifecycle;
pub mod coordinator;
pub mod placement;
pub mod record;
pub mod release;
pub mod text;
pub mod token;
pub mod transfer;
pub mod upstream;
