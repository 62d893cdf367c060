//! The error of the decoders for the brokers' protocols.

/// A broker has sent a frame, a packet, a response or a batch that cannot be decoded. The caller adds the name of the
/// broker or the remedy.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidBrokerData(pub String);
