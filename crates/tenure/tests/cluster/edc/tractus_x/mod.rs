//! Tenure as the data plane of a provider with a real Tractus-X control plane. The consumer has one too.

mod connectors;
mod vault;
mod wallet;

use std::{net::SocketAddr, path::Path, sync::atomic::Ordering::Relaxed};

use reqwest::StatusCode;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tenure_testbed::minio::{ACCESS_KEY, Minio, SECRET_KEY};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
};

use self::connectors::{OLD_DATA_PLANE, Participants, read};
use super::{
    control_plane::{Side, text},
    rig::{
        self,
        data_plane::DataPlane,
        endpoints::{Endpoints, SOURCE_KEY, checksum},
        sandbox,
    },
};
use crate::support::{
    cluster::{TIMEOUT, figure, until},
    partner::Partner,
};

/// The size of a file, which S3 receives in several parts.
const FILE_BYTES: u64 = 20_000_000;
const TOKEN_SECONDS: u64 = 5;
/// The port and the path of the provider's public URL.
const PUBLIC_PORT: u16 = 1400;
const PUBLIC_PATH: &str = "/api/public";

/// Starts the provider's load balancer, which passes each new connection to the address in the returned channel.
async fn public_port(first: SocketAddr) -> watch::Sender<SocketAddr> {
    let listener = TcpListener::bind(("127.0.0.1", PUBLIC_PORT)).await.expect("the port is free");
    let (switch, target) = watch::channel(first);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let server = *target.borrow();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await });
        }
    });
    switch
}

/// Starts three servers, and waits until the provider can select them.
async fn tenure(dir: &Path, space: &Participants) -> DataPlane {
    let control = Side::Provider.url("control");
    let settings = format!(
        "url = 'http://127.0.0.1:{PUBLIC_PORT}'\ngateway-path = '{PUBLIC_PATH}'\nhttp-data = true\n\
         tokens = {{ ttl = '{TOKEN_SECONDS}s', did-over-http = true }}\ncontrol-plane = '{control}'\n\
         [dps.register]\nurl = '{control}/v1/dataplanes'\napi = 'legacy'\nendpoint = 'BALANCER'\nevery = '2s'\n"
    );
    let plane = DataPlane::embedded(&dir.join("tenure"), 3, &settings).await;
    space.provider.wait_for_registration().await;
    plane
}

/// Creates an asset, and returns the consumer's agreement for it.
async fn agreement(space: &Participants, asset: &str, address: Value) -> Value {
    space.provider.add_asset(asset, address).await;
    space.consumer.negotiate(asset).await
}

fn file(endpoints: &Endpoints, name: &str) -> Value {
    let url = format!("{}/file/{name}?bytes={FILE_BYTES}", endpoints.url);
    json!({ "baseUrl": url, "authKey": SOURCE_KEY.0, "authCode": SOURCE_KEY.1 })
}

/// Reads with the token of the consumer's control plane. On a busy machine, a token can expire before its first use.
async fn read_with_renewals(space: &Participants, transfer: &connectors::Transfer) {
    let is_served = async || read(&space.reference(transfer, true).await).await.0 == StatusCode::OK;
    until("the consumer reads the asset", TIMEOUT, is_served).await;
}

#[test]
fn a_consumer_pulls_with_tokens_that_it_renews_and_receives_a_push_in_s3() {
    sandbox::test(async |dir| {
        let (space, backend) = (Participants::start(dir).await, Partner::at("127.0.0.1").await);
        let plane = tenure(dir, &space).await;
        let _switch = public_port(plane.data).await;
        let agreement = agreement(&space, "api", json!({ "baseUrl": format!("{}/api", backend.url) })).await;
        let pull = space.request(&agreement, None).await;
        let first = space.reference(&pull, false).await;
        let claims = wallet::claims(&text(&first["authorization"]));
        assert_eq!(first["tx-auth:expiresIn"], TOKEN_SECONDS.to_string(), "{first}");
        assert!(claims["exp"].as_u64() > claims["iat"].as_u64(), "{claims}");
        read_with_renewals(&space, &pull).await;
        let headers = backend.posts("api").remove(0).0;
        assert!(headers["edc-bpn"] == "consumer" && headers["edc-contract-agreement-id"] == text(&agreement));
        figure("a pull is served, and the asset's server receives Edc-Bpn".to_owned());

        let proofs = wallet::PROOFS.load(Relaxed);
        until("a renewed token is served", TIMEOUT, async || {
            let renewed = space.refresh(&pull).await;
            assert_ne!(renewed["authorization"], first["authorization"]);
            read(&renewed).await.0 == StatusCode::OK
        })
        .await;
        assert!(wallet::PROOFS.load(Relaxed) > proofs);
        figure("the consumer's control plane renews its token with an ES256K signature".to_owned());

        let latest = space.reference(&pull, false).await;
        until("the token has expired", TIMEOUT, async || read(&latest).await.0 == StatusCode::UNAUTHORIZED).await;
        read_with_renewals(&space, &pull).await;
        figure("an expired token gets 401, and the control plane then renews it by itself".to_owned());
        push_into_minio(dir, &space).await;
    });
}

