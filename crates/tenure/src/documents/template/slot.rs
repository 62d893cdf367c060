//! A value of a template with columns in it: `${column}`, `${/pointer}`, `${column|default}`. `$${` is `${` itself.

use tenure_connect::percent;

use super::{
    place::{Place, check_connection},
    row::{Cell, Row},
};

/// A part of such a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Piece {
    Text(String),
    Column { name: String, default: Option<String> },
}

/// A value that each row fills in.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) pieces: Vec<Piece>,
    pub(super) place: Place,
    /// True if one of its columns is among the catalog's `secrets`.
    pub(super) is_secret: bool,
    /// A value that its key takes.
    pub(super) sample: &'static str,
}

/// Cuts a text into its pieces; texts that follow each other are one.
pub(super) fn pieces(mut rest: &str) -> Result<Vec<Piece>, &'static str> {
    let (mut pieces, mut text) = (Vec::new(), String::new());
    while let Some((before, after)) = rest.split_once("${") {
        text.push_str(before);
        if before.ends_with('$') {
            text.push('{');
            rest = after;
            continue;
        }
        let (inner, behind) = after.split_once('}').ok_or("a `${` is not closed; write `$${` for these characters")?;
        let (name, default) = inner.split_once('|').map_or((inner, None), |(name, it)| (name, Some(it.trim())));
        if name.trim().is_empty() {
            return Err("`${}` names no column");
        }
        pieces.extend((!text.is_empty()).then(|| Piece::Text(std::mem::take(&mut text))));
        pieces.push(Piece::Column { name: name.trim().to_owned(), default: default.map(str::to_owned) });
        rest = behind;
    }
    text.push_str(rest);
    pieces.extend((!text.is_empty() || pieces.is_empty()).then_some(Piece::Text(text)));
    Ok(pieces)
}

/// The columns that these pieces name.
pub(super) fn columns(pieces: &[Piece]) -> impl Iterator<Item = &str> {
    pieces.iter().filter_map(|piece| if let Piece::Column { name, .. } = piece { Some(name.as_str()) } else { None })
}

impl Slot {
    /// The text for that row; none if its key is to be left out. Without a row, columns have their defaults, or samples.
    pub(super) fn fill(&self, row: Option<&Row<'_>>) -> Result<Option<String>, String> {
        // A secret is no number.
        let text_of = |cell: Cell| if self.is_secret && cell.had_point_zero { cell.text + ".0" } else { cell.text };
        let (mut filled, is_whole) = (String::new(), self.pieces.len() == 1);
        for piece in &self.pieces {
            let (name, default) = match piece {
                Piece::Column { name, default } => (name, default.as_deref()),
                Piece::Text(text) => {
                    filled.push_str(text);
                    continue;
                }
            };
            match (row.map(|row| row.get(name)).transpose()?.flatten(), default) {
                (Some(cell), _) if cell.has_exponent && self.place == Place::Id => {
                    return Err(format!("{name} is {}, and an id takes no number with an exponent", cell.text));
                }
                (Some(cell), _) if self.place == Place::Connection && !is_whole => {
                    filled.push_str(&percent::component(&text_of(cell)));
                }
                (Some(cell), _) => filled.push_str(&text_of(cell)),
                (None, Some("null")) if is_whole => return Ok(row.is_none().then(|| self.sample.to_owned())),
                (None, Some(default)) => filled.push_str(default),
                (None, None) if row.is_none() => filled.push_str(if is_whole { self.sample } else { "1" }),
                (None, None) => return Err(format!("the row has no {name}")),
            }
        }
        if self.place == Place::Connection && (row.is_some() || !is_whole) {
            check_connection(&filled, is_whole)?;
        }
        Ok(Some(filled))
    }
}
