//! A batch as it waits for a transaction.

use std::sync::{Arc, atomic::AtomicU64};

use super::table::Shape;
use crate::{load::OwnLoad, repeat_key::RepeatKey};

/// One flow's batch. The writer encodes it, because the column types are only certain within the transaction.
pub(super) type Load = crate::load::Load<Destination>;

pub(super) struct Destination {
    pub(super) shape: Arc<Shape>,
    pub(super) repeat_key: Option<Arc<RepeatKey>>,
    /// The number of rows that the last attempt to commit rejected while encoding them. It is kept here, because that
    /// attempt may get no response.
    pub(super) invalid: AtomicU64,
}

impl OwnLoad for Destination {}
