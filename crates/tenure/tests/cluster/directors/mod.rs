//! Tests of directors that run as real processes. These tests print the times that they measure but do not assert
//! limits on them, because the simulator checks those limits.

mod access;
mod advertise;
mod manual;
mod nodes;
mod pelicanfs;
mod redirects;
mod roles;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use axum::{Router, http::StatusCode};
use serde_json::json;
use tenure_testbed::size::size;
use tokio::{net::TcpListener, time::sleep};

use crate::support::{
    cluster::{self, TIMEOUT, figure, until},
    federation::{Federation, ad},
};

/// Serves `router` until the test ends, and returns its URL.
async fn serve(router: Router) -> String {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", port.local_addr().unwrap());
    tokio::spawn(axum::serve(port, router).into_future());
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn a_director_needs_only_one_configured_url_to_discover_all_other_directors() {
    let mut all = Federation::planned(3);
    let alias = |url: &String| url.replace("127.0.0.1", "localhost");
    let metadata = json!({ "director_advertise_endpoints": [all.urls[1]], "jwks_uri": "" }).to_string();
    let site = serve(Router::new().fallback(move || std::future::ready(metadata.clone()))).await;
    all.set(0, "TENURE_DIRECTORS", alias(&all.urls[0]));
    all.set(1, "TENURE_DIRECTORS", alias(&all.urls[0]));
    all.set(2, "TENURE_DIRECTORS", site + "/.well-known/pelican-configuration");
    let all = all.started().await;
    all.all_have("settled", 1).await;
    let rates = futures_util::future::join_all((0..3).map(async |n| {
        let (start, before) = (Instant::now(), all.metric(n, "questions_total").await);
        until("the director has sent 20 more sync requests", TIMEOUT, async || {
            all.metric(n, "questions_total").await >= before + 20.0
        })
        .await;
        assert_eq!(all.ask(n, "/v1/directors").await.matches("url").count(), 3);
        20.0 / start.elapsed().as_secs_f64()
    }))
    .await;
    assert!(rates.iter().all(|rate| *rate < 2.6), "{rates:?}");
    assert!(all.ask(0, "/nothing").await.starts_with("404"));
    // This check needs a director that has finished its warm-up, and would otherwise have to wait for one again.
    roles::assert_a_path_with_only_caches_accepts_only_reads(&all).await;
    figure(format!("sync requests a second: {rates:.1?}\n{}", all.tenure("director ls")));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_advertisement_is_relayed_between_two_directors_that_cannot_reach_each_other() {
    let mut all = Federation::planned(3);
    // Cut the first and third directors off from each other. Each advertises the address of a proxy that forwards only
    // the second director's requests.
    for n in [0, 2] {
        let (http, behind, second) = (all.http.clone(), format!("{}/v1/sync", all.urls[n]), all.urls[1].clone());
        let filter = move |request: String| {
            let call = request.contains(&second).then(|| http.post(&behind).body(request).send());
            async { async { call?.await.ok()?.bytes().await.ok() }.await.ok_or(StatusCode::BAD_GATEWAY) }
        };
        all.set(n, "TENURE_ADVERTISE", serve(Router::new().fallback(filter)).await);
    }
    (0..3).for_each(|n| all.set(n, "TENURE_DIRECTORS", all.urls[1].clone()));
    let all = all.started().await;
    all.advertise(0, "files", &ad("files", "/data")).await;
    let took = all.all_say("/data/a%20b?c=%2f", "307 http://files.example/data/a%20b?c=%2f").await;
    until("the third director logs a blocked request", TIMEOUT, async || {
        all.fleet.plan_of(2).last_words(99).contains("502")
    })
    .await;
    figure(format!("the third redirects after {took:.1?}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn restarting_the_directors_never_causes_a_404_or_a_wrong_redirect() {
    let (mut all, services) = (Federation::planned(3).started().await, size(1_000, 10_000));
    let mut callers = all.simulate_services(services);
    all.all_have("offered", services).await;
    all.all_have("settled", 1).await;
    // Count the responses by HTTP status. The placeholder status 0 means that no director was listening. Status 1 means
    // a redirect to the wrong URL.
    let seen = Arc::new(Mutex::new(BTreeMap::<u16, u64>::new()));
    let (urls, http, notes) = (all.urls.clone(), all.http.clone(), Arc::clone(&seen));
    callers.spawn(async move {
        for n in (0..services).cycle().step_by(7) {
            let mut status = 0;
            for url in urls.iter().cycle().skip(n % 3).take(3) {
                let Ok(response) = http.get(format!("{url}/data/{n}/a")).send().await else { continue };
                let is_right = response
                    .headers()
                    .get("location")
                    .is_none_or(|to| *to == format!("http://s{n}.example/data/{n}/a"));
                status = if is_right { response.status().as_u16() } else { 1 };
                drop(response.bytes().await);
                break;
            }
            *notes.lock().unwrap().entry(status).or_default() += 1;
        }
    });
    let request_count = || seen.lock().unwrap().values().sum::<u64>();
    let mut back = Vec::new();
    for n in 0..3 {
        back.push(all.restart(n).await);
        let before = request_count();
        until("the client has sent 1,000 more requests", TIMEOUT, async || request_count() > before + 1000).await;
    }
    let one_by_one = std::mem::take(&mut *seen.lock().unwrap());
    figure(format!("{services} services; each director listened again after {back:.2?}; responses {one_by_one:?}"));
    assert!(one_by_one.keys().eq(&[307]));

    all.restart_all().await;
    let start = Instant::now();
    all.all_have("offered", services).await;
    let took = start.elapsed();
    all.all_have("settled", 1).await;
    let at_once = seen.lock().unwrap().clone();
    figure(format!("all at once: complete after {took:.1?}; responses {at_once:?}"));
    assert!(at_once.keys().all(|status| [0, 307, 503].contains(status)));
}

#[tokio::test(flavor = "multi_thread")]
async fn all_directors_choose_the_same_process_when_two_advertise_the_same_name() {
    let all = Federation::planned(3).started().await;
    let process = |host: &str, started: u64| json!({ "url": format!("http://{host}.example"), "serves": ["/data"], "instance": host, "started": started });
    let (ahead, behind) = (process("ahead", 1_800_003_600_000), process("behind", 1_800_000_000_000));
    tokio::join!(all.advertise(0, "files", &ahead), all.advertise(2, "files", &behind));
    all.all_say("/data", "307 http://ahead.example/data").await;
    for n in 0..3 {
        let refused = all.advertise(n, "files", &behind).await;
        assert!(refused.starts_with("409") && refused.contains("name_taken"), "{refused}");
    }
    figure(format!("all three: {}; the other process: 409 name_taken", all.ask(2, "/data").await));
    all.advertise(2, "mirror", &behind).await;
    all.all_say("/data", ".example/data>; rel=duplicate; pri=2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_is_reported_as_unavailable_after_its_advertisement_expires() {
    let all = Federation::planned(2).started().await;
    let start = Instant::now();
    all.advertise(0, "files", &json!({ "url": "http://files.example", "serves": ["/data"], "ttl": "10s" })).await;
    all.all_say("/data", "307").await;
    all.all_say("/data", "files serves this path but is unavailable: last advertised").await;
    assert!(start.elapsed() >= Duration::from_secs(10) && all.tenure("director ads").contains("silent"));
    figure(format!("307, and after {:.1?}: {}", start.elapsed(), all.ask(1, "/data").await));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_service_downtime_survives_a_restart_of_all_directors() {
    let mut all = Federation::planned(3).started().await;
    all.advertise(0, "files", &ad("files", "/data")).await;
    figure(all.tenure("director downtime files --for 2h --reason disks"));
    figure(format!("known at all after {:.1?}", all.all_say("/data", "min: disks").await));
    all.restart_all().await;
    all.all_say("/v1/ads", "min: disks").await;
    // The service has not advertised since the restart.
    for n in 0..3 {
        let response = all.ask(n, "/data/a").await;
        assert!(response.starts_with("503") && response.contains("min: disks"), "{response}");
    }
    all.advertise(1, "files", &ad("files", "/data")).await;
    all.all_say("/data", "min: disks").await;

    all.processes[0] = None;
    figure(all.tenure("director downtime files --end"));
    all.restart_all().await;
    all.all_have("directors", 3).await;
    sleep(cluster::OBSERVATION_PERIOD).await;
    all.advertise(0, "files", &ad("files", "/data")).await;
    all.all_say("/data", "307").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_advertisement_is_rejected_with_an_explanation() {
    let all = Federation::planned(1).started().await;
    for (field, value, words) in [
        ("tll", json!("1m"), "unknown field"),
        ("role", json!("mirror"), "write origin or cache"),
        ("ttl", json!(30), "write 30s"),
        ("ttl", json!("1h"), "not between 10s and 10m"),
        ("url", json!("files:9000"), "is not a valid URL"),
        ("url", json!(all.urls[0]), "redirect loop"),
        ("serves", json!(["/v1/x"]), "/v1 is reserved for the directors"),
    ] {
        let mut wrong = ad("files", "/data");
        wrong[field] = value;
        let response = all.advertise(0, "files", &wrong).await;
        assert!(response.starts_with("422") && response.contains(words), "{response}");
    }
}
