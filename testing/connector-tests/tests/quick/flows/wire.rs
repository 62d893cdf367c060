//! Tests of the steps between a socket and the codec: proxies, decompression, and the framing of control messages.

mod compression;
mod framing;
mod proxy;
