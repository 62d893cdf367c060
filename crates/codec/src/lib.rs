//! Turns bytes into rows: decompression, framing, formats and the values of columns. This crate does no I/O.

pub mod compression;
pub mod conversion;
pub mod dates;
pub mod decoder;
pub mod stored_error;
pub mod numbers;
pub mod prefetch;
pub mod record;
pub mod timestamp;
