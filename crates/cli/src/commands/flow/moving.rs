//! `tenure flow move`. The holder of a flow with `continuity` can cancel a move, so the command waits for such moves.

use std::time::Duration;

use serde_json::json;
use tenure_api::views::FlowView;
use tokio::time::{Instant, sleep, timeout_at};

use super::{print_outcome, send_command};
use crate::commands::{
    client::Client,
    failure::{Failure, Failures},
    format::Format,
    show,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time to wait for one move. The holder waits for its target for up to a minute, and then hands over.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Requests all moves first, so that their overlaps run at the same time. A failure does not stop the remaining flows.
pub(super) async fn run(client: &Client, ids: &[String], to: &str) -> Result<(), Failure> {
    let (mut failures, mut overlapping, options) = (Failures::new(client.format), Vec::new(), json!({ "to": to }));
    for id in ids {
        match send_command(client, "move", id, Some(&options)).await {
            Ok(reached) => {
                print_outcome(client.format, "move", &reached)?;
                overlapping.extend(reached.overlaps.then_some((id, reached.revision)));
            }
            Err(failure) => failures.note(id, failure)?,
        }
    }
    for (id, revision) in overlapping {
        match wait(client, id, to, revision).await {
            Ok(()) if client.format == Format::Table => show::line(format!("{id} has moved to {to}"))?,
            Ok(()) => (),
            Err(failure) => failures.note(id, failure)?,
        }
    }
    failures.end()
}

async fn wait(client: &Client, id: &str, to: &str, revision: u64) -> Result<(), Failure> {
    let (deadline, path) = (Instant::now() + MOVE_TIMEOUT, ["v1", "flows", id]);
    while Instant::now() < deadline {
        let Ok(flow) = timeout_at(deadline, client.get::<FlowView>(&path, &[])).await else { break };
        if let Some(outcome) = outcome(&flow?, to, revision) {
            return outcome.map_err(Failure::Failed);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::Failed(format!(
        "the move to {to} has not finished within {}\n  it stays requested; `tenure flow why {id}` shows its progress",
        show::span(MOVE_TIMEOUT)
    )))
}

/// Returns the result of the move that was requested at `revision`, or `None` while it is in progress.
fn outcome(flow: &FlowView, to: &str, revision: u64) -> Option<Result<(), String>> {
    let (line, id) = (&flow.line, &flow.line.id);
    if line.generation < revision {
        return None;
    }
    if line.node.as_deref() == Some(to) {
        return Some(Ok(()));
    }
    if line.desired != "run" {
        return Some(Err(format!("the flow was stopped before it had moved\n  run `tenure flow resume {id}` first")));
    }
    let node = &flow.holder.as_ref().filter(|holder| holder.live && holder.leaving_to.is_none())?.node;
    let continuity = flow.continuity.as_ref();
    if continuity.is_some_and(|continuity| continuity.requested_node.is_some()) {
        return None;
    }
    let Some(cause) = continuity.and_then(|continuity| continuity.cancelled_move.as_ref()) else {
        return Some(Err(format!(
            "the flow is on {node}, because {to} could not take it or another change replaced the request\n  check \
             {to} with `tenure node show {to}`, and repeat the command"
        )));
    };
    let fix = if continuity.is_some_and(|continuity| continuity.connection_limit.is_some()) {
        format!(
            "run `tenure flow restart {id}` and repeat the command. Without the restart, the flow moves without an \
                 overlap and can miss records"
        )
    } else {
        "repeat the command".to_owned()
    };
    Some(Err(format!(
        "{cause}\n  the flow keeps running on {node}. Check that {to} can reach the upstream and that the upstream \
         allows two connections, then {fix}"
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::{super::tests::view, *};

    fn outcome_of(mut changes: Value) -> Option<Result<(), String>> {
        if let Some(continuity) = changes.get_mut("continuity") {
            continuity["waits_for_overlap"] = json!(false);
        }
        outcome(&view(changes), "n3", 5)
    }

    #[test]
    fn a_move_is_in_progress_until_the_flow_is_on_its_target() {
        let leaving = json!({
            "node": "n2", "api": null, "session": 9, "phase": "leaving", "purpose": "run", "leaving_to": "n3", "live": true,
        });
        for changes in [
            json!({ "generation": 4 }),
            json!({ "continuity": { "requested_node": "n3", "cancelled_move": "an earlier move" } }),
            json!({ "holder": leaving }),
            json!({ "holder": null, "node": null }),
        ] {
            assert_eq!(outcome_of(changes.clone()), None, "{changes}");
        }
        assert_eq!(outcome_of(json!({ "node": "n3" })), Some(Ok(())));
    }

    #[test]
    fn a_failed_move_is_reported_with_its_cause_and_a_remedy() {
        let refused = json!({ "cancelled_move": "h:1 refused", "connection_limit": "refuses_second" });
        for (changes, cause, fix) in [
            (json!({ "continuity": { "cancelled_move": "timed out" } }), "timed out", "then repeat the command"),
            (json!({ "continuity": refused }), "h:1 refused", "`tenure flow restart a`"),
            (json!({ "continuity": {} }), "the flow is on n2", "`tenure node show n3`"),
            (json!({ "desired": "suspended" }), "the flow was stopped", "`tenure flow resume a`"),
        ] {
            let text = outcome_of(changes).unwrap().unwrap_err();
            assert!(text.starts_with(cause) && text.contains(fix), "{text}");
        }
    }
}
