//! Assets and destinations in a real MinIO server.

use std::fs;

use serde_json::{Value, json};
use tenure_testbed::minio::{ACCESS_KEY, Minio, SECRET_KEY};

use super::backend::{Backend, MIB};
use crate::support::{
    gateways::{Gateways, push_message},
    partner::Partner,
};

fn address(minio: &Minio, bucket: &str, changes: Value) -> Value {
    let mut address = json!({
        "type": "AmazonS3", "region": "us-east-1", "bucketName": bucket, "endpointOverride": minio.endpoint(),
        "accessKeyId": ACCESS_KEY, "secretAccessKey": SECRET_KEY,
    });
    address.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_is_pulled_and_pushed_with_the_same_bytes() {
    let (minio, backend, partner) = (Minio::start(), Backend::start().await, Partner::at("127.0.0.1").await);
    let gateways = Gateways::with(&format!("control-plane = '{}'", partner.url)).await;
    let (from, to, file) = (minio.bucket(), minio.bucket(), gateways.fleet.dir().join("object"));
    // Three parts, none of which is like another.
    let content = String::from_iter((0..11 * MIB / 8).map(|line| format!("{line:07}\n")));
    fs::write(&file, &content).unwrap();
    minio.request(&["--upload-file", file.to_str().unwrap()], &format!("{from}/2027/K%C3%B6ln%20a%2Bb.txt"));
    let object = address(&minio, &from, json!({ "objectName": "2027/Köln a+b.txt" }));
    let access = gateways.pull(0, "pull", object.clone()).await;
    assert!(gateways.get(0, &access, "").await == (200, content.clone()));

    let http = |path| backend.asset(path, json!({}));
    for (id, asset, changes, key, expected) in [
        ("object", object, json!({ "folderName": "in" }), "in/2027/K%C3%B6ln%20a%2Bb.txt", content),
        ("unknown-length", http("/mebibytes/10"), json!({ "objectName": "x" }), "x", "x".repeat(10 * MIB)),
        ("empty", http("/mebibytes/0"), json!({ "objectName": "empty" }), "empty", String::new()),
        ("unnamed", http("/api"), json!({}), "a1", "GET /api ".to_owned()),
    ] {
        gateways.start_push(&push_message(id, asset, &address(&minio, &to, changes))).await;
        partner.gets(&format!("transfers/{id}/dataflow/completed"), 1).await;
        minio.request(&["--output", file.to_str().unwrap()], &format!("{to}/{key}"));
        assert!(fs::read_to_string(&file).unwrap() == expected, "{id}");
    }
    assert_eq!(minio.keys(&to).len(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_destination_needs_valid_keys_of_its_own_and_an_endpoint_within_reach() {
    let (minio, backend, partner) = (Minio::start(), Backend::start().await, Partner::at("127.0.0.1").await);
    let gateways = Gateways::with(&format!("control-plane = '{}'\nfail-after = '1h'", partner.url)).await;
    let (bucket, unlisted) = (minio.bucket(), Partner::at("127.0.0.2").await);
    let push = |changes| push_message("t", backend.asset("/api", json!({})), &address(&minio, &bucket, changes));
    for (changes, words) in [
        (json!({ "accessKeyId": "", "secretAccessKey": "" }), "needs keys of its own"),
        (json!({ "endpointOverride": unlisted.url }), "endpointOverride: 127.0.0.2 is not allowed"),
    ] {
        let (status, response) = gateways.signal(0, "start", &push(changes)).await;
        assert!(status == 400 && response.to_string().contains(words), "{status} {response}");
    }
    gateways.start_push(&push(json!({ "secretAccessKey": "wrong" }))).await;
    let notification = partner.gets("transfers/t/dataflow/errored", 1).await.remove(0).1;
    assert!(notification.contains("the destination responded with 403"), "{notification}");
    let flow = gateways.fleet.api(0).flow("dps.t").await.unwrap().to_string();
    assert!(flow.contains("SignatureDoesNotMatch") && !flow.contains(ACCESS_KEY), "{flow}");
    assert_eq!((minio.keys(&bucket).len(), unlisted.state().connections), (0, 0));
}
