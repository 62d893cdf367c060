//! One transfer between the two participants: how to drive it through EDC, and what the consumer has received.

use std::time::Duration;

use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::{
    control_plane::{Side, Signalling, text},
    dataspace::{Dataspace, RECEIVER_KEY, ROWS},
    rig::{
        self, NAMESPACE,
        endpoints::{self, Endpoints, FILE_TYPE, SOURCE_KEY},
    },
};

/// The size of an `HttpData` asset.
const FILE_BYTES: u64 = 20_000_000;
/// The states in which EDC keeps a transfer that has ended. EDC 0.15.1 uses the last one for every end at the provider.
const FINAL_STATES: [&str; 3] = ["COMPLETED", "TERMINATED", "DEPROVISIONED"];

/// A kind of transfer to test.
#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) profile: &'static str,
    /// Whether the source reaches its end. Otherwise the transfer is terminated.
    pub(super) is_finite: bool,
    /// The side that suspends, resumes and terminates the transfer.
    pub(super) driver: Side,
}

impl Case {
    fn is_file(&self) -> bool {
        self.profile.starts_with("HttpData")
    }

    fn is_pull(&self) -> bool {
        self.profile.ends_with("PULL")
    }
}

pub(super) struct Transfer {
    pub(super) case: Case,
    /// The name of the asset, of its source and of its receiver.
    pub(super) name: String,
    provider_id: String,
    consumer_id: String,
}

impl Transfer {
    /// Creates an asset, negotiates a contract for it, and requests a transfer. `changes` overrides properties of the
    /// asset's address.
    pub(super) async fn request(space: &Dataspace, name: String, case: Case, changes: &[(&str, &str)]) -> Transfer {
        let url = &space.endpoints.url;
        let mut address = match case.is_file() {
            true => json!({
                "name": name, "baseUrl": format!("{url}/file"), "path": name, "queryParams": format!("bytes={FILE_BYTES}"),
                "authKey": SOURCE_KEY.0, "authCode": SOURCE_KEY.1, "proxyPath": "false",
            }),
            // EDC requires a `baseUrl`, although a record profile names its own source.
            false => json!({ "baseUrl": url, "topic": name }),
        };
        changes.iter().for_each(|(property, value)| address[property] = (*value).into());
        space.provider.add_asset(&name, address).await;
        let transfer = Transfer::of_asset(space, name, case).await;
        if transfer.is_fetched_by_test(space) {
            tokio::spawn(fetch(space.endpoints.clone(), transfer.name.clone()));
        }
        transfer
    }

    /// Negotiates a contract for an existing asset, and requests a transfer.
    pub(super) async fn of_asset(space: &Dataspace, name: String, case: Case) -> Transfer {
        let url = &space.endpoints.url;
        let mut request = json!({ "contractId": space.consumer.negotiate(&name).await, "transferType": case.profile });
        if space.api == Signalling::Legacy && case.is_pull() {
            let events = json!({ "uri": format!("{url}/in/started/{name}"), "events": ["transfer.process.started"] });
            request["callbackAddresses"] = json!([events]);
        } else if space.api == Signalling::Legacy {
            request["dataDestination"] = json!({
                "type": "HttpData", "baseUrl": format!("{url}/in"), "path": name,
                "authKey": RECEIVER_KEY.0, "authCode": RECEIVER_KEY.1,
            });
        }
        let consumer_id =
            text(&space.consumer.post_for_provider("transferprocesses", "TransferRequest", request).await["@id"]);
        let provider_id = space.provider.transfer_for(&consumer_id).await;
        Transfer { case, name, provider_id, consumer_id }
    }

    pub(super) fn id(&self, side: Side) -> &str {
        match side {
            Side::Provider => &self.provider_id,
            Side::Consumer => &self.consumer_id,
        }
    }

    /// Whether Tenure runs a flow for this transfer on a side that has a Tenure cluster.
    pub(super) fn has_flow(&self, side: Side) -> bool {
        side == Side::Provider || self.case.profile != "HttpData-PUSH"
    }

    /// Whether the test is the consumer's reader. No control plane learns that such a transfer is complete.
    pub(super) fn is_fetched_by_test(&self, space: &Dataspace) -> bool {
        space.api == Signalling::Legacy && self.case.is_pull()
    }

    /// Asks the driver's control plane to `suspend`, `resume` or `terminate` the transfer.
    pub(super) async fn send(&self, space: &Dataspace, verb: &str) {
        let (edc, id) = (space.control_plane(self.case.driver), self.id(self.case.driver));
        let (path, reason) = (format!("transferprocesses/{id}/{verb}"), json!({ "reason": "requested by the test" }));
        match verb {
            "suspend" => edc.post(&path, "SuspendTransfer", reason).await,
            "terminate" => edc.post(&path, "TerminateTransfer", reason).await,
            _ => edc.call(Method::POST, &path, None).await,
        };
    }

