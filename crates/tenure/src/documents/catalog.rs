//! Reads catalog documents, which are recognised by the key `catalog`.

use std::sync::Arc;

use tenure_core::catalog::CatalogDocument;

use super::{
    Mistake, TextLocation, diagnosis, placed, storable,
    template::Template,
    tree::{Node, Value},
};

/// A valid catalog document and its location.
#[derive(Clone, PartialEq, Debug)]
pub struct FoundCatalog {
    /// The document, validated as far as is possible without rows.
    pub document: CatalogDocument,
    /// The location of the document in its file.
    pub place: TextLocation,
}

pub(super) fn is_catalog(node: &Node) -> bool {
    matches!(&node.value, Value::Map(entries) if entries.iter().any(|(key, _)| key.name == "catalog"))
}

pub(super) fn read_node(name: &Arc<str>, node: &Node) -> Result<FoundCatalog, Vec<Mistake>> {
    let document = diagnosis::read::<CatalogDocument>(node).map_err(|fault| vec![fault.at(name)])?;
    let mut problems = document.problems();
    problems.extend(storable(&document).err());
    problems.extend(Template::new(&document).map_or_else(|problems| problems, |template| template.problems()));
    if !problems.is_empty() {
        return Err(placed(name, node, problems));
    }
    Ok(FoundCatalog { document, place: node.find("catalog").place(name) })
}
