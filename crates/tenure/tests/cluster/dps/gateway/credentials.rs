//! The consumer's token, and the credentials that the gateway sends to an asset's server.

use std::collections::BTreeSet;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use rcgen::KeyPair;
use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
use serde_json::{Value, json};
use tenure_control::transfer::address::{HTTP_PULL_PROFILE, HTTP_PUSH_PROFILE};

use super::backend::Backend;
use crate::support::{
    cluster::{TIMEOUT, until},
    gateways::{Access, Gateways, push_message, start_message},
};

#[tokio::test]
async fn only_the_transfers_own_token_is_accepted_with_or_without_a_scheme() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let access = gateways.pull(0, "a", backend.asset("/a", json!({}))).await;
    let other = gateways.pull(0, "b", backend.asset("/b", json!({}))).await;
    let with = |token: String| Access { token, ..access.clone() };
    for token in [String::new(), "dps.a~".to_owned(), other.token.replace("dps.b", "dps.a"), "dps.c~1".to_owned()] {
        assert_eq!(gateways.get(0, &with(token.clone()), "").await.0, 401, "{token}");
    }
    assert_eq!(backend.state().requests.len(), 0);
    assert_eq!(gateways.get(0, &with(format!("Bearer {}", access.token)), "").await, (200, "GET /a ".to_owned()));
    // A transfer that release 0.3.0 has stored has the flow's ID in its address.
    let by_id = Access { path: "/data/dps.b".to_owned(), ..other };
    assert_eq!(gateways.get(0, &by_id, "").await, (200, "GET /b ".to_owned()));
}

#[tokio::test]
async fn an_asset_logs_in_with_a_secret_from_the_directory_and_renews_a_rejected_token() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let properties = json!({ "oauth2:tokenUrl": format!("{}/token", backend.url), "oauth2:clientId": "edc",
                             "oauth2:clientSecretKey": "client", "oauth2:scope": "read write" });
    let mut message = start_message("t", backend.asset("/api", properties));
    let (status, problem) = gateways.signal(0, "start", &message).await;
    assert!(status == 400 && problem["detail"].to_string().contains("secrets/client cannot be read"), "{problem}");

    gateways.put_secret("client", "s&1\n");
    message["properties"] = json!({ "https://w3id.org/catenax/credentials/bpn": "BPNL01" });
    let access = gateways.started(0, &message).await;
    for expected in ["Bearer t1", "Bearer t1", "Bearer t2"] {
        backend.state().revoked = (expected == "Bearer t2").then_some("Bearer t1");
        assert_eq!(gateways.get(0, &access, "").await.0, 200);
        let headers = ["authorization", "edc-bpn", "edc-contract-agreement-id"].map(|it| backend.header(it).unwrap());
        assert_eq!(headers, [expected, "BPNL01", "ag-1"]);
    }
    let form = "grant_type=client_credentials&client_id=edc&client_secret=s%261&scope=read%20write";
    assert_eq!(backend.state().logins, [form; 2]);
}

