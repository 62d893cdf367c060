//! Entry points for fuzzing only. They expose the encoding of cells and the parsing of connection strings, without a
//! server.

use tenure_codec::record::Cell;
use tenure_postgres::address::{Address, InvalidConnectionString};

use super::{
    encode,
    kind::{ColumnKind, Kind},
    text, timestamp,
};

/// Encodes a row in COPY's binary format. `types` gives the OID and type modifier of each column. Returns `None` if one
/// of the types must be sent as text.
pub fn binary_row(row: &[Cell<'_>], types: &[(u32, i32)]) -> Option<Result<Vec<u8>, (usize, String)>> {
    let kinds: Vec<Kind> = types.iter().map(|(oid, modifier)| Kind::of(*oid, *modifier, "")).collect::<Option<_>>()?;
    let mut out = Vec::new();
    Some(encode::binary_row(|column| row[column], &kinds, &mut out).map(|()| out))
}

/// Encodes a row in COPY's text format for columns of these types. Values of unknown types are left for the server to
/// parse.
pub fn text_row(row: &[Cell<'_>], types: &[(u32, i32)]) -> Result<Vec<u8>, (usize, String)> {
    let takes = |(oid, modifier): &(u32, i32)| Kind::of(*oid, *modifier, "").map_or(ColumnKind::Any, ColumnKind::One);
    let columns: Vec<ColumnKind> = types.iter().map(takes).collect();
    let mut out = Vec::new();
    text::text_row(row.iter().copied(), &columns, &mut out).map(|()| out)
}

/// Formats a row as it is stored when it is rejected.
pub fn readable(columns: &[Box<str>], row: &[Cell<'_>]) -> String {
    tenure_codec::record::text::readable(columns, row.iter().copied())
}

/// Parses a timestamp into microseconds since 2000-01-01.
pub fn timestamp(text: &str, zoned: bool) -> Option<i64> {
    timestamp::timestamp(text, zoned)
}

/// Parses a date into days since 2000-01-01.
pub fn date(text: &str) -> Option<i32> {
    timestamp::date(text)
}

/// A parsed connection string.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParsedAddress {
    /// The address as it is shown to users.
    pub shown: String,
    /// The password in the connection string, if any.
    pub password: Option<Vec<u8>>,
    /// Whether TLS is required.
    pub encrypted: bool,
}

/// Parses a connection string without reading the files that it names.
///
/// # Errors
/// Returns the message that a user would see if the string is invalid.
pub fn address(url: &str) -> Result<ParsedAddress, InvalidConnectionString> {
    let address = Address::parse_without_files(url)?;
    let (password, encrypted) = address.secrets();
    Ok(ParsedAddress { shown: address.to_string(), password: password.map(<[u8]>::to_vec), encrypted })
}
