//! The pipeline of one flow: claim the fence, open the source, read, write. It does not depend on an async runtime. It
//! awaits only the futures that it is given, and gets the time only from its [`World`](crate::world::World).
//!
//! Safety depends on the order of these steps. The fence is claimed before the source is opened, and the resume
//! position comes only from that claim. Batches are written one at a time, and each write needs a permit, which shows
//! that the node may still write. A record counts as committed only after the sink has confirmed it, and only
//! then is its message acknowledged.

mod carry_over;
mod driven;
pub mod memory;
mod parts;
mod reader;
mod running;
mod seek;
mod start;
mod writer;

use tenure_core::flow::Exit;

pub(crate) use self::driven::drive;
pub use self::{
    parts::Parts,
    writer::{BATCH_BYTES, BATCH_RECORDS, MAX_WINDOW_FACTOR, MIN_WINDOW_RECORDS},
};

/// Runs a flow until it ends. Panics in a connector are not caught here.
pub fn run(parts: Parts) -> impl Future<Output = Exit> + Send {
    running::run(start::paced(parts))
}
