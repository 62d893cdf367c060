//! Parses catalog rows from JSON, NDJSON, YAML or CSV text. Errors give a location but never quote the text, because
//! rows may contain secrets.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};
use serde_json::value::RawValue;

use super::{MAX_LIST_ROWS, RowList, at_pointer, csv, elements, yaml};
use crate::catalog::{ListError, RowFormat};

/// Parses the rows in a text. `items` is the JSON pointer to the list, and `item` is the pointer to the row within each
/// element.
///
/// # Errors
/// Fails if the text is not a list in the given format, or if the list is too long.
pub fn parse(bytes: &[u8], format: RowFormat, items: &str, item: &str) -> Result<RowList, ListError> {
    parse_inspecting(bytes, format, items, item, |_| ())
}

/// Parses rows from text, like [`parse`]. For JSON and YAML, also calls `inspect` with the whole document.
pub fn parse_inspecting(
    bytes: &[u8],
    format: RowFormat,
    items: &str,
    item: &str,
    inspect: impl FnOnce(&RawValue),
) -> Result<RowList, ListError> {
    let text = decoded(bytes)?;
    let of_document = |document: &RawValue| {
        inspect(document);
        of_array(document, items, item)
    };
    let no_json = |error| format!("not JSON: {error}");
    let rows = match format {
        RowFormat::Csv => csv::parse(&text),
        RowFormat::Ndjson => {
            let values = serde_json::Deserializer::from_str(&text).into_iter().take(MAX_LIST_ROWS + 1);
            match values.collect::<Result<Vec<&RawValue>, _>>().map_err(no_json)?.as_slice() {
                [document] if document.get().starts_with('[') => of_array(document, items, item),
                elements => of_elements(elements, item),
            }
        }
        RowFormat::Json => {
            let hint = |error: serde_json::Error| match yaml::cause_of_error(&text, error.line()) {
                None | Some(yaml::SyntaxCause::Tab) => {
                    format!("{}; if it is in another format, set `format` to ndjson, yaml or csv", no_json(error))
                }
                Some(cause) => format!("{}; {cause}", no_json(error)),
            };
            of_document(serde_json::from_str(&text).map_err(hint)?)
        }
        RowFormat::Yaml => of_document(&yaml::to_json(&text)?),
    };
    let mut rows = rows?;
    rows.format = Some(format);
    Ok(rows)
}

