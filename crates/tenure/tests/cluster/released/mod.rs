//! Earlier releases beside this one: their nodes, their command line, and the data that they left in servers.

mod command_line;
mod idle_flows;
mod journal;
mod release_0_1_0;
mod release_0_2_0;
mod release_0_3_0;
#[cfg(all(feature = "kafka", feature = "mqtt", feature = "nats"))]
mod stored_positions;
#[cfg(all(feature = "mysql", feature = "s3"))]
mod stored_sinks;
mod upgrade;

use reqwest::Method;
use serde_json::json;
use tenure_fleet::client::CallError;

use crate::support::cluster::{Bed, PATIENCE, until};

async fn asked_to_move(bed: &Bed, by: usize, flow: &str, to: usize) -> Result<String, CallError> {
    let body = json!({ "to": bed.fleet.name(to) }).to_string();
    bed.fleet.api(by).call(Method::POST, &format!("/v1/flows/{flow}/move"), Some(("application/json", body))).await
}

async fn runs_on(bed: &mut Bed, flow: &str, node: usize) {
    let (api, name) = (bed.api(), bed.fleet.name(node).to_owned());
    until(&format!("{flow} runs on {name}"), PATIENCE, || async {
        api.flow(flow).await.is_ok_and(|flow| flow["state"] == "running" && flow["node"] == *name)
    })
    .await;
}
