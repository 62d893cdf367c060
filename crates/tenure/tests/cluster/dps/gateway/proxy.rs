//! The setting `dps.proxy`. The test has its own network, in which only the proxy knows the external hosts.

use std::{
    collections::BTreeSet,
    fs, io,
    path::Path,
    sync::{Arc, Mutex},
};

use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use serde_json::json;
use tenure_identity::http;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use super::backend::Backend;
use crate::{
    edc::rig::sandbox,
    support::{
        cluster::{TIMEOUT, until},
        gateways::{Gateways, push_message, start_message},
    },
};

const HOSTS: [&str; 6] = ["asset", "consumer", "control", "destination", "login", "source"];

/// Starts an HTTP proxy behind which `backend` is every host, with TLS. Returns its URL, and the targets that it was given.
async fn proxy(backend: &Backend, ca: &Path) -> (String, Arc<Mutex<BTreeSet<String>>>) {
    let issued = rcgen::generate_simple_self_signed(HOSTS.map(|host| format!("{host}.invalid"))).unwrap();
    fs::write(ca, issued.cert.pem()).unwrap();
    let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
    let tls = ServerConfig::builder_with_provider(tenure_system::tls::provider().into())
        .with_safe_default_protocol_versions();
    let tls = tls.unwrap().with_no_client_auth().with_single_cert(vec![issued.cert.der().clone()], key).unwrap();
    let (tls, listener) = (TlsAcceptor::from(Arc::new(tls)), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (url, targets) = (format!("http://{}", listener.local_addr().unwrap()), Arc::new(Mutex::new(BTreeSet::new())));
    let (seen, server) = (Arc::clone(&targets), backend.url.replace("http://", ""));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (seen, server, tls, mut client) =
                (Arc::clone(&seen), server.clone(), tls.clone(), BufReader::new(client));
            tokio::spawn(async move {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") && client.read_line(&mut head).await? > 0 {}
                seen.lock().unwrap().insert(head.split(" HTTP/").next().unwrap().to_owned());
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                copy_bidirectional(&mut tls.accept(client).await?, &mut TcpStream::connect(server).await?).await?;
                io::Result::Ok(())
            });
        }
    });
    (url, targets)
}

#[test]
fn every_request_to_an_external_host_uses_the_proxy_and_no_other_does() {
    sandbox::test(async |dir| {
        let (backend, ca) = (Backend::start().await, dir.join("ca.pem"));
        let (url, targets) = proxy(&backend, &ca).await;
        let trusted = "trusted-hosts = ['asset.invalid', 'login.invalid']";
        let gateways = Gateways::with(&format!("proxy = '{url}'\ntls-ca = '{}'\n{trusted}", ca.display())).await;
        let internal = gateways.pull(0, "internal", backend.asset("/api", json!({}))).await;
        assert_eq!(gateways.get(0, &internal, "").await.0, 200);
        assert_eq!(*targets.lock().unwrap(), BTreeSet::new());

        gateways.put_secret("client", "made-up");
        let asset = json!({
            "baseUrl": "https://asset.invalid/a", "oauth2:tokenUrl": "https://login.invalid/token",
            "oauth2:clientId": "c", "oauth2:clientSecretKey": "client",
        });
        let mut start = start_message("pull", asset);
        start["counterPartyId"] = "did:web:consumer.invalid".into();
        let access = gateways.started(0, &start).await;
        assert_eq!(gateways.get(0, &access, "").await, (200, "GET /a ".to_owned()));
        // A renewal fetches the DID document before it reads the consumer's proof.
        let address = gateways.signal(0, "start", &start).await.1["dataAddress"].take();
        let properties = address["endpointProperties"].as_array().unwrap();
        let token = properties.iter().find(|it| it["name"].as_str().unwrap().ends_with("refreshToken")).unwrap();
        let form = format!("grant_type=refresh_token&refresh_token={}", token["value"].as_str().unwrap());
        let refresh = http::plain().build().unwrap().post(format!("{}/data/_oauth2/token", gateways.urls[0].1));
        assert_eq!(refresh.bearer_auth("proof").body(form).send().await.unwrap().status(), 503);

        let destination = json!({ "baseUrl": "https://destination.invalid/in" });
        let mut push = push_message("push", json!({ "baseUrl": "https://source.invalid/b" }), &destination);
        push["callbackAddress"] = "https://control.invalid".into();
        gateways.start_push(&push).await;
        let is_notified = async || backend.state().requests.iter().any(|it| it.uri.path().ends_with("/completed"));
        until("the push completes", TIMEOUT, is_notified).await;
        assert_eq!(*targets.lock().unwrap(), HOSTS.map(|host| format!("CONNECT {host}.invalid:443")).into());
    });
}
