//! Reads flow and catalog documents: YAML or JSON, one or many, from the text of a file or of a request
//! body. Every error is reported with its file, line and column.
//!
//! ```text
//!   text --split--> one document's text --tree--> spanned tree --diagnosis--> Document --check--> Spec
//! ```
//!
//! For speed, JSON is deserialised directly. The tree is built only if the JSON document has an error.

mod catalog;
pub mod diagnosis;
pub mod location;
mod recovery;
mod split;
mod template;
pub mod tree;

use std::{collections::HashMap, path::PathBuf, sync::Arc};

pub use catalog::LoadedCatalog;
pub use location::{DocumentError, TextLocation, suggest_name};
use recovery::Search;
use serde::{Serialize, de::DeserializeOwned};
use split::Piece;
pub use template::{SampleFlow, Template};
use tree::TreeNode;

use crate::{
    catalog::CatalogDocument,
    flow::{
        Document, Spec,
        spec::{HasSecrets, MAX_DOCUMENT_BYTES, Secret, SpecProblem},
    },
};

/// A valid flow document and its location.
#[derive(Clone, PartialEq, Debug)]
pub struct LoadedFlow {
    /// The validated document.
    pub spec: Spec,
    /// The location of the document in its file.
    pub location: TextLocation,
}

/// The result of reading documents: the valid ones, and all errors in the others.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct LoadedDocuments {
    /// The valid flows, in the order in which they were read.
    pub flows: Vec<LoadedFlow>,
    /// The valid catalogs.
    pub catalogs: Vec<LoadedCatalog>,
    /// The errors in the invalid documents.
    pub errors: Vec<DocumentError>,
    /// Files in the given directories that were skipped because of their extension.
    pub skipped: Vec<PathBuf>,
}

/// The environment variable that holds the cluster's secret.
pub const CLUSTER_VARIABLE: &str = "TENURE_SECRET";
/// Maximum number of JSON documents in one file or request.
pub const MAX_DOCUMENTS: usize = 2_000_000;

impl LoadedDocuments {
    /// Reads the documents in one text. Its first characters decide whether it is parsed as JSON or YAML.
    pub fn from_text(name: &str, text: &str) -> LoadedDocuments {
        let name: Arc<str> = name.into();
        let (pieces, broken) = split::split(text);
        let mut all = LoadedDocuments::default();
        for piece in &pieces {
            match read_piece(&name, piece, Search::AllErrors) {
                Ok(flows) => all.add(flows),
                Err(errors) => all.errors.extend(errors),
            }
        }
        all.errors.extend(broken.map(|(line, column, message)| {
            let shown = text.lines().nth(line.saturating_sub(1)).map(str::to_owned);
            DocumentError { location: TextLocation { file: name, line, column }, message, shown, width: 1 }
        }));
        all
    }

    /// Appends the documents and errors of another text.
    pub fn add(&mut self, other: LoadedDocuments) {
        self.flows.extend(other.flows);
        self.catalogs.extend(other.catalogs);
        self.errors.extend(other.errors);
        self.skipped.extend(other.skipped);
    }

    /// Removes documents whose ID has already been used, and records an error for each.
    pub fn remove_duplicates(&mut self) {
        let mut first: HashMap<String, TextLocation> = HashMap::with_capacity(self.flows.len());
        let mut is_first = |what: String, place: &TextLocation| {
            let Some(before) = first.get(&what) else { return first.insert(what, place.clone()).is_none() };
            let message = format!("the {what} is defined twice; the first definition is at {before}");
            self.errors.push(DocumentError { location: place.clone(), message, shown: None, width: 1 });
            false
        };
        self.flows.retain(|flows| is_first(format!("id {}", flows.spec.id), &flows.location));
        self.catalogs.retain(|flows| is_first(format!("catalog {}", flows.document.catalog), &flows.location));
    }
}

