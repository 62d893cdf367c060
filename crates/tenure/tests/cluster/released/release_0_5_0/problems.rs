//! Each release shows the problems that the other one reports.

use serde_json::json;

use super::{NEW, OLD, mixed_cluster};
use crate::support::cluster::{TIMEOUT, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_notice_is_shown_by_both_releases_whichever_holds_the_flow() {
    let mut bed = mixed_cluster().await;
    bed.postgres.sql(&bed.url, "CREATE UNLOGGED TABLE scratch (seq bigint)");
    for id in ["a", "b"] {
        let mut document = bed.document(0);
        document["id"] = json!(id);
        document["sink"]["postgres"]["table"] = json!("scratch");
        document["sink"]["postgres"]["columns"] = json!({ "seq": "/seq" });
        bed.api().put(&document).await.expect("the flow is applied");
    }
    // Each node holds one of the flows.
    for id in bed.even().await.keys() {
        for server in [OLD, NEW] {
            until(&format!("server {server} shows the notice of {id}"), TIMEOUT, async || {
                let view = bed.fleet.api(server).flow(id).await.unwrap_or_default();
                view["reason"]["code"] == "notice"
                    && view["reason"]["detail"].as_str().is_some_and(|detail| detail.contains("is unlogged"))
                    && view["problems"][0]["kind"] == "unlogged_table"
            })
            .await;
        }
    }
}
