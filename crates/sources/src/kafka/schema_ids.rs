//! Warns if a Protobuf topic has several schema IDs, and the flow has no registry to check their types with.
//!
//! The first types of any two `.proto` files have the same header apart from the ID, and one often decodes as the other.

use tenure_codec::conversion::split_envelope;
use tenure_connector::source::ProblemChange;
use tenure_document::flow::{Spec, reason::Code, spec::KafkaSource};

pub(super) enum SchemaIds {
    /// The flow needs no warning, or has reported it.
    Unwatched,
    NoneYet,
    One(u32),
    Several(u32, u32),
}

impl SchemaIds {
    pub(super) fn of(spec: &Spec, source: &KafkaSource) -> SchemaIds {
        let is_unchecked = source.has_envelope() && source.registry.is_none() && spec.codec.descriptors().is_some();
        if is_unchecked { SchemaIds::NoneYet } else { SchemaIds::Unwatched }
    }

    pub(super) fn note(&mut self, message: &[u8]) {
        let Some((id, _)) = split_envelope(message) else { return };
        match *self {
            SchemaIds::NoneYet => *self = SchemaIds::One(id),
            SchemaIds::One(first) if first != id => *self = SchemaIds::Several(first, id),
            SchemaIds::Unwatched | SchemaIds::One(_) | SchemaIds::Several(..) => (),
        }
    }

    pub(super) fn take_problem(&mut self) -> Option<ProblemChange> {
        let SchemaIds::Several(first, second) = *self else { return None };
        *self = SchemaIds::Unwatched;
        let detail = format!(
            "the topic has messages with the schema IDs {first} and {second}, so a message of another type may be \
             stored as the codec's `message`; set `registry` in the source to check the type of each message"
        );
        Some((Code::SeveralSchemas, Some(detail.into())))
    }
}
