//! Tests of `tenure director advertise`.

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use axum::{Router, http::StatusCode, routing::get};
use rustix::process::Signal;
use serde_json::json;
use tenure_fleet::process::{NodePlan, NodeProcess};

use super::{
    access::{protected, tenure},
    serve,
};
use crate::support::{
    cluster::{TIMEOUT, figure, until},
    federation::{Federation, TENURE},
};

/// Starts `tenure director advertise` with the arguments in `line`. The returned plan gives access to the log.
pub(super) fn start_advertiser(all: &Federation, line: &str, token: &str) -> (NodeProcess, NodePlan) {
    let log = tempfile::NamedTempFile::new_in(all.dir.path()).unwrap().keep().unwrap().1;
    let plan =
        NodePlan { log, env: vec![("TENURE_TOKEN".to_owned(), token.to_owned())], ..all.fleet.plan_of(0).clone() };
    let arguments = ["director", "advertise"].into_iter().chain(line.split(' '));
    (plan.start_with(arguments.map(Into::into).collect()).unwrap(), plan)
}

/// Starts a service whose `/healthz` responds with the returned status.
async fn service(status: u16) -> (String, Arc<AtomicU16>) {
    let status = Arc::new(AtomicU16::new(status));
    let shared = Arc::clone(&status);
    let health = move || std::future::ready(StatusCode::from_u16(shared.load(Ordering::Relaxed)).unwrap());
    (serve(Router::new().route("/healthz", get(health))).await, status)
}

async fn logs(plan: &NodePlan, words: &str) {
    until(words, TIMEOUT, async || plan.last_words(99).contains(words)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn directors_redirect_to_a_service_only_while_its_health_check_passes() {
    let all = Federation::planned(2).started().await;
    let (url, status) = service(503).await;
    let line = format!(
        "files --url {url} --serves /data --health /healthz --health-interval 100ms --ttl 10m --directors {}",
        all.urls[0]
    );
    for signal in [Signal::TERM, Signal::INT] {
        status.store(503, Ordering::Relaxed);
        let (mut process, plan) = start_advertiser(&all, &line, "");
        logs(&plan, "/healthz responded with 503").await;
        assert!(!all.ask(0, "/data").await.starts_with("307"));
        for (health, state) in [(200, "offered"), (500, "unhealthy"), (204, "offered")] {
            status.store(health, Ordering::Relaxed);
            all.all_say("/v1/ads", &format!(r#""state":"{state}""#)).await;
        }
        all.all_say("/data/a", &format!("307 {url}/data/a")).await;

        process.signal(signal).unwrap();
        assert!(process.end_within(TIMEOUT).await.unwrap().unwrap().success());
        for n in 0..2 {
            assert!(all.ask(n, "/v1/ads").await.contains("withdrawn"), "{}", plan.last_words(20));
        }
        figure(plan.last_words(20));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advertise_command_reaches_every_director_that_it_can_discover() {
    // Only the last director is a peer of the first. The second can learn of the service only from the command.
    let mut all = Federation::planned(3);
    (0..3).for_each(|n| all.set(n, "TENURE_DIRECTORS", all.urls[n % 2].clone()));
    let metadata = json!({ "director_advertise_endpoints": [all.urls[1]] }).to_string();
    let site = serve(Router::new().fallback(move || std::future::ready(metadata.clone()))).await;
    let url = service(200).await.0;
    let line = format!("files --url {url} --serves /data --ttl 10s --directors {},{site}/directors", all.urls[0]);
    let (_process, plan) = start_advertiser(&all, &line, "");
    logs(&plan, "cannot advertise to a director; retrying").await;

    all.restart_all().await;
    for director in &all.urls {
        logs(&plan, &format!("accepted the advertisement name=files director={director}")).await;
    }
    // Without the first director, the last one too depends on the command.
    all.processes.fill_with(|| None);
    all.restart(1).await;
    all.restart(2).await;
    all.all_say("/data", &format!("307 {url}/data")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unhealthy_process_does_not_replace_a_healthy_process_with_the_same_service_name() {
    let all = Federation::planned(1).started().await;
    let ((active, health), (standby, standby_health)) = (service(200).await, service(503).await);
    let start = |url: &str| {
        let options = "--serves /data --health /healthz --health-interval 100ms --ttl 10s";
        start_advertiser(&all, &format!("files --url {url} {options} --directors {}", all.urls[0]), "")
    };
    let _active = start(&active);
    all.all_say("/data", &format!("307 {active}")).await;
    let (_standby, plan) = start(&standby);
    logs(&plan, "is not advertised until the check passes").await;
    assert!(all.ask(0, "/data").await.starts_with(&format!("307 {active}")));
    health.store(503, Ordering::Relaxed);
    standby_health.store(200, Ordering::Relaxed);
    all.all_say("/data", &format!("307 {standby}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advertise_command_exits_with_a_clear_error_for_invalid_options_or_a_wrong_token() {
    let (mut all, secure) = protected();
    all.restart_all().await;
    let (url, token) = (service(200).await.0, tenure("token files --serves /data"));
    for (options, token, code, words) in [
        ("--serves /v1", "", 2, "/v1 is reserved"),
        ("--serves /data --role mirror", "", 2, "write origin or cache"),
        ("--serves /data --ttl 1h", "", 2, "not between 10s and 10m"),
        ("--serves /data --ttl 0s", "", 2, "use at least 10s"),
        ("--serves /data --health healthz", "", 2, "write a path such as /healthz"),
        ("--serves /data --health-interval 0s", "", 2, "--health-interval: 0s is not between"),
        ("--serves /data", "secret", 2, "TENURE_TOKEN does not contain a token"),
        ("--serves /other", token.as_str(), 1, "does not grant access to /other"),
    ] {
        let line = format!("director advertise files --url {url} --directors {} {options}", secure[0]);
        let mut command = Command::new("timeout");
        let ended = command.args(["60", TENURE]).args(line.split(' ')).env("TENURE_TOKEN", token).output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.code() == Some(code) && stderr.contains(words), "{options}: {ended:?}");
    }
    let line = format!("files --url {url} --serves /data --directors {}", secure[0]);
    let (_process, plan) = start_advertiser(&all, &line, "");
    logs(&plan, "set TENURE_TOKEN").await;
}
