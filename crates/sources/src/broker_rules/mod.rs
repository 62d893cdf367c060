//! Decides where a flow resumes in a message broker, and whether the broker has lost any unread messages.
//!
//! These rules are pure. They need no cargo feature, so plain `cargo test` runs their tests.

pub mod kafka;
pub mod mqtt;
pub mod nats;
pub mod sasl;
#[cfg(test)]
mod tests;

use tenure_document::flow::{Reason, reason::Code};

fn position_lost(detail: String) -> Reason {
    Reason::new(Code::PositionLost, detail)
}
