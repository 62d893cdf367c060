//! Tests that a catalog's history says who has done what and why, and that it outlives the node and the cluster.

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::json;
use tenure_fleet::process::NodePlan;
use tenure_testbed::{port::free_address, upstream::Upstream};

use super::one_node::{apply, catalog, history, json_of, prints, shows};
use crate::support::{
    node::{Node, ingest, program, records},
    person::MARKER,
};

const OLD_SECRET: &str = "oooooooooooooooooooooooooooooooo";
const NEW_SECRET: &str = "nnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnn";

/// Makes the node's later commands use a new API token with this name.
fn act_as(node: &mut Node, name: &str) {
    let output = prints(node, &format!("token {name}"), 0, &[]);
    let token = output.lines().find(|line| line.starts_with("tenure1.")).expect("a token");
    node.plan.env.push(("TENURE_TOKEN".to_owned(), token.to_owned()));
}

#[tokio::test]
async fn the_history_names_the_token_and_the_note_of_each_request() {
    let upstream = Upstream::sending(records(1..4) + "not JSON\n");
    // This node provides a directory and the command line. The catalog runs on a second node, which requires API tokens
    // because Tenure treats an IPv4-mapped loopback address as a public address.
    let mut node = Node::start().await;
    node.plan.env.push(("TENURE_SECRET".to_owned(), OLD_SECRET.to_owned()));
    let [api, peer] = [(); 2].map(|()| free_address());
    let protected = NodePlan {
        api: SocketAddr::from((Ipv4Addr::LOCALHOST.to_ipv6_mapped(), api.port())),
        peer,
        data: node.path("protected"),
        extra: vec!["--advertise".to_owned(), "127.0.0.1".to_owned()],
        ..node.plan.clone()
    };
    let _protected = protected.start().expect("the node starts");
    node.plan.env.push(("TENURE_SERVER".to_owned(), format!("https://{api}")));

    act_as(&mut node, "ann");
    node.write("c.json", catalog(&node, upstream.tcp(), &["acme", "acme"]).to_string());
    node.until("the catalog is applied", async || node.cli("apply -f c.json --note launch").0 == 0).await;
    node.until("both flows have rejected a record", async || node.rejected().len() >= 2).await;
    act_as(&mut node, "bob");
    prints(&node, "flow rejected f000 --replay --yes --note retry", 0, &[]);
    prints(&node, "flow seek f001 1 --yes --note rewind", 0, &[]);
    act_as(&mut node, "eve");
    prints(&node, "flow suspend -l customer=acme --note unpaid", 0, &[]);

    let expected = json!([
        ["suspended", "eve", "unpaid"],
        ["seek", "bob", "rewind"],
        ["replay", "bob", "retry"],
        ["applied", "ann", "launch"],
    ]);
    assert_eq!(history(&node, &["action", "by", "note"]), expected);
    assert_eq!(history(&node, &["flows"])[0][0]["count"], 2);
    prints(&node, "catalog history c", 0, &["bob", "seek to position 1: f001", "note: rewind"]);
    prints(&node, "flow why f000", 0, &["suspended by eve: unpaid"]);
    prints(&node, "flow show f000", 0, &["replay of rejected records by bob: retry"]);
}

#[tokio::test]
async fn a_note_cannot_control_the_terminal_or_exceed_200_characters() {
    const NOTE: &str = "\x1b[2J\u{9b}1m\u{202e}&by=x#%41+ü";
    let node = Node::start().await;
    let mut catalog = catalog(&node, ingest(), &["acme"]);
    apply(&node, &catalog, &format!("--note {NOTE}"));
    prints(&node, &format!("flow suspend -l customer=acme --hold --note {NOTE}"), 0, &[]);
    for line in ["catalog history c", "flow holds", "flow why f000", "flow show f000"] {
        let text = prints(&node, line, 0, &[r"\u{1b}[2J\u{9b}1m\u{202e}&by=x#%41+ü"]);
        let json = prints(&node, &format!("{line} --output json"), 0, &[r"\u001b[2J\u009b1m\u202e"]);
        assert!(!(text + &json).contains(['\x1b', '\u{9b}', '\u{202e}']), "tenure {line}");
    }

    let (longest, too_long) = ("ü".repeat(200), "ü".repeat(201));
    catalog["every"] = json!("2s");
    node.write("c.json", catalog.to_string());
    for line in ["apply -f c.json", "catalog pause c", "flow resume f000", "flow resume -l customer=acme"] {
        prints(&node, &format!("{line} --note {too_long}"), 2, &["the note has 201 characters; shorten it to 200"]);
    }
    prints(&node, &format!("catalog pause c --note {longest}"), 0, &[]);
    let expected = json!([["rollout_paused", longest], ["suspended", NOTE], ["applied", NOTE]]);
    assert_eq!(history(&node, &["action", "note"]), expected);
}

#[tokio::test]
async fn the_history_a_pause_and_a_hold_survive_a_restart_and_an_import_into_another_cluster() {
    let upstream = Upstream::start(|mut client| {
        client.line();
        client.wait();
    });
    let mut old = Node::start_with(&[("TENURE_SECRET", OLD_SECRET)], "").await;
    // The hold keeps the flow from ever connecting to the upstream from this cluster.
    prints(&old, "flow suspend -l customer=acme --hold --note migration", 0, &[]);
    let source = json!({ "tcp": { "address": upstream.address.to_string(), "hello": "AUTH {key}\n" } });
    let mut catalog = catalog(&old, source, &["acme"]);
    // In the end, only the earlier version has a secret, because a list is never sealed.
    for (version, key) in [(1, json!({ "value": MARKER })), (2, json!(["public"]))] {
        catalog["flow"]["params"]["key"] = key;
        apply(&old, &catalog, &format!("--note version-{version}"));
        shows(&old, "catalogs/c", json!({ "version": version, "flows": 1, "rollout": null })).await;
    }
    prints(&old, "catalog pause c --note migration", 0, &[]);
    let actions = json!([["rollout_paused"], ["rollout_finished"], ["applied"], ["held"], ["applied"]]);
    assert_eq!(history(&old, &["action"]), actions);
    let (entries, holds) = (json_of(&old, "catalog history c"), json_of(&old, "flow holds"));
    assert_eq!(holds["holds"][0]["labels"], json!({ "customer": "acme" }));
    let assert_intact = async |node: &Node| {
        shows(node, "catalogs/c", json!({ "version": 2, "paused": true })).await;
        shows(node, "catalogs/c/history", entries.clone()).await;
        assert_eq!(json_of(node, "flow holds"), holds);
    };

    old.restart_as(program()).await;
    assert_intact(&old).await;

    prints(&old, "cluster export -f export.json", 0, &["1 catalog"]);
    let export = std::fs::read_to_string(old.path("export.json")).expect("the export");
    assert!(!export.contains(MARKER));
    let new = Node::start_with(&[("TENURE_SECRET", NEW_SECRET)], "").await;
    new.write("export.json", export);
    new.write("old-secret", OLD_SECRET);
    prints(&new, "cluster import -f export.json --old-secret-file old-secret", 0, &[]);
    assert_intact(&new).await;

    prints(&new, "catalog rollback c", 0, &["c is returning to version 1"]);
    prints(&new, "flow resume -l customer=acme", 0, &["hold released"]);
    new.until("the flow connects", async || !upstream.requests().is_empty()).await;
    assert_eq!(upstream.requests()[0], format!("AUTH {MARKER}\n"));
}
