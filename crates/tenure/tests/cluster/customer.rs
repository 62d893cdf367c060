//! Tests of the commands that act on all flows of one customer, and of `flow restart --from-start`.

mod max_rate;
mod notify;
mod tokens;
mod usage;

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;

use crate::support::{
    cluster::{Bed, TIMEOUT, until},
    person::{becomes, on_terminal, says, tenure},
};

/// Applies one flow for each customer name, and returns the flows' IDs.
async fn apply<const N: usize>(bed: &mut Bed, customers: [&str; N]) -> [String; N] {
    for (feed, customer) in customers.iter().enumerate() {
        let mut document = bed.document(feed);
        document["labels"] = json!({ "customer": customer });
        bed.api().put(&document).await.expect("the flow is applied");
    }
    std::array::from_fn(|feed| bed.server.name(feed).to_owned())
}

fn listed(bed: &mut Bed, line: &str, field: &str) -> Vec<Value> {
    let (code, text) = tenure(bed, &format!("{line} --output json"));
    assert_eq!(code, 0, "{text}");
    let list: Value = serde_json::from_str(&text).expect("JSON");
    list["flows"].as_array().expect("flows").iter().map(|flow| flow[field].clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_with_a_label_selector_affects_only_the_matching_flows() {
    let bed = &mut Bed::new(1, 1, &FeedPlan::new(4)).await;
    let ids = apply(bed, ["acme", "acme", "acme", "other"]).await;
    let worker = format!("--server {}", bed.fleet.api(1).address());
    says(bed, &format!("flow terminate {}", ids[2]), 0, "terminated");

    says(bed, "flow suspend -l customer=acme --dry-run", 0, "3 flows with customer=acme: 2 to suspend (dry run");
    let skipped = listed(bed, "flow suspend -l customer=acme --dry-run", "skipped");
    assert_eq!(json!(skipped), json!([null, null, "the flow is terminated"]));
    says(bed, "flow suspend -l customer=nobody", 3, "no flow matches customer=nobody");
    says(bed, "flow suspend -l customer=acme -l customer=other", 3, "no flow matches");
    says(bed, "flow suspend --label=", 2, "must have the form key=value");
    says(bed, "flow suspend", 2, "required");
    says(bed, &format!("flow suspend {} -l customer=acme", ids[3]), 2, "cannot be used with");
    assert_eq!(listed(bed, "flow ls", "desired"), ["run", "run", "terminated", "run"]);

    says(bed, &format!("flow suspend -l customer=acme {worker}"), 0, "[2/2]");
    assert_eq!(listed(bed, "flow ls", "state")[..3], ["suspended", "suspended", "terminated"]);
    says(bed, "flow restart -l customer=acme", 0, "0 to restart");
    says(bed, "flow resume -l customer=acme", 0, "2 to resume");
    assert_eq!(listed(bed, "flow ls", "desired"), ["run", "run", "terminated", "run"]);

    let before = listed(bed, "flow ls", "generation");
    says(bed, "flow restart -l customer=acme", 0, "[2/2]");
    let after = listed(bed, "flow ls", "generation");
    assert_eq!(before.iter().zip(&after).map(|(a, b)| a != b).collect::<Vec<_>>(), [true, true, false, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspending_flows_by_label_fails_if_one_of_them_does_not_stop() {
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(2)).await;
    let [good] = apply(bed, ["acme"]).await;
    let mut broken = bed.document(1);
    broken["id"] = json!("broken");
    broken["labels"] = json!({ "customer": "acme" });
    broken["sink"]["postgres"]["url"] = json!({ "file": "nowhere.url" });
    bed.api().put(&broken).await.expect("the flow is applied");
    let api = bed.api();
    until("the flow reports its missing secret", TIMEOUT, || async {
        api.flow("broken").await.is_ok_and(|flow| flow["reason"]["code"] == "secret_missing")
    })
    .await;

    assert_eq!(listed(bed, "flow ls --reason no_node,SECRET_MISSING", "id"), ["broken"]);
    says(bed, "flow ls --reason no_node", 0, "no flows match");
    says(bed, "flow ls --reason secret", 2, "tenure explain --reasons");

    says(bed, "flow suspend -l customer=acme", 1, "flow broken has not stopped");
    becomes(bed, &format!("/v1/flows/{good}"), json!({ "state": "suspended" })).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarting_a_flow_from_the_beginning_asks_for_confirmation_on_a_terminal() {
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(1)).await;
    let [id] = apply(bed, ["acme"]).await;
    let (restart, before) = (format!("flow restart {id} --from-start"), listed(bed, "flow ls", "generation"));
    for (line, typed) in [(&*restart, "\n"), ("flow restart -l customer=acme --from-start", "n\n")] {
        let (code, text) = on_terminal(bed, line, typed);
        assert!(code == 1 && text.contains("stored twice") && text.contains("from the start? [y/N]"), "{text}");
    }
    assert_eq!(listed(bed, "flow ls", "generation"), before);

    let (code, text) = on_terminal(bed, &restart, "y\n");
    assert!(code == 0 && text.contains("is restarting"), "{text}");
    for line in [format!("{restart} --yes"), format!("flow restart {id}")] {
        let (code, text) = on_terminal(bed, &line, "");
        assert!(code == 0 && text.contains("is restarting") && !text.contains("[y/N]"), "{text}");
    }
    says(bed, &restart, 0, "stored twice");
}
