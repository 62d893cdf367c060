//! Tests how values are stored in SQLite columns of each declared type.

use rusqlite::types::Value as Stored;
use serde_json::json;
use tenure_codec::record::{Batch, Cell};
use tenure_connector::sink::Written;
use tenure_document::flow::reason::Code;

use super::File;

/// How a column of a given type is guaranteed to store a value.
enum Guarantee {
    /// The value is stored as text, exactly as it was received.
    Verbatim,
    /// The value is stored as SQLite would store the same text in a column of the same type.
    AsSqlite,
    /// The value keeps its JSON type. A number is stored as a number only if that loses no digits.
    Exact,
}
use Guarantee::{AsSqlite, Exact, Verbatim};

use crate::support::sinks::{Database, committed, first_claim, first_claims, grant, open, rows, sinks, spec, write};

const COLUMNS: [(&str, Guarantee); 16] = [
    ("text", Verbatim),
    ("varchar(40)", Verbatim),
    ("string", Verbatim),
    ("uuid", Verbatim),
    ("timestamptz", Verbatim),
    ("timestamp with time zone", Verbatim),
    ("date", Verbatim),
    ("jsonb", Verbatim),
    ("interval", Verbatim),
    ("integer", AsSqlite),
    ("bigint", AsSqlite),
    ("numeric(12,2)", AsSqlite),
    ("double precision", AsSqlite),
    ("boolean", AsSqlite),
    ("", Exact),
    ("any", Exact),
];

/// Returns a column definition for a flow document. An empty `kind` gives a column without a type.
fn column(kind: &str) -> serde_json::Value {
    if kind.is_empty() { json!("/x") } else { json!({"at": "/x", "type": kind}) }
}

#[tokio::test]
async fn a_value_is_stored_according_to_the_declared_type_of_its_column() {
    let file = File::new();
    let columns: serde_json::Map<_, _> =
        COLUMNS.iter().enumerate().map(|(n, (kind, _))| (format!("c{n:02}"), column(kind))).collect();
    let (sink, g) = first_claim(open(&sinks("a"), &spec("f", file.sink(columns.into())))).await;
    let real = |n: f64| Some(Stored::Real(n));
    let integer = |n: i64| Some(Stored::Integer(n));
    // Each input value is paired with what a column without a type should store for it. `None` means that the input is
    // stored as text.
    let values = [
        (Cell::Text("0012"), None),
        (Cell::Text("1e5"), None),
        (Cell::Text("2026-07-01T12:00:00Z"), None),
        (Cell::Json(r#"{"a": 1.50}"#), None),
        (Cell::Number("5"), integer(5)),
        (Cell::Number("1.50"), real(1.5)),
        (Cell::Number("1e3"), real(1000.0)),
        (Cell::Number("123456789012345678901234567890"), None),
        (Cell::Number("12345678901234567.89"), None),
    ];
    let batch = Batch { rows: values.iter().map(|(cell, _)| vec![*cell; COLUMNS.len()]).collect(), ..Batch::default() };
    assert_eq!(write(&sink, &g, 1, batch).await, committed(values.len() as u64, 0));

    let db = file.connect();
    for (row, (cell, exact)) in values.iter().enumerate() {
        let (Cell::Text(text) | Cell::Json(text) | Cell::Number(text)) = cell else { panic!("{cell:?}") };
        let spelled = Stored::Text((*text).to_owned());
        for (n, (kind, guarantee)) in COLUMNS.iter().enumerate() {
            let wanted = match guarantee {
                Verbatim => spelled.clone(),
                Exact => exact.clone().unwrap_or(spelled.clone()),
                AsSqlite => {
                    db.execute_batch(&format!("CREATE TEMP TABLE other (v {kind})")).unwrap();
                    db.execute("INSERT INTO other VALUES (?)", [text]).unwrap();
                    let made = db.query_row("SELECT v FROM other", [], |row| row.get(0)).unwrap();
                    db.execute_batch("DROP TABLE other").unwrap();
                    made
                }
            };
            let stored: Stored = db
                .query_row(&format!("SELECT c{n:02} FROM t WHERE rowid = ?"), [row as i64 + 1], |row| row.get(0))
                .unwrap();
            assert_eq!(stored, wanted, "{cell:?} into {kind:?}");
        }
    }
}

#[tokio::test]
async fn a_flow_stops_if_an_existing_column_would_strip_leading_zeros_from_text() {
    let file = File::new();
    file.connect().execute_batch("CREATE TABLE t (zip STRING, at DATETIME, n)").unwrap();
    let sinks = sinks("a");
    let columns = json!({"at": "/at", "zip": "/zip"});
    let (sink, g) = first_claim(open(&sinks, &spec("f", file.sink(columns)))).await;
    let others = first_claims(&file, &sinks, 3).await;
    let zip = |zip| Batch {
        rows: [[Cell::Text("2026-07-01"), Cell::Text("a")], [Cell::Null, Cell::Text(zip)]].into_iter().collect(),
        ..Batch::default()
    };
    assert_eq!(
        write(&sink, &g, 1, zip("12")).await,
        committed(2, 0),
        "12 is stored as a number, but reads back unchanged"
    );

    let beside = futures_util::future::join_all(others.iter().map(|(sink, g)| write(sink, g, 1, rows(0..1))));
    let (stopped, beside) = tokio::join!(write(&sink, &g, 2, zip("0012")), beside);
    let Written::Failed(reason) = stopped else { panic!("{stopped:?}") };
    assert_eq!(reason.code, Code::SinkRefuses);
    assert!(reason.detail.contains("column zip") && reason.detail.contains("type text"), "{reason}");
    assert!(beside.iter().all(|written| *written == committed(1, 0)), "{beside:?}");

    // Once the table is fixed, even by hand while the flow is running, the flow continues where it stopped.
    let fix = "ALTER TABLE t RENAME TO old; CREATE TABLE t (zip TEXT, at DATETIME, n);
                  INSERT INTO t SELECT * FROM old; DROP TABLE old";
    file.connect().execute_batch(fix).unwrap();
    assert_eq!(write(&sink, &g, 2, zip("0012")).await, committed(2, 0));
    let all = "SELECT group_concat(typeof(zip) || zip, ' ') FROM t WHERE zip IS NOT NULL";
    assert_eq!(file.one(all), r#"Text("texta text12 texta text0012")"#);
}

#[tokio::test]
async fn a_string_column_created_by_an_earlier_release_keeps_converting_text_to_numbers() {
    let file = File::new();
    file.connect().execute_batch(r#"CREATE TABLE "t" ("zip" string)"#).unwrap();
    let columns = json!({"zip": {"at": "/zip", "type": "string"}});
    let sink = open(&sinks("a"), &spec("f", file.sink(columns)));
    sink.claim(&grant("f", 1, 1)).await.unwrap();
    let batch = Batch { rows: [[Cell::Text("0012")]].into_iter().collect(), ..Batch::default() };
    assert_eq!(write(&sink, &grant("f", 1, 1), 1, batch).await, committed(1, 0));
    assert_eq!(file.one("SELECT zip FROM t"), "Integer(12)");
}
