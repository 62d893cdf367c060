//! Tests of the API features that polling clients use: the dashboard and `tenure top`.

use super::*;

fn ids(page: &Value) -> Vec<&str> {
    page["flows"].as_array().unwrap().iter().map(|flow| flow["id"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_list_request_with_a_since_cursor_returns_only_later_changes() {
    let (backend, router) = fixture();
    applied(&router, &["a", "b", "c"]).await;
    let (_, full_list) = call(&router, "GET", "/v1/flows", "").await;
    assert_eq!((ids(&full_list), &full_list["gone"]), (vec!["a", "b", "c"], &Value::Null));
    let since = async |mark: &Value, more: &str| {
        call(&router, "GET", &format!("/v1/flows?since={}{more}", mark.as_str().unwrap()), "").await.1
    };
    let rest = since(&full_list["mark"], "").await;
    assert_eq!((ids(&rest), &rest["gone"]), (vec![], &serde_json::json!([])), "nothing has changed");

    backend.assign("b", "n1", Phase::Held);
    report_status(&backend, "b", HolderStage::Running, None);
    call(&router, "DELETE", "/v1/flows/c", "").await;
    let changed = since(&rest["mark"], "").await;
    assert_eq!((ids(&changed), &changed["gone"]), (vec!["b"], &serde_json::json!(["c"])));
    let narrowed = since(&rest["mark"], "&node=n2").await;
    assert_eq!(
        (ids(&narrowed), &narrowed["gone"]),
        (vec![], &serde_json::json!(["c", "b"])),
        "b does not match the filter"
    );

    for unknown_mark in ["n2:0:1", "old", ""] {
        let everything = since(&unknown_mark.into(), "").await;
        assert_eq!((ids(&everything), &everything["gone"]), (vec!["a", "b"], &Value::Null), "{unknown_mark:?}");
    }
    backend.assign("a", "n1", Phase::Held);
    let much = since(&full_list["mark"], "&limit=1").await;
    assert_eq!((ids(&much).len(), &much["gone"]), (1, &Value::Null), "more flows have changed than fit on a page");
}

#[tokio::test]
async fn the_flow_list_includes_the_condition_and_the_remedy_for_each_flow() {
    let (backend, router) = fixture();
    applied(&router, &["a"]).await;
    backend.assign("a", "n1", Phase::Held);
    report_status(&backend, "a", HolderStage::Waiting, Some(Reason::new(Code::SecretMissing, "PG_URL is not set")));
    let (_, page) = call(&router, "GET", "/v1/flows", "").await;
    let flow = &page["flows"][0];
    assert_eq!((&flow["condition"], &flow["records_per_second"]), (&"needs_you".into(), &5.0.into()));
    assert_eq!((&flow["last_record_age_ms"], &flow["down_for_ms"]), (&110.into(), &1000.into()));
    assert_eq!(flow["reason_for_ms"], 100);
    let reason = &flow["reason"];
    assert_eq!((&reason["title"], &reason["needs_person"]), (&"Secret is missing".into(), &true.into()));
    assert!(reason["remedy"].as_str().unwrap().starts_with("Provide the secret on every node"), "{reason}");
}

#[tokio::test]
async fn only_a_node_that_left_without_a_clean_shutdown_is_listed_as_dead() {
    let (backend, router) = fixture();
    for (name, leaving) in [("n2", false), ("n3", true)] {
        backend.add_node(name);
        let node = backend.read_model().snapshot().records().nodes[&NodeName::new(name).unwrap()].clone();
        let record = tenure_control::store_entry::Node { leaving, ..(*node.value).clone() };
        backend.write(|at| {
            Fact::Node(
                NodeName::new(name).unwrap(),
                Some(tenure_control::cluster_state::Stored::fresh(record.into(), at)),
            )
        });
        backend.write(|_| Fact::Node(NodeName::new(name).unwrap(), None));
    }
    let (_, page) = call(&router, "GET", "/v1/nodes", "").await;
    let names = |list: &str| page[list].as_array().unwrap().iter().map(|node| node["name"].clone()).collect::<Vec<_>>();
    assert_eq!((names("nodes"), names("dead")), (vec!["n1".into()], vec!["n2".into()]));
}

#[tokio::test]
async fn the_root_path_serves_the_dashboard_only_to_clients_that_ask_for_html() {
    let (_, router) = fixture();
    let browser = [("accept", "text/html,application/xhtml+xml;q=0.9,*/*;q=0.8")];
    let page = send_with(&router, "GET", "/", &browser, "").await;
    assert_eq!(page.headers()[header::CONTENT_TYPE], "text/html; charset=utf-8");
    assert!(page.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap().starts_with("default-src 'none'"));
    for program in [&[][..], &[("accept", "*/*")], &[("accept", "application/json")]] {
        let (status, index) = json(send_with(&router, "GET", "/", program, "").await).await;
        assert_eq!((status, index["links"][0].as_str()), (200, Some("/v1/flows")));
    }
    let script = send(&router, "GET", "/dashboard/main.js", "").await;
    assert_eq!(script.headers()[header::CONTENT_TYPE], "text/javascript; charset=utf-8");
    assert_eq!(call(&router, "GET", "/dashboard/secret", "").await.0, 404);
}
