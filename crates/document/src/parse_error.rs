//! The error of the types that users write as a short text.

/// A text is not a valid value of its type, such as a duration, a URL or a rate. The message says what is wrong or what
/// to write. It does not name the field or the flag, which the caller adds.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(pub String);
