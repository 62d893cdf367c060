//! Formats, logins and transports of real feeds, tested through running nodes.

mod acks;
mod adapter;
mod binary;
mod embedded_node;
mod logins;
mod paging;
mod redaction;
mod text_codecs;
mod times;
mod wire;
