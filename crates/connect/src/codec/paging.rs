//! Evaluates the `has_more` condition of an `http` source on the messages of a response.

use tenure_core::flow::spec::{HttpSource, Spec, Values};

use super::{
    condition::plain,
    ndjson::{PointerTree, ValueTarget},
};

#[derive(Debug)]
pub(super) struct MorePages {
    place: PointerTree,
    /// The accepted values. `None` accepts any value except `null`.
    values: Option<Values>,
    /// The result for the last page of the current response.
    pub(super) has_more: Option<bool>,
}

impl MorePages {
    pub(super) fn of(spec: &Spec) -> Option<Box<MorePages>> {
        let condition = spec.source.get::<HttpSource>()?.has_more.as_ref()?;
        let place = PointerTree::of(&condition.at, ValueTarget::Position);
        Some(Box::new(MorePages { place, values: condition.is.clone(), has_more: None }))
    }

    /// Evaluates the condition on a message. A message that has neither the tested value nor a place for records
    /// (`is_page`) is probably an error, and does not count.
    pub(super) fn note(&mut self, text: &str, is_page: bool) {
        if let Ok(raw) = self.place.value(text)
            && (is_page || raw.is_some())
        {
            let value = raw.and_then(plain);
            self.has_more =
                Some(self.values.as_ref().map_or(value.is_some(), |values| values.include(value.as_deref())));
        }
    }
}
