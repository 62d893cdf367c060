//! Logins with `aws-msk-iam`. A mock on loopback takes the place of MSK.

use std::{
    fs, io,
    sync::{Arc, Mutex},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use super::aws::{environment, tls};
use crate::support::node::{Node, flow};

/// The keys of requests.
const SASL_HANDSHAKE: u8 = 17;
const API_VERSIONS: u8 = 18;
const SASL_AUTHENTICATE: u8 = 36;
const AUTHENTICATION_FAILED: u8 = 58;

/// Acts as a broker that refuses every login, and records the signed URL in its token.
async fn refuse_login(tls: TlsAcceptor, stream: TcpStream, urls: Arc<Mutex<Vec<String>>>) -> io::Result<()> {
    let mut stream = tls.accept(stream).await?;
    loop {
        let mut request = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut request).await?;
        // Each response starts with an error code. The two versions are 1 for the handshake, and 0 for the login.
        let body: &[u8] = match request[1] {
            API_VERSIONS => &[0, 0, 0, 0, 0, 2, 0, SASL_HANDSHAKE, 0, 1, 0, 1, 0, SASL_AUTHENTICATE, 0, 0, 0, 0],
            SASL_HANDSHAKE => &[0, 0, 0, 0, 0, 0],
            _ => {
                let text = String::from_utf8_lossy(&request);
                let token = text.split_once("auth=Bearer ").unwrap().1.trim_end_matches('\x01');
                urls.lock().unwrap().push(String::from_utf8(URL_SAFE_NO_PAD.decode(token).unwrap()).unwrap());
                &[0, AUTHENTICATION_FAILED, 0xff, 0xff, 0, 0, 0, 0]
            }
        };
        let correlation_id = &request[4..8];
        stream.write_all(&[&(4 + body.len() as u32).to_be_bytes(), correlation_id, body].concat()).await?;
        stream.flush().await?;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_login_makes_the_node_read_its_credentials_file_again() {
    let ((tls, certificate), listener) = (tls(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (broker, urls) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
    let recorded = Arc::clone(&urls);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(refuse_login(tls.clone(), stream, Arc::clone(&recorded)));
        }
    });
    let keys = NamedTempFile::new().unwrap();
    let write = |id| fs::write(&keys, format!("[default]\naws_access_key_id={id}\naws_secret_access_key=S\n")).unwrap();
    let has_used = |id| urls.lock().unwrap().iter().any(|url| url.contains(&format!("X-Amz-Credential={id}%2F")));
    write("OLD");
    let file = ("AWS_SHARED_CREDENTIALS_FILE", keys.path().to_str().unwrap());
    let node =
        Node::start_with(&environment(&[("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", ""), file]), "").await;

    let sasl = json!({ "mechanism": "aws-msk-iam", "region": "xx-test-1" });
    let source =
        json!({ "brokers": [broker], "topic": "feed", "tls": true, "tls_ca": certificate.path(), "sasl": sasl });
    node.apply(&flow(json!({ "kafka": source }), json!({}), json!({ "seq": "/seq" }))).await;
    node.reports("the node's AWS credentials are valid").await;
    assert!(has_used("OLD"));
    write("NEW");
    node.until("a login has the new keys", async || has_used("NEW")).await;
}
