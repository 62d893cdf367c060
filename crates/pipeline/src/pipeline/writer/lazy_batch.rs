//! A batch that takes no memory until it is first changed, because many feeds are idle for a long time.

use std::{
    ops::{Deref, DerefMut},
    sync::LazyLock,
};

use tenure_codec::record::Batch;

static EMPTY: LazyLock<Batch> = LazyLock::new(Batch::default);

#[derive(Default)]
pub(in crate::pipeline) struct LazyBatch(Option<Box<Batch>>);

impl Deref for LazyBatch {
    type Target = Batch;

    #[inline]
    fn deref(&self) -> &Batch {
        self.0.as_deref().unwrap_or_else(|| &EMPTY)
    }
}

impl DerefMut for LazyBatch {
    #[inline]
    fn deref_mut(&mut self) -> &mut Batch {
        self.0.get_or_insert_default()
    }
}