/// Reads a single JSON flow document, such as a request body.
///
/// # Errors
/// Returns the first error that prevents deserialisation, or else all validation errors. Line numbers start at `line`.
pub fn from_json(name: &str, line: usize, text: &str) -> Result<Spec, Vec<DocumentError>> {
    let flow = |mut all: LoadedDocuments| all.flows.pop().map(|found| found.spec);
    only(name, line, text, flow, "expected a flow, found a catalog; send catalogs with PUT /v1/catalogs/NAME")
}

/// Reads a JSON flow document, or returns `None` if it is invalid. This is much faster than locating its errors.
pub fn valid_json(text: &str) -> Option<Spec> {
    checked(serde_json::from_str(text).ok()?).ok()
}

/// Reads a single JSON catalog document.
///
/// # Errors
/// Returns the first error that prevents deserialisation, or else all validation errors.
pub fn catalog_from_json(name: &str, text: &str) -> Result<CatalogDocument, Vec<DocumentError>> {
    let catalog = |mut all: LoadedDocuments| all.catalogs.pop().map(|found| found.document);
    only(name, 1, text, catalog, "expected a catalog, found a flow")
}

/// Reads a text that must contain exactly one document. `wanted` extracts the document, and returns `None` if it is of
/// the wrong kind.
fn only<T>(
    name: &str,
    line: usize,
    text: &str,
    wanted: impl FnOnce(LoadedDocuments) -> Option<T>,
    other_kind: &str,
) -> Result<T, Vec<DocumentError>> {
    let piece = Piece { text, line, column: 1, json: true };
    let all = read_piece(&name.into(), &piece, Search::FirstError)?;
    let found = match all.flows.len() + all.catalogs.len() {
        0 => Err("expected a document, found nothing"),
        1 if !text.trim_start().starts_with(['[', '-']) => wanted(all).ok_or(other_kind),
        // Accepting a list would use one of its documents and silently ignore the others.
        _ => Err("expected one document, found a list"),
    };
    found.map_err(|message| vec![error_at_start(&name.into(), &piece, message)])
}

/// Splits a JSON array, or a sequence of JSON values, into its documents, each with its line number.
///
/// # Errors
/// Fails if the JSON is malformed. No document is returned in that case.
pub fn split_json<'t>(name: &str, text: &'t str) -> Result<Vec<(usize, &'t str)>, DocumentError> {
    let (pieces, broken) = split::split_json(text);
    match broken {
        None => Ok(pieces.iter().map(|p| (p.line, p.text)).collect()),
        Some((line, column, message)) => Err(DocumentError {
            location: TextLocation { file: name.into(), line, column },
            message,
            shown: None,
            width: 1,
        }),
    }
}

fn read_piece(name: &Arc<str>, piece: &Piece<'_>, search: Search) -> Result<LoadedDocuments, Vec<DocumentError>> {
    if let Some(spec) = piece.json.then(|| valid_json(piece.text)).flatten() {
        let place = TextLocation { file: name.clone(), line: piece.line, column: piece.column };
        return Ok(LoadedDocuments { flows: vec![LoadedFlow { spec, location: place }], ..LoadedDocuments::default() });
    }
    let with_lines = |mut errors: Vec<DocumentError>| {
        location::show_lines(&mut errors, piece);
        errors
    };
    let unreadable =
        |fault: location::LocatedError| json_errors(name, piece).unwrap_or_else(|| with_lines(vec![fault.at(name)]));
    let tree = tree::parse(piece).map_err(unreadable)?;
    let mut all = LoadedDocuments::default();
    let mut errors = Vec::new();
    for node in tree.documents() {
        let read = match catalog::is_catalog(node) {
            true => catalog::read_node(name, node, search).map(|one| all.catalogs.push(one)),
            false => read_node(name, node, search).map(|one| all.flows.push(one)),
        };
        errors.extend(read.err().into_iter().flatten());
    }
    if errors.is_empty() { Ok(all) } else { Err(with_lines(errors)) }
}

