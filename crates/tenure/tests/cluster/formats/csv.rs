//! Irregular CSV and TSV feeds through a running node into SQLite.

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use crate::support::node::{Node, flow};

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
    let node = Node::running(&csv_flow(upstream.tcp(), csv, json!({ "n": "/n" }))).await;
    assert_eq!(node.rows("n", 6).await, ["1", "2", "# 2 rows", "<html>", "</html>", "3"]);
    assert_eq!(upstream.requests(), ["FROM 0\n", "FROM 2\n", "FROM 2\n"]);
}
