//! A proxy between the driver and DynamoDB Local. It injects the failures that only the real service produces, such as
//! throttling.

use std::sync::{Arc, Mutex};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
    http::{StatusCode, header::CONTENT_LENGTH},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};

/// A fault to inject into a request.
pub(crate) enum Fault {
    /// Reject the request with this response body, without forwarding it.
    Reject(Value),
    /// Forward the request, then break the connection before the response arrives.
    LoseResponse,
    /// Process only this many of the requests in a batch.
    Process(usize),
}

/// A fault-injecting proxy in front of DynamoDB Local.
pub(crate) struct FaultyDynamoDb {
    pub(crate) url: String,
    faults: Arc<Mutex<Vec<(&'static str, Fault)>>>,
}

impl FaultyDynamoDb {
    pub(crate) async fn start(server: &str) -> FaultyDynamoDb {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let faults: Arc<Mutex<Vec<(&'static str, Fault)>>> = Arc::default();
        let (waiting, server, http) = (Arc::clone(&faults), server.to_owned(), super::http());
        let app = Router::new().fallback(async move |request: Request| {
            let target = request.headers()["x-amz-target"].to_str().unwrap().to_owned();
            let fault = {
                let mut waiting = waiting.lock().unwrap();
                let next = waiting.iter().position(|(operation, _)| target.ends_with(&format!(".{operation}")));
                next.map(|next| waiting.remove(next).1)
            };
            respond(request, fault, &server, &http).await
        });
        tokio::spawn(async move { axum::serve(listener, app).await });
        FaultyDynamoDb { url, faults }
    }

    /// Queues a fault for a request of this operation. Faults for the same operation are injected in the order they
    /// were queued.
    pub(crate) fn next(&self, operation: &'static str, fault: Fault) {
        self.faults.lock().unwrap().push((operation, fault));
    }

    /// Returns the number of faults that have not been injected yet.
    pub(crate) fn waiting(&self) -> usize {
        self.faults.lock().unwrap().len()
    }
}

async fn respond(request: Request, fault: Option<Fault>, server: &str, http: &reqwest::Client) -> Response {
    let (mut parts, body) = request.into_parts();
    // The body may be rewritten, which changes its length.
    parts.headers.remove(CONTENT_LENGTH);
    let mut body: Value = serde_json::from_slice(&to_bytes(body, 1 << 24).await.unwrap()).unwrap();
    let mut left = json!({});
    if let Some(Fault::Process(count)) = &fault {
        for (table, requests) in body["RequestItems"].as_object_mut().unwrap() {
            let requests = requests.as_array_mut().unwrap();
            left[table] = Value::Array(requests.split_off((*count).min(requests.len())));
        }
        if *count == 0 {
            return axum::Json(json!({ "UnprocessedItems": left })).into_response();
        }
    }
    if let Some(Fault::Reject(why)) = fault {
        return (StatusCode::BAD_REQUEST, axum::Json(why)).into_response();
    }
    let call = http.post(server).headers(parts.headers).json(&body).send().await.unwrap();
    let (status, mut response) = (call.status(), call.json::<Value>().await.unwrap());
    match fault {
        Some(Fault::LoseResponse) => {
            let broken = std::io::Error::other("the response was lost");
            return Body::from_stream(futures_util::stream::iter([Err::<String, _>(broken)])).into_response();
        }
        Some(Fault::Process(_)) => response["UnprocessedItems"] = left,
        Some(Fault::Reject(_)) | None => {}
    }
    (status, axum::Json(response)).into_response()
}
