//! Rows out of a text. What is wrong is told by its place and not quoted: rows hold secrets.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};
use serde_json::value::{RawValue, to_raw_value};
use tenure_core::catalog::RowFormat;

use super::{RowList, csv, within};

/// The rows of a text. `items` points to the list within it, and `item` to the row within each element.
///
/// # Errors
/// It is no list in that format, or too long.
pub fn parse(bytes: &[u8], format: RowFormat, items: &str, item: &str) -> Result<RowList, String> {
    let text = decoded(bytes)?;
    let no_json = |error| format!("not JSON: {error}");
    match format {
        RowFormat::Csv => csv::parse(&text),
        RowFormat::Ndjson => {
            let values = serde_json::Deserializer::from_str(&text).into_iter();
            match values.collect::<Result<Vec<&RawValue>, _>>().map_err(no_json)?.as_slice() {
                [whole] if whole.get().starts_with('[') => of_array(whole, items, item),
                elements => of_elements(elements, item),
            }
        }
        RowFormat::Json => {
            let hint = |error| format!("{}; `format` may be ndjson, yaml or csv", no_json(error));
            of_array(serde_json::from_str(&text).map_err(hint)?, items, item)
        }
        RowFormat::Yaml => of_array(&yaml(&text)?, items, item),
    }
}

/// The format that a file's ending or a media type names.
pub(super) fn format_of(name: &str) -> RowFormat {
    let has = |words: &[&str]| words.iter().any(|word| name.to_ascii_lowercase().contains(word));
    if has(&["ndjson", "jsonl", "json-lines"]) {
        RowFormat::Ndjson
    } else if has(&["yaml", "yml"]) {
        RowFormat::Yaml
    } else if has(&["csv", "tsv", "tab-separated"]) {
        RowFormat::Csv
    } else {
        RowFormat::Json
    }
}

/// What a byte order mark says, else UTF-8, else what spreadsheets save on Windows.
fn decoded(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    // One stray byte must not change every other row's letters.
    let is_utf8 = || bytes.utf8_chunks().any(|chunk| !chunk.valid().is_ascii());
    let guessed = || (if is_utf8() { UTF_8 } else { WINDOWS_1252 }, 0);
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or_else(guessed);
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark..]);
    text.filter(|text| !text.contains('\0')).ok_or_else(|| format!("not text in {}; save it as UTF-8", encoding.name()))
}

fn yaml(text: &str) -> Result<Box<RawValue>, String> {
    // The usual budget ends at some thousand rows. This one still keeps aliases from multiplying a short text.
    let most = text.len() * 2 + 100_000;
    let budget = serde_saphyr::budget! { max_nodes: most, max_events: most };
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false, budget: budget };
    let value: serde_json::Value = serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let place = error.location().map(|at| format!(" at line {} column {}", at.line(), at.column()));
        format!("not one document of YAML{}", place.unwrap_or_default())
    })?;
    to_raw_value(&value).map_err(|error| error.to_string())
}

fn of_array(whole: &RawValue, items: &str, item: &str) -> Result<RowList, String> {
    let elements = within(whole, items).and_then(|list| serde_json::from_str::<Vec<&RawValue>>(list.get()).ok());
    let place = if items.is_empty() { "the top" } else { items };
    of_elements(&elements.ok_or_else(|| format!("there is no list at {place}; `items` says where it is"))?, item)
}

fn of_elements(elements: &[&RawValue], item: &str) -> Result<RowList, String> {
    let mut rows = RowList::default();
    // An element without its row becomes a bad row, so that it is not taken for one that is gone.
    elements.iter().try_for_each(|element| rows.push(&within(element, item)))?;
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(bytes: &[u8], format: RowFormat) -> Result<Vec<String>, String> {
        Ok(parse(bytes, format, "", "")?.into_iter().map(|row| row.get().to_owned()).collect())
    }

    #[test]
    fn a_table_is_read_however_a_spreadsheet_saved_it() {
        let wide = "\u{feff}id\tname\r\n007\tMü, A\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        let saved: [&[u8]; 6] = [
            "id,name\n007,\"Mü, A\"".as_bytes(),
            "\u{feff}id;name;port\r\n;;\r\n007;Mü, A;\r\n\r\n".as_bytes(),
            "sep=;\n id ; name ;\n007 ; Mü, A;\n".as_bytes(),
            "\n\nid|name\r007|Mü, A\r".as_bytes(),
            b"id;name\n007;M\xfc, A\n",
            &wide,
        ];
        for bytes in saved {
            assert_eq!(rows(bytes, RowFormat::Csv).unwrap(), [r#"{"id":"007","name":"Mü, A"}"#], "{bytes:?}");
        }
    }

    #[test]
    fn what_is_broken_or_ambiguous_is_named_and_not_quoted() {
        assert!(rows(b"id\n\xc3\xbc\n\xfc", RowFormat::Csv).unwrap_err().contains("UTF-8"));
        for (text, format, why) in [
            ("[{\"key\": \"MARKER\"}, {", RowFormat::Json, "not JSON: EOF"),
            ("{\"error\": \"MARKER\"}", RowFormat::Json, "no list at the top"),
            ("", RowFormat::Json, "not JSON"),
            ("{}\n{\"key\": \"MARKER", RowFormat::Ndjson, "line 2"),
            ("- key: [MARKER", RowFormat::Yaml, "not one document of YAML at line"),
            ("id,key,port\n1,MARKER", RowFormat::Csv, "line 2 has 2 fields"),
            ("id,key\n1,MARKER,more", RowFormat::Csv, "line 2 has 3 fields"),
            ("id,key\n1,\"MARKER\n2,b\n", RowFormat::Csv, "quote"),
            ("id,key\n1,\"MARKER\n2,b\n3,\"c\n", RowFormat::Csv, "quote"),
            ("id,ID\n1,2", RowFormat::Csv, "columns 1 and 2"),
            ("a,b;c\n1,2;3", RowFormat::Csv, "sep="),
        ] {
            let error = rows(text.as_bytes(), format).unwrap_err();
            assert!(error.contains(why) && !error.contains("MARKER"), "{text}: {error}");
        }
    }

    #[test]
    fn a_long_list_of_yaml_is_no_bomb() {
        assert_eq!(rows("- {a: 1, b: 2, c: 3}\n".repeat(40_000).as_bytes(), RowFormat::Yaml).unwrap().len(), 40_000);
    }
}
