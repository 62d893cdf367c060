//! A template value that contains columns, and the rules for filling it from a row.

use tenure_connect::percent;
use tenure_core::catalog::TemplatePiece as Piece;

use super::{
    place::{FieldKind, check_connection},
    row::{Cell, Row},
};

/// A template value that is filled from each row.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) pieces: Vec<Piece>,
    pub(super) place: FieldKind,
    /// Whether one of the slot's columns is listed in the catalog's `secrets`.
    pub(super) is_secret: bool,
    /// A valid sample value for the slot's field.
    pub(super) sample: &'static str,
}

/// Returns the names of the columns that these pieces use.
pub(super) fn columns(pieces: &[Piece]) -> impl Iterator<Item = &str> {
    pieces.iter().filter_map(|piece| if let Piece::Column { name, .. } = piece { Some(name.as_str()) } else { None })
}

/// Returns the literal column name `lower(key)` for the column `key`. Some databases give that name to the result of
/// the SQL expression, and in release 0.2.0 `${lower(key)}` referred to such a column. It is still used if the row has
/// no `key` column.
pub(super) fn column_named_lower(name: &str) -> String {
    format!("lower({name})")
}

fn cell_of(row: &Row<'_>, name: &str, is_lowered: bool) -> Result<Option<Cell>, String> {
    match row.get(name)? {
        Some(cell) if is_lowered => Ok(Some(Cell { text: cell.text.to_lowercase(), ..cell })),
        None if is_lowered => row.get(&column_named_lower(name)),
        cell => Ok(cell),
    }
}

impl Slot {
    /// Returns the slot's text for the row, or `None` if the key is to be omitted. Without a row, each column gets its
    /// default or a sample value.
    pub(super) fn fill(&self, row: Option<&Row<'_>>) -> Result<Option<String>, String> {
        // A secret is not a number, so its trailing `.0` must be kept.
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

    /// Returns the ID that the row would have if its values were trimmed and in lower case. Returns `None` if a value
    /// is missing or blank, or is a number with an exponent, which may have lost digits.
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

    /// Returns a column whose value in this row adds capital letters to the slot's text.
    pub(super) fn column_with_capitals(&self, row: &Row<'_>) -> Option<&str> {
        self.pieces.iter().find_map(|piece| {
            let Piece::Column { name, is_lowered: false, .. } = piece else { return None };
            row.get_unchecked(name).ok()??.text.contains(|c: char| c.is_ascii_uppercase()).then_some(name.as_str())
        })
    }
}