#[tokio::test]
async fn an_asset_logs_in_with_a_new_signed_assertion_for_each_token() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let (url, key) = (format!("{}/token", backend.url), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let properties = json!({ "oauth2:tokenUrl": url, "oauth2:clientId": "edc", "oauth2:privateKeyName": "key",
                             "oauth2:kid": "k1", "oauth2:validity": "300", "oauth2:clientSecretKey": "absent" });
    let message = start_message("t", backend.asset("/api", properties));
    gateways.put_secret("key", &key.serialize_pem().replace("PRIVATE", "EC PRIVATE"));
    let (status, problem) = gateways.signal(0, "start", &message).await;
    assert!(status == 400 && problem["detail"].to_string().contains("openssl pkey"), "{problem}");

    gateways.put_secret("key", &key.serialize_pem());
    let access = gateways.started(0, &message).await;
    backend.state().revoked = Some("Bearer t1");
    assert_eq!(gateways.get(0, &access, "").await.0, 200);
    assert_eq!(backend.header("authorization").unwrap(), "Bearer t2");

    let start = "grant_type=client_credentials&client_id=edc&client_assertion_type=urn%3Aietf%3Aparams%3Aoauth%3A\
                 client-assertion-type%3Ajwt-bearer&client_assertion=";
    let verified_id = |form: &String| {
        let (signed, signature) = form.strip_prefix(start).expect(form).rsplit_once('.').unwrap();
        let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key.public_key_raw());
        public.verify(signed.as_bytes(), &BASE64.decode(signature).unwrap()).unwrap();
        let decoded = |part| serde_json::from_slice::<Value>(&BASE64.decode(part).unwrap()).unwrap();
        let [header, claims] = <[&str; 2]>::from(signed.split_once('.').unwrap()).map(decoded);
        let found = json!([header["alg"], header["kid"], claims["iss"], claims["sub"], claims["aud"]]);
        assert_eq!(found, json!(["ES256", "k1", "edc", "edc", url]));
        assert_eq!(claims["exp"].as_u64().unwrap() - claims["iat"].as_u64().unwrap(), 60);
        claims["jti"].as_str().unwrap().to_owned()
    };
    assert_eq!(BTreeSet::from_iter(backend.state().logins.iter().map(verified_id)).len(), 2);
}

#[tokio::test]
async fn a_named_secret_is_sent_in_its_header_and_can_be_rotated() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    gateways.put_secret("key", "first");
    let access = gateways.pull(0, "t", backend.asset("/api", json!({ "authKey": "X-Key", "secretName": "key" }))).await;
    let sent = async || (gateways.get(0, &access, "").await.0, backend.header("x-key").unwrap());
    assert_eq!(sent().await, (200, "first".to_owned()));
    gateways.put_secret("key", "second");
    until("the new secret is sent", TIMEOUT, async || sent().await == (200, "second".to_owned())).await;
}

#[tokio::test]
async fn a_consumer_with_a_did_gets_the_address_of_catena_x_unless_tokens_are_permanent() {
    let backend = Backend::start().await;
    let mut start = start_message("t", backend.asset("/api", json!({})));
    start["counterPartyId"] = "did:web:127.0.0.1%3A9".into();
    for (settings, kind, expected) in [
        ("", "https://w3id.org/idsa/v4.1/HTTP", [json!("300"), json!("us")]),
        ("tokens.permanent = true", "HttpData-PULL", [Value::Null, Value::Null]),
    ] {
        let gateways = Gateways::with(settings).await;
        let address = gateways.signal(0, "start", &start).await.1["dataAddress"].take();
        let property = |name| {
            let (name, mut all) = (
                format!("https://w3id.org/tractusx/auth/{name}"),
                address["endpointProperties"].as_array().unwrap().iter(),
            );
            all.find(|it| it["name"] == name).map_or(Value::Null, |it| it["value"].clone())
        };
        assert_eq!(
            (&address["endpointType"], ["expiresIn", "refreshAudience"].map(property)),
            (&json!(kind), expected)
        );
        assert_eq!(gateways.get(0, &gateways.started(0, &start).await, "").await.0, 200);
    }
}

#[tokio::test]
async fn the_built_in_standard_profiles_require_https() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let mut start = push_message("t", backend.asset("/api", json!({})), &json!({ "baseUrl": backend.url }));
    (start["counterPartyId"], start["callbackAddress"]) = ("did:web:127.0.0.1%3A9".into(), backend.url.clone().into());
    for (profile, words) in [(HTTP_PULL_PROFILE, "dps.url to start with https"), (HTTP_PUSH_PROFILE, "must be https")] {
        start["profile"] = profile.into();
        let (status, response) = gateways.signal(0, "start", &start).await;
        assert!(status == 400 && response.to_string().contains(words), "{response}");
    }
    start["dataAddress"]["endpoint"] = backend.url.replace("http", "https").into();
    gateways.start_push(&start).await;
}
