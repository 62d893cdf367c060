//! Tests of `[notify.NAME]`.

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::{port::free_address, upstream::Upstream};

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    node::{Node, flow},
    person::{says, write},
    receiver::{Accepted, receiver},
};

async fn messages(accepted: &Accepted, count: usize) -> Vec<Value> {
    until(&format!("{count} messages have arrived"), TIMEOUT, async || accepted.lock().unwrap().len() >= count).await;
    accepted.lock().unwrap().iter().map(|body| serde_json::from_str(body).expect("JSON")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_of_a_thousand_flows_is_one_message_and_a_new_coordinator_does_not_repeat_it() {
    const FLOWS: usize = 1000;
    let (webhook, accepted) = receiver(|number, _| if number == 0 { "500 Internal Server Error" } else { "200 OK" });
    let bed = &mut Bed::without_nodes(&[], &FeedPlan::new(FLOWS));
    let config = write(bed, "notify.toml", format!("[notify.ops]\nurl = {:?}\nafter = \"15s\"", webhook.url("http")));
    for _ in 0..3 {
        let node = bed.plan("all");
        bed.fleet.plan_mut(node).extra.extend(["--config".to_owned(), config.clone()]);
        bed.start(node).await;
    }
    bed.fleet.voters(3, TIMEOUT).await.expect("all servers vote");
    let broken = |feed| {
        let mut document = bed.document(feed);
        document["source"] = json!({ "tcp": { "address": "127.0.0.1:1", "hello": "{feed}" } });
        document["labels"] = json!({ "customer": "acme" });
        document
    };
    let documents = Vec::from_iter((0..FLOWS).map(broken));
    bed.api().apply(&documents).await.expect("the flows are applied");
    let first = messages(&accepted, 1).await.remove(0);
    figure(&first["text"]);
    // The flows start gradually. Those that fail later join the incident, as the count of its recovery shows.
    assert_eq!(first["status"], "firing", "{first}");

    let api = bed.api();
    let name = api.cluster().await.expect("the cluster").coordinator.expect("a coordinator");
    let coordinator = bed.fleet.number(&name).expect("a node");
    bed.end(coordinator, rustix::process::Signal::TERM).await;
    let api = bed.api();
    let successor = async || api.cluster().await.is_ok_and(|it| it.coordinator.is_some_and(|it| it != name));
    until("another node is the coordinator", TIMEOUT, successor).await;
    let is_old = async || api.flow("f000").await.is_ok_and(|it| it["down_for_ms"].as_u64() > Some(45_000));
    until("the successor has seen the problem for longer than `after`", TIMEOUT, is_old).await;
    let have_joined = async || {
        let page: Value = api.get(&format!("/v1/flows?limit={FLOWS}")).await.unwrap_or_default();
        let flows = page["flows"].as_array().into_iter().flatten();
        flows.filter(|it| it["down_for_ms"].as_u64() > Some(30_000)).count() == FLOWS
    };
    until("the flows that started last have joined the incident", TIMEOUT, have_joined).await;

    says(bed, "flow suspend --label customer=acme", 0, "");
    let all = messages(&accepted, 2).await;
    let summary = Value::from_iter(all.iter().map(|it| json!([it["status"], it["incident"], it["count"]])));
    assert_eq!(summary, json!([["firing", 1, first["count"]], ["resolved", 1, FLOWS]]));
}

#[tokio::test]
async fn a_customers_webhook_gets_only_its_own_flows_and_their_text_stays_text() {
    let (webhook, accepted) = receiver(|_, _| "200 OK");
    let config = "[notify.acme]\nurl = { env = \"HOOK\" }\nafter = \"2s\"\nlabels = { customer = \"acme\" }";
    let node = Node::start_with(&[("HOOK", &webhook.url("http"))], config).await;
    let address = free_address().to_string();
    for (id, customer) in [("other", "globex"), ("f", "acme")] {
        let mut document = flow(json!({ "tcp": { "address": address } }), json!({}), json!({ "seq": "/seq" }));
        document["id"] = json!(id);
        document["labels"] =
            json!({ "customer": customer, "site": "<!channel> <http://a.example|*b*> &amp; @everyone" });
        node.apply(&document).await;
    }
    let first = messages(&accepted, 1).await.remove(0);
    let text = first["text"].as_str().expect("a text");
    assert!(
        text.contains("site=&lt;!channel&gt; &lt;http[:]//a[.]example|*b*&gt; &amp;amp; [@]everyone")
            && !text.contains('<'),
        "{text}"
    );
    assert_eq!(
        [&first["mrkdwn"], &first["count"], &first["reason"]["code"]],
        [&json!(false), &json!(1), &json!("source_unreachable")]
    );

    let _upstream = Upstream::start_at(&address, |mut client| client.send("{\"seq\":1}\n").wait());
    let all = messages(&accepted, 2).await;
    assert!(all[1]["status"] == "resolved" && !json!(all).to_string().contains("globex"), "{all:?}");

    // An error of the sink can concern other customers, and so can the labels of a flow that has changed hands.
    let mut document = flow(json!({ "tcp": { "address": address } }), json!({}), json!({ "seq": "/seq" }));
    document["labels"] = json!({ "customer": "acme" });
    document["sink"] = json!({ "postgres": { "url": { "env": "globex_url" }, "table": "t" } });
    node.apply(&document).await;
    messages(&accepted, 3).await;
    document["labels"] = json!({ "customer": "globex" });
    node.apply(&document).await;
    let all = messages(&accepted, 4).await;
    assert!(all[3]["status"] == "resolved" && !json!(all).to_string().contains("globex"), "{all:?}");
}
