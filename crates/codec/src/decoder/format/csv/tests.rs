//! Everyday variations of one CSV feed, with the exact rows that each gives.

use serde_json::{Value, json};
use tenure_document::flow::Document;

use crate::{
    decoder::Decoder,
    record::{Batch, Cell},
};

/// The rows of the feed, as `id|name|price`.
const ROWS: [&str; 2] = ["1|Köln|1234.50", "2|Bad Ems|-7"];

/// Decodes a feed at once and byte by byte. Returns its rows and the errors of its rejected records. `settings` are the
/// codec's, which has `header: true` by default, and `decimal` and `thousands` for the column `price`.
fn decode(settings: &Value, feed: &[u8]) -> (Vec<String>, Vec<String>) {
    let (mut csv, mut price) = (json!({ "header": true }), json!({ "at": "/price" }));
    for (key, value) in settings.as_object().unwrap() {
        let target = if matches!(key.as_str(), "decimal" | "thousands") { &mut price } else { &mut csv };
        target[key.as_str()] = value.clone();
    }
    let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "a": "/id", "b": "/name", "c": price } } });
    let document =
        json!({ "id": "f", "source": { "tcp": { "address": "h:1" } }, "codec": { "csv": csv }, "sink": sink });
    let spec = serde_json::from_str::<Document>(&document.to_string()).unwrap().check().unwrap();
    let [whole, split] = [usize::MAX, 1].map(|size| {
        let (mut decoder, mut batch) = (Decoder::new(&spec, None), Batch::default());
        for mut chunk in feed.chunks(size) {
            while decoder.next(&mut chunk, &mut batch).is_some() {}
        }
        decoder.end_record(&mut batch);
        batch
    });
    assert_eq!(whole, split);
    let rows = whole.rows.iter().map(|row| row.iter().map(shown).collect::<Vec<_>>().join("|")).collect();
    (rows, whole.rejected.iter().map(|rejected| rejected.error.to_string()).collect())
}

fn shown(cell: Cell<'_>) -> &str {
    match cell {
        Cell::Text(text) | Cell::Number(text) | Cell::Json(text) => text,
        Cell::Null | Cell::Bool(_) => "NULL",
    }
}