/// Finds the errors in a JSON document that the YAML parser cannot read, because it contains characters that YAML
/// forbids.
fn json_errors(name: &Arc<str>, piece: &Piece<'_>) -> Option<Vec<DocumentError>> {
    match serde_json::from_str::<Document>(piece.text) {
        _ if !piece.json => None,
        Ok(document) => {
            let problems = checked(document).err()?;
            Some(problems.iter().map(|problem| error_at_start(name, piece, &problem.to_string())).collect())
        }
        Err(error) if error.is_data() => {
            let column =
                if error.line() == 1 { piece.column + error.column().max(1) - 1 } else { error.column().max(1) };
            let place = TextLocation { file: name.clone(), line: piece.line + error.line() - 1, column };
            Some(vec![DocumentError {
                location: place,
                message: split::without_location(&error),
                shown: None,
                width: 1,
            }])
        }
        Err(_) => None,
    }
}

fn read_node(name: &Arc<str>, node: &TreeNode, search: Search) -> Result<LoadedFlow, Vec<DocumentError>> {
    Ok(LoadedFlow { spec: read_checked(name, node, search, checked)?, location: node.find("id").place(name) })
}

/// Deserialises a document and validates it with `check`. Reports the errors of both steps together.
fn read_checked<D: DeserializeOwned, T>(
    name: &Arc<str>,
    node: &TreeNode,
    search: Search,
    check: impl FnOnce(D) -> Result<T, Vec<SpecProblem>>,
) -> Result<T, Vec<DocumentError>> {
    let recovery::Recovered { value, mut faults, repairs } = recovery::read(node, search);
    let was_repaired = !faults.is_empty();
    let problems = match value.map(check) {
        Some(Ok(valid)) if !was_repaired => return Ok(valid),
        result => result.and_then(Result::err).unwrap_or_default(),
    };
    let problems = problems.iter().filter(|problem| !repairs.may_explain(problem));
    faults.extend(
        problems.map(|it| location::LocatedError { spot: repairs.tree.find(&it.path), message: it.to_string() }),
    );
    if was_repaired {
        faults.sort_by_key(|fault| (fault.spot.line, fault.spot.column));
    }
    Err(faults.into_iter().map(|fault| fault.at(name)).collect())
}

fn checked(document: Document) -> Result<Spec, Vec<SpecProblem>> {
    check_size(&document).map_err(|problem| vec![problem])?;
    match (check_secrets(&document), document.check()) {
        (Ok(()), result) => result,
        (Err(problem), result) => Err([vec![problem], result.err().unwrap_or_default()].concat()),
    }
}

fn check_size(document: &impl Serialize) -> Result<(), SpecProblem> {
    let length = serde_json::to_vec(document).map_or(0, |json| json.len());
    if length <= MAX_DOCUMENT_BYTES {
        return Ok(());
    }
    let message = format!("the document is too long: {length} bytes as JSON; the limit is {MAX_DOCUMENT_BYTES}");
    Err(SpecProblem { path: String::new(), message })
}

/// Rejects the secrets that no flow or catalog may use.
fn check_secrets(document: &impl HasSecrets) -> Result<(), SpecProblem> {
    let message = if document.has_secret(Secret::is_sealed) {
        // Reject encrypted (`sealed`) values. Otherwise a caller could copy an encrypted secret into a new flow, which
        // would decrypt the secret and send it to the caller's own server.
        "a `sealed` secret cannot be applied; give the secret itself as { value: SECRET }".to_owned()
    } else if document.has_secret(|secret| matches!(secret, Secret::Env(name) if name == CLUSTER_VARIABLE)) {
        format!("{CLUSTER_VARIABLE} is the cluster's secret, which flows and catalogs may not read")
    } else {
        return Ok(());
    };
    Err(SpecProblem { path: String::new(), message })
}

fn error_at_start(name: &Arc<str>, piece: &Piece<'_>, message: &str) -> DocumentError {
    let place = TextLocation { file: name.clone(), line: piece.line, column: piece.column };
    DocumentError { location: place, message: message.to_owned(), shown: None, width: 1 }
}

#[cfg(test)]
mod tests;
