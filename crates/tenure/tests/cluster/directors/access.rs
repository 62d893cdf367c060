//! Tests of authentication and TLS on directors that listen on a non-loopback address.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::{
    cluster::{TIMEOUT, figure, until},
    federation::{Federation, TENURE, ad, output},
};

const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Configures two directors with a cluster secret, without starting them. Returns them and their HTTPS URLs.
pub(super) fn protected() -> (Federation, Vec<String>) {
    let mut all = Federation::planned(2);
    let secure = Vec::from_iter(all.urls.iter().map(|url| url.replace("http:", "https:")));
    for n in 0..2 {
        // Tenure treats this IPv4-mapped address as reachable from other machines, although it is a loopback address.
        // The test can therefore cover public listeners while staying local.
        all.set(n, "TENURE_LISTEN", format!("[::ffff:127.0.0.1]:{}", all.fleet.plan_of(n).api.port()));
        all.set(n, "TENURE_ADVERTISE", "127.0.0.1");
        all.set(n, "TENURE_SECRET", SECRET);
        all.set(n, "TENURE_DIRECTORS", &secure[0]);
    }
    (all, secure)
}

pub(super) fn tenure(line: &str) -> String {
    output(Command::new(TENURE).args(line.split(' ')).env("TENURE_SECRET", SECRET))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_token_can_only_advertise_its_own_name_and_paths() {
    let (mut all, secure) = protected();
    all.restart_all().await;
    let authority = all.dir.path().join("ca.pem");
    std::fs::write(&authority, tenure("token --ca")).unwrap();
    let call = |token: &str, method: &str, path: &str, body: &Value| {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--noproxy",
            "*",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "-X",
            method,
            "-d",
            &body.to_string(),
        ]);
        curl.args(token.split_whitespace().flat_map(|token| ["--oauth2-bearer", token]));
        output(curl.arg("--cacert").arg(&authority).arg(format!("{}{path}", secure[0])))
    };
    let own = tenure("token files.eu --serves /data/eu --serves /v2.0");
    let put = |token: &str, name: &str, path| call(token, "PUT", &format!("/v1/ads/{name}"), &ad("files", path));
    let refused = [
        put(&own, "files.us", "/data/eu"),
        put(&own, "files.eu", "/data/europe"),
        put(&tenure("token ci --read-only"), "files.eu", "/data/eu"),
        put("", "files.eu", "/data/eu"),
    ];
    assert_eq!(refused, ["403", "403", "403", "401"]);
    figure(format!("another name, /data/europe, a reader's token, none: {refused:?}"));

    let flows = json!({ "url": "http://a.example", "serves": [], "flows": { "f": { "lineage": 9, "epoch": 9, "attempt": 0 } } });
    for (method, path) in
        [("PUT", "/v1/ads/files.eu"), ("GET", "/v1/ads"), ("PUT", "/v1/downtimes/files.eu"), ("POST", "/v1/sync")]
    {
        assert_eq!(call(&own, method, path, &flows), "403", "{path}");
    }
    assert_eq!(call(&tenure("token admin"), "POST", "/v1/sync", &json!({})), "403");
    assert_eq!([put(&own, "files.eu", "/v2.0"), put(&own, "files.eu", "/data/eu/fr")], ["200"; 2]);
    assert_eq!(call("", "POST", "/data/eu/fr/a", &flows), "307");
    let list = format!("director ads --directors {}", secure[1]);
    until("the other director has the advertisement", TIMEOUT, async || tenure(&list).contains("/data/eu/fr")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_advertise_to_a_director_that_uses_a_custom_tls_certificate() {
    let (mut all, secure) = protected();
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    for (variable, pem) in [("TENURE_TLS_CERT", own.cert.pem()), ("TENURE_TLS_KEY", own.signing_key.serialize_pem())] {
        let file = all.dir.path().join(variable);
        std::fs::write(&file, pem).unwrap();
        (0..2).for_each(|n| all.set(n, variable, file.display()));
    }
    all.restart_all().await;
    let node =
        all.fleet.plan(&["--directors", &secure[0]], &[("TENURE_SECRET".to_owned(), SECRET.to_owned())]).unwrap();
    all.fleet.plan_mut(node).join.clear();
    all.fleet.start(node).unwrap();
    let mut curl = Command::new("curl");
    curl.args(["-fsS", "--noproxy", "*", "--oauth2-bearer", tenure("token ci --read-only").trim(), "--cacert"]);
    curl.arg(all.dir.path().join("TENURE_TLS_CERT")).arg(format!("{}/v1/ads", secure[1]));
    let api = all.fleet.plan_of(node).api.to_string();
    until("the other director lists the node", TIMEOUT, || std::future::ready(output(&mut curl).contains(&api))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn directors_on_loopback_require_a_token_that_local_processes_sign_with_the_secret() {
    let mut all = Federation::planned(2);
    (0..2).for_each(|n| all.set(n, "TENURE_SECRET", SECRET));
    all.restart_all().await;
    assert!(all.ask(0, "/v1/ads").await.starts_with("401"));

    let node =
        all.fleet.plan(&["--directors", &all.urls[0]], &[("TENURE_SECRET".to_owned(), SECRET.to_owned())]).unwrap();
    all.fleet.plan_mut(node).join.clear();
    all.fleet.start(node).unwrap();
    let plan = all.fleet.plan_of(node);
    let advertise =
        format!("director advertise files --url http://{} --serves /data/eu --directors {}", plan.api, all.urls[0]);
    let _service = plan.start_with(advertise.split(' ').map(Into::into).collect()).unwrap();
    let list = format!("director ads --directors {}", all.urls[1]);
    let has_both = async || [plan.name.as_str(), "/data/eu"].iter().all(|word| tenure(&list).contains(word));
    until("the other director lists the node and the service", TIMEOUT, has_both).await;
}