    /// Waits until both control planes have the transfer in the given state. Returns the provider's error detail.
    pub(super) async fn wait_for(&self, space: &Dataspace, state: &str) -> String {
        let mut detail = String::new();
        for side in [Side::Consumer, Side::Provider] {
            let edc = space.control_plane(side);
            let attempt = async || {
                let found = edc.get(&format!("transferprocesses/{}", self.id(side))).await;
                let (actual, detail) = (text(&found["state"]), found["errorDetail"].to_string());
                if actual == state || actual == "DEPROVISIONED" && FINAL_STATES.contains(&state) {
                    return Ok(detail);
                }
                let why =
                    format!("{} is {actual}, not {state}; provider's ID {}; {detail}", self.name, self.provider_id);
                assert!(!FINAL_STATES.contains(&actual.as_str()), "at the {}, {why}", side.name());
                Err(why)
            };
            detail = edc.poll(attempt).await;
        }
        detail
    }

    /// Returns a number that grows whenever the consumer gets data.
    pub(super) fn progress(&self, space: &Dataspace) -> u64 {
        if self.case.is_file() { space.endpoints.bytes(&self.name) } else { self.rows(space).len() as u64 }
    }

    fn rows(&self, space: &Dataspace) -> Vec<u64> {
        match space.api {
            Signalling::Legacy => space.endpoints.rows(&self.name),
            Signalling::Dps => space.stored_rows(&self.name),
        }
    }

    /// Asserts that the endpoint reference of a stopped transfer gives no access, if the test has one.
    pub(super) async fn assert_no_access(&self, space: &Dataspace, state: &str) {
        if self.is_fetched_by_test(space) {
            let request = pull_request(&rig::client(), &space.endpoints, &self.name).expect("an endpoint reference");
            let status = request.send().await.expect("a response").status();
            assert_eq!(status.as_u16(), if state == "SUSPENDED" { 403 } else { 410 }, "{}", self.name);
        }
    }

    /// Checks everything that the consumer has received, and returns a summary.
    pub(super) fn verify(&self, space: &Dataspace) -> String {
        let (name, deliveries) = (&self.name, space.endpoints.deliveries(&self.name));
        let is_pushed_to_test = !self.case.is_pull() && !deliveries.is_empty();
        if is_pushed_to_test {
            assert!(deliveries.iter().all(|it| it.headers[RECEIVER_KEY.0] == RECEIVER_KEY.1), "{name}: the key");
        }
        if self.case.is_file() {
            let kind = format!("{FILE_TYPE}{name}");
            assert!(deliveries.iter().all(|it| it.headers["content-type"] == kind), "{name}: the content type");
            // An attempt that was interrupted must not look like a complete file to the receiver.
            let mut checksums = Vec::from_iter(deliveries.iter().filter_map(|it| it.checksum.clone()));
            checksums.dedup();
            assert_eq!(
                checksums,
                Vec::from_iter(self.case.is_finite.then(|| endpoints::checksum(FILE_BYTES))),
                "{name}"
            );
            let outcome = if self.case.is_finite { "same checksum and content type" } else { "never looked complete" };
            return format!("{outcome}; {} attempts", deliveries.len());
        }
        let mut rows = self.rows(space);
        let received = rows.len();
        rows.sort_unstable();
        rows.dedup();
        let expected = if self.case.is_finite { ROWS } else { rows.len() as u64 };
        assert!(rows.iter().copied().eq(1..=expected), "{name}: {} records, up to {:?}", rows.len(), rows.last());
        // A provider pushes at least once. Only a consumer that keeps the position gets each record exactly once.
        let repeated = received - rows.len();
        assert!(repeated == 0 || is_pushed_to_test, "{name}: {repeated} records are repeated");
        format!("{expected} records, 0 missing, {repeated} repeated")
    }
}

/// Returns the URL and the token in the latest endpoint reference that the consumer's control plane has announced.
pub(super) fn endpoint_reference(endpoints: &Endpoints, name: &str) -> Option<(String, String)> {
    let event = endpoints.deliveries(&format!("started/{name}")).into_iter().rfind(|it| it.checksum.is_some())?;
    let event: Value = serde_json::from_slice(&event.text).expect("JSON");
    let property = |name| text(&event["payload"]["dataAddress"]["properties"][format!("{NAMESPACE}{name}")]);
    Some((property("endpoint"), property("authorization")))
}

fn pull_request(http: &reqwest::Client, endpoints: &Endpoints, name: &str) -> Option<RequestBuilder> {
    endpoint_reference(endpoints, name).map(|(url, token)| http.get(url).header("authorization", token))
}

/// Acts as the consumer's application. Reads from the provider, and resumes after every error, until the data ends.
async fn fetch(endpoints: Endpoints, name: String) {
    let http = rig::client();
    loop {
        if let Some(mut request) = pull_request(&http, &endpoints, &name) {
            if let Some(position) = endpoints.rows(&name).last() {
                request = request.header("last-event-id", *position);
            }
            if let Ok(response) = request.send().await.and_then(reqwest::Response::error_for_status)
                && endpoints.record(&name, response.headers().clone(), response.bytes_stream()).await
            {
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