#[test]
fn every_csv_dialect_decodes_to_the_same_rows() {
    let (plain, tabs, semicolons) = (json!({}), json!({ "delimiter": "\t" }), json!({ "delimiter": ";" }));
    let (trim, comments) = (json!({ "trim": true }), json!({ "ignore": "^#" }));
    let fields = json!({ "header": false, "fields": ["id", "name", "price"] });
    for (settings, feed) in [
        // Separators
        (&plain, "id,name,price\n1,Köln,1234.50\n2,Bad Ems,-7\n"),
        (&semicolons, "id;name;price\n1;Köln;1234.50\n2;Bad Ems;-7\n"),
        (&semicolons, "sep=;\r\nid;name;price\r\n1;Köln;1234.50\r\n2;Bad Ems;-7\r\n"),
        (&tabs, "id\tname\tprice\n1\tKöln\t1234.50\n2\tBad Ems\t-7\n"),
        (&json!({ "delimiter": "|" }), "id|name|price\n1|Köln|1234.50\n2|Bad Ems|-7\n"),
        (&json!({ "delimiter": " " }), "id name price\n1 Köln 1234.50\n2 \"Bad Ems\" -7\n"),
        (&plain, "id,name,price,\n1,Köln,1234.50,\n2,Bad Ems,-7,\n"),
        // Line breaks and byte order marks
        (&plain, "id,name,price\r\n1,Köln,1234.50\r\n2,Bad Ems,-7\r\n"),
        (&plain, "id,name,price\r1,Köln,1234.50\r2,Bad Ems,-7\r"),
        (&plain, "id,name,price\r\n1,Köln,1234.50\n2,Bad Ems,-7"),
        (&plain, "\n\nid,name,price\n\n1,Köln,1234.50\n,,\n \n2,Bad Ems,-7\n\n"),
        (&plain, "\u{feff}id,name,price\r\n1,Köln,1234.50\r\n2,Bad Ems,-7\r\n"),
        (&fields, "\u{feff}1,Köln,1234.50\n2,Bad Ems,-7\n"),
        // Quoting
        (&plain, "\u{feff}\"id\",\"name\",\"price\"\n\"1\",\"Köln\",\"1234.50\"\n\"2\",\"Bad Ems\",\"-7\"\n"),
        (&plain, "id,name,price\n1,\"Köln\",1234.50\n2,\"Bad Ems\",-7\n"),
        (&tabs, "id\tname\tprice\n1\t\"Köln\"\t1234.50\n2\t\"Bad Ems\"\t-7\n"),
        (&json!({ "delimiter": "\t", "quotes": false }), "id\tname\tprice\r\n1\tKöln\t1234.50\r\n2\tBad Ems\t-7\r\n"),
        // Padding
        (&plain, " id , name , price \n1,Köln,1234.50\n2,Bad Ems,-7\n"),
        (&trim, "id, name, price\n1, Köln, 1234.50\n2, Bad Ems, -7\n"),
        (&trim, " \"id\" , \"name\" , \"price\"\n 1 , \"Köln\" ,1234.50 \n2,\t\"Bad Ems\"\t,     -7\n"),
        (&json!({ "delimiter": "\t", "trim": true }), "id\tname\tprice\n 1\tKöln   \t1234.50\n 2\tBad Ems\t     -7\n"),
        // Comments
        (&comments, "# exported today\nid,name,price\n1,Köln,1234.50\n# heartbeat\n2,Bad Ems,-7\n# 2 rows\n"),
        (&comments, "\u{feff}# a,\"quote\nid,name,price\n1,Köln,1234.50\n#,price,name,id\n2,Bad Ems,-7\n"),
        (&json!({ "ignore": r"^\(\d+ rows\)$" }), "id,name,price\n1,Köln,1234.50\n2,Bad Ems,-7\n(2 rows)\n"),
        // Headers
        (&plain, "ID,Name,PRICE\n1,Köln,1234.50\n2,Bad Ems,-7\n"),
        (&plain, "price,other,id,name\n1234.50,x,1,Köln\n-7,y,2,Bad Ems\n"),
        (&plain, "id,name,price\n1,Köln,1234.50\n\u{feff}id,name,price\n2,Bad Ems,-7\n"),
        (&plain, "id,name,price\n1,Köln,1234.50\n\"Price\",\"ID\",\"Name\"\n-7,2,Bad Ems\n"),
        (&plain, "id,name,price\n1,Köln,1234.50\nid,zip,name,price\n2,56130,Bad Ems,-7\n"),
        (&plain, "id,name,price,zip\n1,Köln,1234.50,50667\nname,price,id\nBad Ems,-7,2\n"),
        (&fields, "1,Köln,1234.50\nname,price,id\nBad Ems,-7,2\n"),
        // Numbers
        (&json!({ "delimiter": ";", "decimal": "," }), "id;name;price\n1;Köln;1234,50\n2;Bad Ems;-7\n"),
        (&json!({ "decimal": ",", "thousands": "." }), "id,name,price\n1,Köln,\"1.234,50\"\n2,Bad Ems,-7\n"),
        (
            &json!({ "decimal": ",", "thousands": " " }),
            "id,name,price\n1,Köln,\"1\u{202f}234,50\"\n2,Bad Ems,\u{2212}7\n",
        ),
        (&json!({ "thousands": "," }), "id,name,price\n1,Köln,\"1,234.50\"\n2,Bad Ems, -007 \n"),
        (&json!({ "thousands": "'" }), "id,name,price\n1,Köln,+1'234.50\n2,Bad Ems,-7\n"),
    ] {
        let (rows, errors) = decode(settings, feed.as_bytes());
        assert_eq!(rows, ROWS, "{settings} {feed:?}");
        assert!(errors.is_empty(), "{settings} {feed:?}: {errors:?}");
    }
    assert_eq!(decode(&json!({ "charset": "latin1" }), b"id,name,price\n1,K\xf6ln,1234.50\n2,Bad Ems,-7\n").0, ROWS);
}

