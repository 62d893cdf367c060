//! Tests of origins and caches.

use std::sync::{Arc, Mutex};

use axum::{
    Router,
    http::{Method, Uri},
};
use serde_json::{Value, json};
use tenure_identity::http;

use super::{advertise::start_advertiser, serve};
use crate::support::{
    cluster::{TIMEOUT, figure},
    federation::{Federation, summarise},
};

const FILES: usize = 60;

/// The requests that the services have received, each as the service's name and the method.
pub(super) type Requests = Arc<Mutex<Vec<(&'static str, Method)>>>;

/// Starts a service that records its requests. If it has an `upstream`, it fetches every response from below that URL,
/// like a cache that lacks the file. Otherwise, it responds with the path and the request's body.
pub(super) async fn service(name: &'static str, requests: &Requests, upstream: Option<String>) -> String {
    let (requests, client) = (Arc::clone(requests), http::plain().timeout(TIMEOUT).build().unwrap());
    let respond = move |method: Method, uri: Uri, body: String| {
        requests.lock().unwrap().push((name, method));
        let fetch = upstream.as_ref().map(|upstream| client.get(format!("{upstream}{uri}")).send());
        async move {
            match fetch {
                Some(fetch) => fetch.await.unwrap().text().await.unwrap(),
                None => format!("{} {body}", uri.path()),
            }
        }
    };
    serve(Router::new().fallback(respond)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_reach_the_origin_and_reads_go_through_its_two_caches() {
    let (all, requests) = (Federation::planned(2).started().await, Requests::default());
    let (names, mut advertisers) = (["origin", "cache-1", "cache-2"], Vec::new());
    for (name, option) in names.into_iter().zip(["", " --role cache", " --role cache"]) {
        let upstream = (name != "origin").then(|| format!("{}/api/v1.0/director/origin", all.urls[0]));
        let url = service(name, &requests, upstream).await;
        let line = format!("{name} --url {url} --serves /data --directors {}{option}", all.urls[0]);
        advertisers.push(start_advertiser(&all, &line, ""));
    }
    all.all_have("offered", 3).await;

    let client = http::plain().timeout(TIMEOUT).build().unwrap();
    for (method, query) in [(Method::PUT, ""), (Method::DELETE, ""), (Method::GET, "?directread"), (Method::GET, "")] {
        let body = if method == Method::PUT { "content" } else { "" };
        for file in 0..FILES {
            let request = client.request(method.clone(), format!("{}/data/{file}{query}", all.urls[file % 2]));
            let response = request.body(body).send().await.unwrap();
            assert_eq!(response.text().await.unwrap(), format!("/data/{file} {body}"));
        }
        let received = std::mem::take(&mut *requests.lock().unwrap());
        let [origin, first, second] =
            names.map(|name| received.iter().filter(|it| it.0 == name && it.1 == method).count());
        figure(format!("{FILES} x {method} /data/N{query}: origin {origin}, cache-1 {first}, cache-2 {second}"));
        let is_cached = method == Method::GET && query.is_empty();
        assert_eq!((origin, first + second), (FILES, if is_cached { FILES } else { 0 }));
        assert_eq!(first.min(second) > 0, is_cached);
    }
    let upload = summarise(all.http.put(format!("{}/data/a", all.urls[1])).send().await.unwrap()).await;
    assert_eq!([upload, all.ask(1, "/data/a").await].map(|response| response.matches("pri=").count()), [1, 3]);

    let listed: Value = serde_json::from_str(&all.tenure("director ads --output json")).unwrap();
    assert_eq!([0, 1, 2].map(|n| listed["ads"][n]["role"].as_str()), ["cache", "cache", "origin"].map(Some));
    let table = all.tenure("director ads");
    let roles = Vec::from_iter(table.lines().filter_map(|line| line.split_whitespace().nth(4)));
    assert_eq!(roles, ["ROLE", "cache", "cache", "origin"], "{table}");
}

/// Requires that the first director has finished its warm-up, and knows no origin.
pub(super) async fn assert_a_path_with_only_caches_accepts_only_reads(all: &Federation) {
    all.advertise(0, "cache", &json!({ "url": "http://cache.example", "serves": ["/"], "role": "cache" })).await;
    assert!(all.ask(0, "/a").await.starts_with("307 http://cache.example/a"));
    let upload = summarise(all.http.put(format!("{}/a", all.urls[0])).send().await.unwrap()).await;
    assert!(upload.starts_with("404") && upload.contains("no_origin"), "{upload}");
    assert!(all.ask(0, "/.well-known/pelican-configuration").await.contains("director_endpoint"));
    figure(upload);
}
