//! Tests of irregular CSV and TSV feeds.

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::{Run, flow};

fn csv_flow(source: Value, csv: Value, columns: Value) -> Value {
    let mut document = flow(source, json!({}), columns);
    document["codec"] = json!({ "csv": csv });
    document
}

#[tokio::test]
async fn a_footer_or_an_error_page_does_not_replace_a_numeric_position() {
    let upstream = Upstream::start(|mut client| {
        client.line();
        match client.number {
            0 => _ = client.send("1,a\n2,b\n# 2 rows\n"),
            1 => _ = client.send("<html>\n</html>\n"),
            _ => client.send("3,c\n").wait(),
        }
    });
    let csv = json!({ "fields": ["n", "v"], "position": "/n" });
    let run = Run::start(&csv_flow(upstream.tcp(), csv, json!({ "n": "/n" })));
    assert_eq!(run.rows("n", 6).await, ["1", "2", "# 2 rows", "<html>", "</html>", "3"]);
    assert_eq!(upstream.requests(), ["FROM 0\n", "FROM 2\n", "FROM 2\n"]);
}

#[tokio::test]
async fn tsv_with_literal_quotes_padding_and_comments_is_stored_line_by_line() {
    let upstream =
        Upstream::sending("# export\nn\tv\n1\t\"Heroes\" (live)\n2\t\"open\n# heartbeat\n 3 \t plain \n4\tdisk 5\"\n");
    let csv = json!({ "header": true, "delimiter": "\t", "quotes": false, "trim": true, "ignore": "^#" });
    let run = Run::start(&csv_flow(upstream.tcp(), csv, json!({ "n": "/n", "v": "/v" })));
    assert_eq!(run.rows("n || '|' || v", 4).await, ["1|\"Heroes\" (live)", "2|\"open", "3|plain", "4|disk 5\""]);
    assert_eq!(run.rejected(), [""; 0]);
}

#[tokio::test]
async fn numbers_are_parsed_with_the_configured_decimal_and_thousands_separators() {
    let upstream = Upstream::sending("1;1234,5\n2;1.5\n3;-1.234.567,25\n");
    let columns = json!({ "n": "/n", "v": { "at": "/v", "type": "real", "decimal": ",", "thousands": "." } });
    let csv = json!({ "fields": ["n", "v"], "delimiter": ";" });
    let run = Run::start(&csv_flow(upstream.tcp(), csv, columns));
    assert_eq!(run.rows("typeof(v) || ' ' || v", 2).await, ["real 1234.5", "real -1234567.25"]);
    let rejected = run.rejected();
    assert!(matches!(&rejected[..], [only] if only.ends_with("`thousands`: 2;1.5")), "{rejected:?}");
}

#[tokio::test]
async fn a_quoted_csv_value_that_exceeds_the_line_limit_is_rejected() {
    let record = format!("2,\"{}end\"", "at Main.run\nat Main.call(a, b)\n".repeat(75));
    let upstream = Upstream::sending(format!("n,v\n1,x\n{record}\n3,y\n"));
    let run = Run::start(&csv_flow(upstream.tcp(), json!({ "header": true }), json!({ "n": "/n" })));
    run.until("the last record is stored", || run.select("n", "t").iter().any(|n| n == "3")).await;
    assert_eq!(run.select("n", "t"), ["1", "3"]);
    assert_eq!(run.select("raw", "tenure_rejected ORDER BY rowid").concat(), record);
}

#[tokio::test]
async fn a_response_in_utf16_is_recognised_by_its_byte_order_mark() {
    let upstream = Upstream::start(|mut client| {
        let order = if client.number == 0 { u16::to_le_bytes } else { u16::to_be_bytes };
        let text =
            if client.number < 2 { format!("\u{feff}n\tv\r\n{}\tKöln\r\n", client.number) } else { String::new() };
        client.request();
        client.respond("200 OK\r\ncontent-type: text/plain", text.encode_utf16().flat_map(order).collect::<Vec<u8>>());
    });
    let source = json!({ "http": { "url": upstream.url("http"), "every": "1s" } });
    let csv = json!({ "header": true, "delimiter": "\t" });
    let run = Run::start(&csv_flow(source, csv, json!({ "n": "/n", "v": "/v" })));
    assert_eq!(run.rows("n || v", 2).await, ["0Köln", "1Köln"]);
    assert_eq!(run.rejected(), [""; 0]);
}
