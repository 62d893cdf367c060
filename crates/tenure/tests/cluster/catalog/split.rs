//! A catalog that divides a customer's symbols among several connections.

use serde_json::json;
use tenure_testbed::upstream::Upstream;

use super::one_node::{apply, prints, shows};
use crate::support::node::{Node, flow, increasing};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flows_of_a_split_list_keep_their_symbols_and_positions_through_changes() {
    let upstream = Upstream::start(|mut client| {
        client.line();
        client.send("{\"seq\":7}\n").wait();
    });
    let node = Node::start().await;
    let write = |symbols: &[&str]| node.write("rows.json", json!([{ "slug": "acme", "symbols": symbols }]).to_string());
    write(&["B", "C", "D", "E", "F"]);
    let source = json!({ "tcp": { "address": upstream.address.to_string(), "hello": "[{symbols},{position|0}]\n" } });
    let mut template = flow(source, increasing(), json!({ "seq": "/seq" }));
    template["id"] = json!("${slug}");
    template["params"] = json!({ "symbols": "${symbols}", "other": ["x"] });
    let mut catalog = json!({
        "catalog": "c", "from": { "file": { "path": node.path("rows.json") } }, "every": "1s", "flow": template,
        "split": { "param": "symbols", "max": 2 },
    });
    apply(&node, &catalog, "");
    node.rows("seq", 3).await;
    let mut first = upstream.requests();
    first.sort();
    assert_eq!(first, ["[[\"B\",\"C\"],0]\n", "[[\"D\",\"E\"],0]\n", "[[\"F\"],0]\n"]);

    write(&["A", "F", "E", "D", "C", "B"]);
    node.until("a flow has reconnected", async || upstream.requests().len() > 3).await;
    shows(&node, "catalogs/c", json!({ "flows": 3, "running": 3, "to_change": 0 })).await;
    assert_eq!(upstream.requests()[3..], ["[[\"F\",\"A\"],7]\n"]);
    assert_eq!(node.api.flow("acme.part3").await.unwrap()["spec"]["params"]["symbols"], json!(["F", "A"]));
    prints(&node, "try document.json --id acme.part4", 3, &["the flows are acme, acme.part2, acme.part3"]);

    catalog["split"]["param"] = json!("other");
    node.write("document.json", catalog.to_string());
    let (code, output) = node.cli("apply -f document.json");
    assert!(code != 0 && output.contains("cannot change split.param"), "{output}");

    // Without `split`, the other flows are due for removal, but the pause keeps the first from getting their symbols.
    prints(&node, "catalog pause c", 0, &[]);
    catalog["split"] = json!(null);
    catalog["removals"] = json!({ "after": "1s" });
    apply(&node, &catalog, "");
    for _ in 0..5 {
        prints(&node, "catalog read c", 0, &[]);
    }
    let view = shows(&node, "catalogs/c", json!({ "flows": 3, "running": 3, "missing": 2 })).await;
    assert_eq!(view["missing_rows"][0]["due_in_ms"], 0, "{view}");
    prints(&node, "catalog resume c", 0, &[]);
    shows(&node, "catalogs/c", json!({ "flows": 1, "running": 1 })).await;
    let all = "[[\"A\",\"F\",\"E\",\"D\",\"C\",\"B\"],7]\n";
    node.until("one flow has all symbols", async || upstream.requests()[4..] == [all]).await;
}
