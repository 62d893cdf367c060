//! Slots: the values in a catalog's template that contain `${column}` placeholders, and the rules for filling them from
//! a row.

use super::{
    items,
    place::{FieldKind, check_connection},
    row::{Cell, Row},
};
use crate::{catalog::TemplatePiece as Piece, flow::spec::ParamItem, percent};

/// A value in a catalog's template that contains `${column}` placeholders. It is filled in from each row.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) pieces: Vec<Piece>,
    pub(super) place: FieldKind,
    /// Whether this template value uses a column that is listed in the catalog's `secrets`.
    pub(super) is_secret: bool,
    /// A sample value that is valid for this field of the flow document.
    pub(super) sample: &'static str,
}

/// Returns the names of the columns that these parts of a template value refer to.
pub(super) fn columns(pieces: &[Piece]) -> impl Iterator<Item = &str> {
    pieces.iter().filter_map(|piece| if let Piece::Column { name, .. } = piece { Some(name.as_str()) } else { None })
}

fn cell_of(row: &Row<'_>, name: &str, is_lowered: bool) -> Result<Option<Cell>, String> {
    match row.get(name)? {
        Some(cell) if is_lowered => Ok(Some(Cell { text: cell.text.to_lowercase(), ..cell })),
        cell => Ok(cell),
    }
}

impl Slot {
    /// Fills in this template value from the row. Returns `None` if the field must be left out of the flow document. If
    /// `row` is `None`, each placeholder gets its default or a sample value.
    pub(super) fn fill(&self, row: Option<&Row<'_>>) -> Result<Option<String>, String> {
        // Parsing removes a trailing `.0` from an integer. Put it back for a secret, which must be used exactly as
        // written.
        let text_of = |cell: Cell| if self.is_secret && cell.had_point_zero { cell.text + ".0" } else { cell.text };
        let (mut filled, is_whole) = (String::new(), self.pieces.len() == 1);
        for piece in &self.pieces {
            let (name, default, is_lowered) = match piece {
                Piece::Column { name, default, is_lowered } => (name, default.as_deref(), *is_lowered),
                Piece::Text(text) => {
                    filled.push_str(text);
                    continue;
                }
            };
            match (row.map(|row| cell_of(row, name, is_lowered)).transpose()?.flatten(), default) {
                (Some(cell), _) if cell.has_exponent && self.place == FieldKind::Id => {
                    return Err(format!(
                        "{name} is {}, but a number with an exponent cannot be used in an ID",
                        cell.text
                    ));
                }
                (Some(cell), _) if self.place == FieldKind::Connection && !is_whole => {
                    filled.push_str(&percent::component(&text_of(cell)));
                }
                (Some(cell), _) => filled.push_str(&text_of(cell)),
                (None, Some("null")) if is_whole => return Ok(row.is_none().then(|| self.sample.to_owned())),
                (None, Some(default)) => filled.push_str(default),
                (None, None) if row.is_none() => filled.push_str(if is_whole { self.sample } else { "1" }),
                (None, None) => return Err(format!("the row has no {name}")),
            }
        }
        if self.place == FieldKind::Connection && (row.is_some() || !is_whole) {
            check_connection(&filled, is_whole)?;
        }
        Ok(Some(filled))
    }

    /// Returns the items of a list, if this template value is a single placeholder that stands for some in this row.
    /// Otherwise, [`Slot::fill`] applies.
    pub(super) fn items(&self, row: Option<&Row<'_>>) -> Result<Option<Vec<ParamItem>>, String> {
        let ([Piece::Column { name, is_lowered, .. }], Some(row)) = (self.pieces.as_slice(), row) else {
            return Ok(None);
        };
        let is_list = match self.place {
            FieldKind::Item => true,
            // Text stays text here, even if it looks like an array.
            FieldKind::Param => !self.is_secret && row.find(name)?.is_some_and(|json| json.get().starts_with('[')),
            FieldKind::Id | FieldKind::Secret | FieldKind::Connection | FieldKind::Plain => false,
        };
        if !is_list {
            return Ok(None);
        }
        let value = row.read(name)?.filter(|json| json.get() != "null");
        value.map(|json| items::parse(name, json, *is_lowered)).transpose()
    }

    /// Returns the flow ID that the row would produce if its values were trimmed and in lower case. Returns `None` if a
    /// value is missing or blank. Also returns `None` for a number with an exponent, because it may have lost digits.
    pub(super) fn normalised(&self, row: &Row<'_>) -> Option<String> {
        let text_of = |piece: &Piece| match piece {
            Piece::Text(text) => Some(text.clone()),
            Piece::Column { name, default, .. } => match row.get_unchecked(name).ok()? {
                Some(cell) => Some(cell.text.trim().to_lowercase()).filter(|it| !it.is_empty() && !cell.has_exponent),
                None => default.clone(),
            },
        };
        self.pieces.iter().map(text_of).collect()
    }

    /// Returns the name of a column that would put capital letters into this template value when it is filled from
    /// `row`.
    pub(super) fn column_with_capitals(&self, row: &Row<'_>) -> Option<&str> {
        self.pieces.iter().find_map(|piece| {
            let Piece::Column { name, is_lowered: false, .. } = piece else { return None };
            row.get_unchecked(name).ok()??.text.contains(|c: char| c.is_ascii_uppercase()).then_some(name.as_str())
        })
    }
}