async fn push_into_minio(dir: &Path, space: &Participants) {
    let (minio, endpoints) = (Minio::start(), Endpoints::start().await);
    endpoints.release("file");
    let (bucket, agreement) = (minio.bucket(), agreement(space, "file", file(&endpoints, "file")).await);
    let keys = json!({ "accessKeyId": ACCESS_KEY, "secretAccessKey": SECRET_KEY });
    vault::put(Side::Consumer.name(), "bucket-keys", keys.to_string().into());
    for (name, mut destination) in [("inline", keys), ("vault", json!({ "keyName": "bucket-keys" }))] {
        let place = json!({
            "type": "AmazonS3", "region": "us-east-1", "bucketName": bucket, "objectName": name,
            "endpointOverride": minio.endpoint(),
        });
        destination.as_object_mut().expect("an object").extend(place.as_object().expect("an object").clone());
        space.wait_for(&space.request(&agreement, Some(destination)).await, "COMPLETED").await;
        let copy = dir.join(name);
        minio.request(&["--output", &copy.to_string_lossy()], &format!("{bucket}/{name}"));
        assert_eq!(hex::encode(digest(&SHA256, &std::fs::read(copy).expect("the object"))), checksum(FILE_BYTES));
    }
    figure(format!("a push into MinIO has the same {FILE_BYTES} bytes"));
}

/// Follows the steps in `docs/dataspace/move-from-edc.md`.
#[test]
fn a_provider_with_running_transfers_moves_its_public_url_to_tenure() {
    sandbox::test(async |dir| {
        let (space, backend, endpoints) =
            tokio::join!(Participants::start(dir), Partner::at("127.0.0.1"), Endpoints::start());
        let (old_id, old_port) = OLD_DATA_PLANE;
        let switch = public_port(([127, 0, 0, 1], old_port).into()).await;
        let mut old = connectors::old_data_plane(dir, &format!("http://127.0.0.1:{PUBLIC_PORT}{PUBLIC_PATH}")).await;
        space.provider.wait_for_data_plane(old_id).await;
        let api = agreement(&space, "api", json!({ "baseUrl": format!("{}/api", backend.url) })).await;
        let (file, destination) =
            (file(&endpoints, "f"), json!({ "type": "HttpData", "baseUrl": format!("{}/in/f", endpoints.url) }));
        let push = space.request(&agreement(&space, "f", file).await, Some(destination)).await;
        let pull = space.request(&api, None).await;
        let old_reference = space.reference(&pull, true).await;
        assert_eq!(read(&old_reference).await.0, StatusCode::OK);
        until("the push is running", TIMEOUT, async || !endpoints.reads("f").is_empty()).await;

        let plane = tenure(dir, &space).await;
        let unregister = format!("{}/v1/dataplanes/{old_id}/unregister", Side::Provider.url("control"));
        rig::client().put(unregister).send().await.and_then(reqwest::Response::error_for_status).expect("a success");
        switch.send_replace(plane.data);
        let criterion = |name, value: Value| json!({ "operandLeft": name, "operator": "=", "operandRight": value });
        let filter = [criterion("dataPlaneId", old_id.into()), criterion("transferType", "HttpData-PULL".into())];
        let pulls =
            space.provider.post("transferprocesses/request", "QuerySpec", json!({ "filterExpression": filter })).await;
        assert_eq!(
            Vec::from_iter(pulls.as_array().expect("a list").iter().map(|it| text(&it["@id"]))),
            [&*pull.at_provider]
        );
        let path = format!("transferprocesses/{}/terminate", pull.at_provider);
        space.provider.post(&path, "TerminateTransfer", json!({ "reason": "the data plane is replaced" })).await;

        space.wait_for(&pull, "TERMINATED").await;
        let again = space.request(&api, None).await;
        read_with_renewals(&space, &again).await;
        assert_eq!(space.reference(&again, false).await["endpoint"], old_reference["endpoint"]);
        assert_eq!(read(&old_reference).await.0, StatusCode::UNAUTHORIZED);
        endpoints.release("f");
        space.wait_for(&push, "COMPLETED").await;
        let checksums = Vec::from_iter(endpoints.deliveries("f").into_iter().map(|delivery| delivery.checksum));
        assert_eq!(checksums, [Some(checksum(FILE_BYTES))]);

        old.kill();
        until("a renewed token is served", TIMEOUT, async || read(&space.refresh(&again).await).await.0 == 200).await;
        figure(
            "the consumer learns that its pull has ended, and reads the same URL under the same agreement".to_owned(),
        );
    });
}
