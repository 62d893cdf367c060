//! Refers to the schema of flow documents from the OpenAPI description.

use utoipa::openapi::{Ref, RefOr, schema::Schema};

/// Returns a reference to the flow document's schema.
pub(crate) fn flow_ref() -> RefOr<Schema> {
    RefOr::Ref(Ref::new("#/components/schemas/Flow"))
}