#[test]
fn special_characters_in_a_value_are_kept() {
    let (plain, literal, trim) = (json!({}), json!({ "quotes": false }), json!({ "trim": true }));
    for (settings, lines, expected) in [
        (&plain, "1,\"a, \"\"b\"\"\r\nc\",5", &["1|a, \"b\"\r\nc|5"][..]),
        (&plain, "1, a ,5\n2,5\" disk,\n3", &["1| a |5", "2|5\" disk|NULL", "3|NULL|NULL"][..]),
        (&plain, "# note,,", &["# note|NULL|NULL"][..]),
        (&literal, "1,\"open,5\n2,plain,6\n3,disk 5\",7", &["1|\"open|5", "2|plain|6", "3|disk 5\"|7"][..]),
        (&literal, "1,\"Heroes\" (live),5\n\"\",,", &["1|\"Heroes\" (live)|5", "\"\"|NULL|NULL"][..]),
        (&trim, "1, \" a , b \" ,5\n2,   ,6", &["1| a , b |5", "2|NULL|6"][..]),
        (&trim, "1, \"a \n , \"\"b\"\"\" , 5", &["1|a \n , \"b\"|5"][..]),
        (&json!({ "ignore": "^#" }), "1,\"a\n# b\",5\n#,\"c\n2,5\",6", &["1|a\n# b|5", "2|5\"|6"][..]),
        (&json!({ "decimal": "," }), "1,a,", &["1|a|NULL"][..]),
    ] {
        let (rows, errors) = decode(settings, format!("id,name,price\n{lines}\n").as_bytes());
        assert_eq!(rows, expected, "{settings} {lines:?}");
        assert!(errors.is_empty(), "{settings} {lines:?}: {errors:?}");
    }
}

#[test]
fn the_error_for_a_rejected_row_names_the_csv_setting_that_would_fix_it() {
    for (settings, line, setting) in [
        (json!({}), "1, \"a\",5", "`trim: true`"),
        (json!({}), "1,\"a\" ,5", "`trim: true`"),
        (json!({}), "1,\"Heroes\" (live),5", "`quotes: false`"),
        (json!({ "trim": true }), "1, \"Heroes\" (live),5", "`quotes: false`"),
        (json!({}), "1,\"open,5", "`quotes: false`"),
        (json!({}), "1;a;5", "`delimiter`"),
        (json!({ "decimal": "," }), "1,a,\"1.234,50\"", "`thousands`"),
        (json!({ "thousands": "," }), "1,a,\"1234,50\"", "`decimal`"),
    ] {
        let (rows, errors) = decode(&settings, format!("id,name,price\n{line}\n2,Bad Ems,-7\n").as_bytes());
        assert_eq!(rows, [ROWS[1]], "{line}");
        assert!(errors.len() == 1 && errors[0].contains(setting), "{line}: {errors:?}");
    }
}

#[test]
fn a_stray_quote_causes_only_one_row_to_be_rejected() {
    let fields = json!({ "header": false, "fields": ["id", "name", "price"] });
    let (narrow, wide) = ("1,a,5\n".repeat(150), "2,b,6,x\n".repeat(150));
    let (rows, errors) = decode(&fields, format!("{narrow}{wide}3,\"open,7,x\n{wide}").as_bytes());
    assert_eq!((rows.len(), errors.len()), (450, 1), "{errors:?}");
}

#[test]
fn a_row_that_contains_column_names_as_values_is_not_mistaken_for_a_header() {
    let feed = b"id,name,price,b,c,d\n7,price,name,id,x,y\nname,id,price,x,y,z\n1,a,5,,,\n";
    assert_eq!(decode(&json!({}), feed).0, ["7|price|name", "name|id|price", "1|a|5"]);
}

#[test]
fn configured_field_names_are_used_even_if_the_feed_sends_a_header_with_duplicate_names() {
    let fields = json!({ "header": false, "fields": ["id", "name", "price", "price2"] });
    let (rows, errors) = decode(&fields, b"id,name,price,price\n1,a,5,6\n");
    assert_eq!((rows.last().map(String::as_str), errors.len()), (Some("1|a|5"), 0), "{errors:?}");
}