/// Guesses the format from a file extension or a media type.
pub fn format_of(name: &str) -> RowFormat {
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

/// Decodes text according to its byte order mark. Without a mark, it tries UTF-8 and then Windows-1252, which
/// spreadsheets use on Windows.
fn decoded(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    let guessed = || (if is_utf8(bytes) { UTF_8 } else { WINDOWS_1252 }, 0);
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or_else(guessed);
    let (text, has_errors) = encoding.decode_without_bom_handling(&bytes[mark..]);
    let line_of = |wrong: char| text.find(wrong).map(|at| 1 + csv::line_breaks(&text[..at]));
    if let Some(line) = line_of('\0') {
        return Err(format!("line {line} contains a NUL character; if the file is UTF-16, save it as UTF-8"));
    }
    match line_of(char::REPLACEMENT_CHARACTER).filter(|_| has_errors) {
        Some(line) => {
            Err(format!("line {line} is not {}, unlike the rest of the text; save the file as UTF-8", encoding.name()))
        }
        None => Ok(text),
    }
}

/// Returns true if the text is valid UTF-8, or is clearly UTF-8 with a few invalid bytes. One invalid byte must not
/// cause the whole file to be decoded as Windows-1252, which would garble the other rows.
fn is_utf8(bytes: &[u8]) -> bool {
    // Some Windows-1252 byte pairs, such as `ß“`, happen to be the UTF-8 encoding of a rare character. A single
    // non-ASCII character therefore counts as evidence of UTF-8 only if it is a common one.
    let is_common =
        |c: char| matches!(c, '\u{a0}'..='\u{21b}' | '\u{1e00}'..='\u{1eff}' | '\u{2000}'..='\u{2bff}' | '\u{fe00}'..);
    let has_evidence = |text: &str| {
        text.chars().any(is_common)
            || text.chars().zip(text.chars().skip(1)).any(|(one, next)| !one.is_ascii() && !next.is_ascii())
    };
    std::str::from_utf8(bytes).is_ok() || bytes.utf8_chunks().any(|chunk| has_evidence(chunk.valid()))
}

fn of_array(document: &RawValue, items: &str, item: &str) -> Result<RowList, ListError> {
    let elements = at_pointer(document, items).and_then(|list| elements(list.get(), MAX_LIST_ROWS));
    let place = if items.is_empty() { "the top level" } else { items };
    of_elements(
        &elements.ok_or_else(|| format!("there is no list at {place}; set `items` to the JSON pointer of the list"))?,
        item,
    )
}

fn of_elements(elements: &[&RawValue], item: &str) -> Result<RowList, ListError> {
    let mut rows = RowList::default();
    // `item` is the JSON pointer to the row within each element. If an element has no value there, add an invalid row.
    // If the element were skipped, the catalog would conclude that the row had been deleted.
    elements.iter().try_for_each(|element| rows.push(&at_pointer(element, item)))?;
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(bytes: &[u8], format: RowFormat) -> Result<Vec<String>, String> {
        Ok(parse(bytes, format, "", "").map_err(|error| error.0)?.into_iter().map(|row| row.get().to_owned()).collect())
    }

    #[test]
    fn a_csv_list_can_use_the_encodings_and_delimiters_that_spreadsheets_export() {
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
    fn an_error_for_a_malformed_list_gives_the_cause_without_quoting_the_data() {
        assert!(rows(b"id\n\xc3\xbc\n\xfc", RowFormat::Csv).unwrap_err().contains("UTF-8"));
        for (text, format, why) in [
            ("[{\"key\": \"MARKER\"}, {", RowFormat::Json, "not JSON: EOF"),
            ("{\"error\": \"MARKER\"}", RowFormat::Json, "no list at the top"),
            ("", RowFormat::Json, "not JSON"),
            ("{}\n{\"key\": \"MARKER", RowFormat::Ndjson, "line 2"),
            ("- key: [MARKER", RowFormat::Yaml, "not YAML at line"),
            ("id,key,port\n1,MARKER", RowFormat::Csv, "line 2 has 2 fields"),
            ("id,key\n1,MARKER,more", RowFormat::Csv, "line 2 has 3 fields"),
            ("id,key\n1,\"MARKER\n2,b\n", RowFormat::Csv, "quote"),
            ("id,key\n1,\"MARKER\n2,b\n3,\"c\n", RowFormat::Csv, "quote"),
            ("id,ID\n1,2", RowFormat::Csv, "columns 1 and 2"),
            ("id,Ä,ä\n1,2,3", RowFormat::Csv, "columns 2 and 3"),
            ("id,key\r\n1,a\r\n2,\"b\r\nb\"\r\n3,MARKER,c\r\n", RowFormat::Csv, "line 5 has 3 fields"),
            ("id,key\n1,a\n2,\"MARKER\n", RowFormat::Csv, "line 3: a quote"),
            ("id,key\n1, \"MARKER\n2,x\n3,5\"\n", RowFormat::Csv, "line 2: a quote"),
            ("id\tkey\n1\t\"MARKER\n2\tx\n3\t5\"\n", RowFormat::Csv, "line 2: a quote"),
            ("Feeds of 2026\nid,key\n1,MARKER", RowFormat::Csv, "title"),
            ("Feeds of 2026;\nid;key\n1;MARKER", RowFormat::Csv, "title"),
            ("id,key\n1,MARKER\0", RowFormat::Csv, "line 2 contains a NUL"),
            ("- id: 1\n\tkey: MARKER", RowFormat::Yaml, "tab"),
            ("- id: 1\n  id: MARKER", RowFormat::Yaml, "line 2: a key is given twice"),
            ("- id: 1\n---\n- id: MARKER", RowFormat::Yaml, "second YAML document"),
            ("- id:\u{a0}1\n  key: MARKER", RowFormat::Yaml, "no-break space"),
            ("// feeds\n[{\"key\": \"MARKER\"}]", RowFormat::Json, "comments"),
            ("a,b;c\n1,2;3", RowFormat::Csv, "sep="),
        ] {
            let error = rows(text.as_bytes(), format).unwrap_err();
            assert!(error.contains(why) && !error.contains("MARKER"), "{text}: {error}");
        }
    }

    #[test]
    fn numeric_looking_values_keep_their_exact_text_in_csv_and_yaml_lists() {
        for (written, json) in [
            ("007", r#""007""#),
            ("1.10", r#""1.10""#),
            ("+4917", r#""+4917""#),
            ("0x1F", r#""0x1F""#),
            ("12e4", r#""12e4""#),
            ("True", r#""True""#),
            ("12345678901234567890123", "12345678901234567890123"),
            ("101.0", "101.0"),
            (r#""101.0""#, r#""101.0""#),
        ] {
            let wanted = [format!(r#"{{"id":1,"v":{json}}}"#)];
            assert_eq!(rows(format!("id,v\n1,{written}").as_bytes(), RowFormat::Csv).unwrap(), wanted);
            assert_eq!(rows(format!("- {{ id: 1, v: {written} }}").as_bytes(), RowFormat::Yaml).unwrap(), wanted);
        }
    }

    #[test]
    fn loosely_quoted_csv_values_are_accepted() {
        for (text, name) in [
            (&b"\"id\", \"name\"\n1, \"Acme, Inc\" "[..], "Acme, Inc"),
            (b"id,name\n1,5\" disk", "5\" disk"),
            (b"id\tname\n1\tThe \"Best\" Co", "The \"Best\" Co"),
            (b"id\tname\n1\t\"Best\" Co", "\"Best\" Co"),
            (b"id,name\n1,\"a \"\"b\"\"\"", "a \"b\""),
            (b"id,name\n1,\x84Fu\xdf\x93", "„Fuß“"),
        ] {
            assert_eq!(rows(text, RowFormat::Csv).unwrap(), [serde_json::json!({ "id": 1, "name": name }).to_string()]);
        }
    }

    #[test]
    fn a_repeated_csv_header_sets_the_column_order_for_the_following_rows() {
        let all = rows(b"id,name\n1,a\nid,name\n2,b\nname,id\nc,3\nid,id\n", RowFormat::Csv).unwrap();
        let expected = [
            r#"{"id":1,"name":"a"}"#,
            r#"{"id":2,"name":"b"}"#,
            r#"{"id":3,"name":"c"}"#,
            r#"{"id":"id","name":"id"}"#,
        ];
        assert_eq!(all, expected);
    }

    #[test]
    fn an_invalid_utf8_byte_is_reported_with_its_line() {
        let error = rows(&["id,name\n1,Ștefan\n2,".as_bytes(), b"O\x92Neil"].concat(), RowFormat::Csv).unwrap_err();
        assert!(error.starts_with("line 3 is not UTF-8"), "{error}");
    }

    #[test]
    fn a_list_may_have_an_unnamed_csv_column_or_a_yaml_alias_as_a_key() {
        assert_eq!(rows(b"id,\n1,note\n2,", RowFormat::Csv).unwrap().len(), 2);
        assert_eq!(rows(b"- { &k id: 1 }\n- { *k : 2 }", RowFormat::Yaml).unwrap(), [r#"{"id":1}"#, r#"{"id":2}"#]);
    }

    #[test]
    fn yaml_anchors_and_merge_keys_work_in_a_list_with_thousands_of_rows() {
        let text = "- &base { id: 0, host: h }\n".to_owned() + &"- { <<: *base, id: 1 }\n".repeat(5_000);
        let all = rows(text.as_bytes(), RowFormat::Yaml).unwrap();
        assert_eq!((all.len(), &*all[5_000]), (5_001, r#"{"host":"h","id":1}"#));
    }

    #[test]
    fn oversized_lists_are_refused() {
        let bomb: String = (1..12).map(|n| format!("- &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9))).collect();
        for (text, format, why) in [
            (format!("- &a0 {}\n{bomb}", "x".repeat(1000)), RowFormat::Yaml, "expand to too much"),
            ("- 1\n".repeat(MAX_LIST_ROWS + 1), RowFormat::Yaml, "100000 rows"),
            ("- ".repeat(100), RowFormat::Yaml, "nested"),
            (format!("[{}1]", "1,".repeat(MAX_LIST_ROWS)), RowFormat::Json, "100000 rows"),
            (",".repeat(100_000), RowFormat::Csv, "100000 fields"),
        ] {
            let error = rows(text.as_bytes(), format).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_long_yaml_list_does_not_trigger_the_expansion_limit() {
        assert_eq!(rows("- {a: 1, b: 2, c: 3}\n".repeat(40_000).as_bytes(), RowFormat::Yaml).unwrap().len(), 40_000);
    }
}
