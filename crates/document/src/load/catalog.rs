//! Reads catalog documents, which are recognised by the key `catalog`.

use std::sync::Arc;

use super::{
    DocumentError, Search, TextLocation, check_secrets, check_size, read_checked,
    template::Template,
    tree::{TreeNode, Value},
};
use crate::catalog::CatalogDocument;

/// A valid catalog document and its location.
#[derive(Clone, PartialEq, Debug)]
pub struct LoadedCatalog {
    /// The document. It has passed all checks that do not need the catalog's rows.
    pub document: CatalogDocument,
    /// The location of the document in its file.
    pub location: TextLocation,
}

pub(super) fn is_catalog(node: &TreeNode) -> bool {
    matches!(&node.value, Value::Map(entries) if entries.iter().any(|(key, _)| key.name == "catalog"))
}

pub(super) fn read_node(name: &Arc<str>, node: &TreeNode, search: Search) -> Result<LoadedCatalog, Vec<DocumentError>> {
    let document = read_checked(name, node, search, |document: CatalogDocument| {
        let mut problems = document.problems();
        problems.extend([check_size(&document), check_secrets(&document)].into_iter().filter_map(Result::err));
        problems.extend(Template::problems_of(&document, search));
        if problems.is_empty() { Ok(document) } else { Err(problems) }
    })?;
    Ok(LoadedCatalog { document, location: node.find("catalog").place(name) })
}
