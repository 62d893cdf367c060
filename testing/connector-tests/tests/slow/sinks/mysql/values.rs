//! Compares what the sink stores with what the server makes of the same text in strict mode. Run with `--nocapture` to
//! see the table.

use serde_json::json;
use tenure_codec::record::{Batch, Cell};
use tenure_document::moment::Rng;
use tenure_testbed::mysql::MySqlFlavour;

use super::Schema;
use crate::support::sinks::{committed, first_claim, text_rows, write};

const REJECTED: &str = "(rejected)";
const SAME: &str = "(same)";
/// MariaDB stores the value unchanged, and MySQL cannot.
const ONLY_MARIADB: &str = "(only MariaDB)";

/// For each type, texts and what the sink must store for them.
#[rustfmt::skip]
const VALUES: &[(&str, &[(&str, &str)])] = &[
    ("bigint", &[("-9223372036854775808", SAME), (" 7 ", "7"), ("1e3", "1000"), ("3.0", "3"), ("7.6", REJECTED),
        ("9223372036854775808", REJECTED), ("abc", REJECTED), ("", REJECTED)]),
    ("bigint unsigned", &[("18446744073709551615", SAME), ("-1", REJECTED), ("-0.4", REJECTED)]),
    ("boolean", &[("TRUE", "1"), ("no", "0"), ("300", REJECTED)]),
    ("tinyint unsigned", &[("255", SAME), ("256", REJECTED), ("N", REJECTED), ("true", REJECTED)]),
    ("int", &[("2147483647", SAME), ("2147483648", REJECTED)]),
    ("year", &[("2026", SAME), ("26", REJECTED)]),
    ("decimal(6,2)", &[("1234.5", "1234.50"), ("-.050", "-0.05"), ("12e2", "1200.00"), ("1.005", REJECTED),
        ("1e-9", REJECTED), ("10000", REJECTED), ("NaN", REJECTED)]),
    ("numeric", &[("1.2345678901234567890123e20", "123456789012345678901.230000000000000000000000000000")]),
    ("double", &[("0.1", SAME), ("0.30000000000000004", SAME), ("1e300", SAME), ("9007199254740993", REJECTED),
        ("1e-400", REJECTED), ("1e400", REJECTED), ("Infinity", REJECTED)]),
    ("float", &[("0.1", SAME), ("16777217", REJECTED), ("1e-60", REJECTED), ("1e39", REJECTED)]),
    ("float(5,2)", &[("1.25", SAME), ("1.255", REJECTED)]),
    ("float(10,2)", &[("12345.67", SAME), ("1234567.1", REJECTED)]),
    ("double(20,17)", &[("0.1", "0.10000000000000000"), ("-0.1", REJECTED)]),
    ("double(16,2)", &[("-0.10", SAME), ("1.14", SAME)]),
    ("varchar(3)", &[("é🦀 ", SAME), ("", SAME), ("abcd", REJECTED), ("abc ", REJECTED)]),
    ("char(3)", &[("ab", SAME), ("ab ", REJECTED)]),
    ("text", &[(r"\'); DROP TABLE t; -- ?:a %_\", SAME)]),
    ("text character set latin1", &[("é", SAME), ("🦀", REJECTED)]),
    ("blob", &[("é🦀 ", SAME)]),
    ("binary(3)", &[("abc", SAME), ("ab", REJECTED)]),
    ("enum('Buy','Sell')", &[("Buy", SAME), ("BUY", REJECTED), ("2", REJECTED), ("hold", REJECTED)]),
    ("enum('🦀') collate utf8mb4_bin", &[("🦀", SAME), ("🐍", REJECTED)]),
    ("enum('🦀') collate utf8mb4_general_ci", &[("🐍", REJECTED)]),
    ("set('a','b')", &[("a,b", SAME), ("3", REJECTED)]),
    ("json", &[(r#"{"a": [1.5, "é\\"]}"#, SAME), ("[0.12345678901234567891]", ONLY_MARIADB)]),
    ("date", &[("2026-01-31", SAME), ("31.01.2026", "2026-01-31"), ("2026/01/31", "2026-01-31"),
        ("05/01/26", REJECTED), ("2026-01-31 12:00:00", REJECTED), ("2026-02-31", REJECTED), ("0000-00-00", REJECTED)]),
    ("datetime(0)", &[("2026-01-31T12:00:00.000Z", "2026-01-31 12:00:00"), ("2026-01-31 12:00:00.6", REJECTED),
        ("2026-01-31T12:00:00+02:00", "2026-01-31 10:00:00"), ("Sat, 31 Jan 2026 12:00:00 GMT", "2026-01-31 12:00:00"),
        ("1769860800", REJECTED), ("9999-12-31T23:00:00-02:00", REJECTED), ("0001-01-01T01:00:00+02:00", REJECTED)]),
    ("timestamptz", &[("2026-01-31 12:00:00.123456", SAME), ("2026-01-31 12:00:00.1234567", REJECTED)]),
    ("timestamp(3) null", &[("2026-01-31T12:00:00.5Z", "2026-01-31 12:00:00.500"), ("1960-01-01 00:00:00", REJECTED)]),
    ("time(0)", &[("12:30", "12:30:00"), ("-100:00:01", SAME), ("12:30:00.6", REJECTED), ("1230", REJECTED)]),
];

on_both_servers!(
    each_value_is_stored_unchanged_or_rejected
    a_null_is_not_replaced_by_an_id_or_the_current_time
    no_number_in_json_is_changed
    no_number_in_a_float_with_a_scale_is_changed
    bits_long_texts_and_other_types_are_stored_unchanged_or_rejected
);

async fn each_value_is_stored_unchanged_or_rejected(schema: Schema<'_>) {
    let (flavour, mut report, mut mistakes) = (schema.server.flavour, String::new(), Vec::new());
    let session = "SET time_zone = '+00:00', sql_mode = 'TRADITIONAL'";
    for (seq, (sql_type, values)) in (1..).zip(VALUES) {
        let (table, mut column) = (format!("t{seq}"), json!({ "at": "/v", "type": sql_type }));
        // A document cannot declare a type that contains quotes.
        if sql_type.contains('\'') {
            schema.sql(&format!("CREATE TABLE {table} (id text, v {sql_type})"));
            column = json!("/v");
        }
        let (sink, g) =
            first_claim(schema.open(json!({ "table": table, "columns": { "id": "/id", "v": column } }))).await;
        let ids = Vec::from_iter((0..values.len()).map(|id| id.to_string()));
        let cell = |text| if *sql_type == "json" { Cell::Json(text) } else { Cell::Text(text) };
        let rows = ids.iter().zip(*values).map(|(id, (text, _))| [Cell::Text(id), cell(text)]).collect();
        let written = write(&sink, &g, seq, Batch { rows, ..Batch::default() }).await;
        let all = schema.sql(&format!("{session}; SELECT id, v FROM {table}"));
        let count = all.lines().count() as u64;
        assert_eq!(written, committed(count, values.len() as u64 - count), "{sql_type}");

        for (id, &(text, expected)) in values.iter().enumerate() {
            let stored = all.lines().find_map(|line| line.strip_prefix(&format!("{id}\t"))).unwrap_or(REJECTED);
            let insert = format!("INSERT INTO {table} VALUES ('own', _utf8mb4 X'{}')", hex::encode(text));
            let own = schema
                .server
                .try_sql(&schema.name, &format!("{session}; BEGIN; {insert}; SELECT v FROM {table} WHERE id = 'own'"));
            let own = own.as_deref().unwrap_or(REJECTED);
            let expected = match expected {
                ONLY_MARIADB if flavour == MySqlFlavour::MySql => REJECTED,
                SAME | ONLY_MARIADB => text,
                other => other,
            };
            let line = format!(
                "{sql_type:26} {:34} sink: {stored:28} {flavour:?}: {}\n",
                format!("{text:?}"),
                own.escape_debug()
            );
            report += &line;
            mistakes
                .extend((stored != expected || ![stored, own].contains(&REJECTED) && stored != own).then_some(line));
        }
    }
    println!("{report}");
    assert!(mistakes.is_empty(), "{}", mistakes.concat());
    assert_eq!(schema.sql("SELECT count(*) FROM tenure_rejected WHERE error LIKE '%treats all emoji as equal%'"), "1");
}

async fn a_null_is_not_replaced_by_an_id_or_the_current_time(schema: Schema<'_>) {
    schema.sql("CREATE TABLE t (n bigint AUTO_INCREMENT PRIMARY KEY, seen timestamp NOT NULL)");
    let (sink, g) =
        first_claim(schema.open(json!({ "columns": { "n": "/n", "seen": "/seen" }, "empty_as_null": true }))).await;
    let batch = text_rows([["", "2026-01-31"], ["7", ""], ["8", "2026-01-31"]]);
    assert_eq!((write(&sink, &g, 1, batch).await, &*schema.sql("SELECT n FROM t")), (committed(1, 2), "8"));
    assert_eq!(schema.sql("SELECT count(*) FROM tenure_rejected WHERE error LIKE '%remove it from `columns`%'"), "2");
}

async fn no_number_in_json_is_changed(schema: Schema<'_>) {
    let columns = json!({ "given": "/given", "v": { "at": "/v", "type": "json" } });
    let ((sink, g), mut rng) = (first_claim(schema.open(json!({ "columns": columns }))).await, Rng::from_seed(1));
    let numbers = Vec::from_iter((0..3000).map(|n| match (n % 3, rng.below(1 << 53) as f64 / 9e12) {
        (0, number) => format!("{number:.12}"),
        (1, number) => format!("{number:?}"),
        (_, number) => format!("{number:.2}e{}", n % 100 - 50),
    }));
    let rows = numbers.iter().map(|number| [Cell::Text(number), Cell::Number(number)]).collect();
    let written = write(&sink, &g, 1, Batch { rows, ..Batch::default() }).await;
    let stored = schema.sql("SELECT given, v FROM t");
    for (given, value) in stored.lines().map(|line| line.split_once('\t').unwrap()) {
        assert_eq!(given.parse::<f64>(), value.parse::<f64>());
    }
    assert!(numbers.iter().step_by(3).all(|number| stored.contains(number)), "15 digits are always stored");
    let count = stored.lines().count() as u64;
    assert_eq!(written, committed(count, 3000 - count));
    let version = schema.sql("SELECT VERSION()");
    assert!(count == 3000 || version.starts_with("8."), "{version} needs no further limit");
    println!("{version}: {count} of 3000 numbers were stored");
}

async fn bits_long_texts_and_other_types_are_stored_unchanged_or_rejected(schema: Schema<'_>) {
    schema.sql("CREATE TABLE t (bits bit(4), note tinytext, place point) CHARSET utf8mb4");
    let columns = json!({ "bits": "/bits", "note": "/note", "place": "/place" });
    let (sink, g) = first_claim(schema.open(json!({ "columns": columns, "empty_as_null": true }))).await;
    // The limit of `tinytext` is 255 bytes, not characters.
    let [longest, too_long, padded] = ["a", "é", "a "].map(|end| "é".repeat(127) + end);
    let batch = text_rows([
        ["15", &longest, ""],
        ["16", "", ""],
        ["-1", "", ""],
        ["1", &too_long, ""],
        ["2", &padded, ""],
        ["3", "", "north"],
    ]);
    assert_eq!(write(&sink, &g, 1, batch).await, committed(1, 5));
    assert_eq!(schema.sql("SELECT bits + 0, note FROM t"), format!("15\t{longest}"));
}

async fn no_number_in_a_float_with_a_scale_is_changed(schema: Schema<'_>) {
    let mut rng = Rng::from_seed(1);
    let types = ["float(12,4)", "float(20,9)", "double(16,2)", "double(25,15)", "double(25,17)", "double(40,30)"];
    for (seq, sql_type) in (1..).zip(types) {
        let columns = json!({ "given": "/given", "v": { "at": "/v", "type": sql_type } });
        let (sink, g) = first_claim(schema.open(json!({ "table": format!("t{seq}"), "columns": columns }))).await;
        let numbers = Vec::from_iter((0..900).map(|n| {
            let number = (rng.below(1 << 53) as f64 / 9e15 - 0.5) * 10_f64.powi(n as i32 % 5);
            format!("{number:.*}", n % 18)
        }));
        let rows = numbers.iter().map(|number| [Cell::Text(number), Cell::Number(number)]).collect();
        let written = write(&sink, &g, seq, Batch { rows, ..Batch::default() }).await;
        let count: u64 = schema.sql(&format!("SELECT count(*) FROM t{seq}")).parse().unwrap();
        assert_eq!(written, committed(count, 900 - count));
        assert!(count >= 50, "{sql_type} stores at least the integers");
        let differs = "CAST(given AS decimal(65,30)) <> CAST(CONCAT(v) AS decimal(65,30))";
        assert_eq!(schema.sql(&format!("SELECT given, v FROM t{seq} WHERE {differs}")), "", "{sql_type}");
    }
}
