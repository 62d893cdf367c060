//! Tests of PostgreSQL credentials that are rotated while a node runs: password files, libpq's environment variables,
//! and RDS IAM tokens.

use std::{
    collections::BTreeSet,
    fs, io,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use ring::{digest, hmac};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tenure_testbed::server::Postgres;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use super::aws::{KEY_ID, SECRET_KEY, check_catalog, environment, tls};
use crate::support::node::{Node, flow, increasing, ingest, records};

const PROTECTED_ERROR: &str = "holds the store's password";
/// Node configuration with a long session TTL, so that database logins have time to finish on a busy machine.
const CONFIG: &str = "session-ttl = \"30s\"";

/// Starts a PostgreSQL server on which the user `tenure` needs the password `first`. Returns the server and that user's
/// URL, without the password.
fn server_with_password() -> (Postgres, String) {
    let postgres = Postgres::start();
    postgres.sql(&postgres.url(), "CREATE ROLE tenure LOGIN SUPERUSER PASSWORD 'first'");
    postgres.put("pg_hba.conf", "host all postgres 127.0.0.1/32 trust\nhost all tenure 127.0.0.1/32 scram-sha-256\n");
    postgres.reload();
    let url = format!("postgres://tenure@127.0.0.1:{}/postgres", postgres.port());
    (postgres, url)
}

fn query(url: &Value) -> Value {
    json!({ "postgres": { "url": url, "query": "SELECT 'a' AS id" } })
}

fn assert_unreadable(node: &Node, from: &Value, why: &str) {
    let (code, output) = check_catalog(node, from);
    assert!(code != 0 && output.contains(why), "{from}: {output}");
}

/// Changes the password to `sec:ond`, closes the node's connections, and waits until the store accepts a write again.
async fn rotate(postgres: &Postgres, node: &Node, file: &NamedTempFile, content: &str) {
    postgres.sql(&postgres.url(), "ALTER ROLE tenure PASSWORD 'sec:ond'");
    fs::write(file, content).unwrap();
    let close = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'tenure'";
    assert_ne!(postgres.sql(&postgres.url(), close), "");
    let document = flow(ingest(), increasing(), json!({ "seq": "/seq" }));
    node.until("the store accepts a write", async || node.api.put(&document).await.is_ok()).await;
    assert_unreadable(node, &query(&json!({ "file": file.path() })), PROTECTED_ERROR);
    assert!(!node.log().contains("sec:ond"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_password_can_be_rotated_through_a_password_file_without_a_restart() {
    let ((postgres, url), file) = (server_with_password(), NamedTempFile::new().unwrap());
    fs::write(&file, "first\n").unwrap();
    let variables = [("TENURE_STORE", url.as_str()), ("TENURE_STORE_PASSWORD_FILE", file.path().to_str().unwrap())];
    let node = Node::start_with(&environment(&variables), CONFIG).await;
    rotate(&postgres, &node, &file, "\u{feff}sec:ond\r\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_password_can_be_rotated_through_a_pgpass_file_without_a_restart() {
    let ((postgres, url), file) = (server_with_password(), NamedTempFile::new().unwrap());
    fs::write(&file, "other:*:*:*:wrong\n127.0.0.1:*:postgres:tenure:first\n").unwrap();
    let store = format!("{url}?passfile={}", file.path().display());
    let node = Node::start_with(&environment(&[("TENURE_STORE", &store)]), CONFIG).await;
    rotate(&postgres, &node, &file, "*:*:*:tenure:sec\\:ond\n").await;
    assert_unreadable(&node, &query(&json!({ "env": "TENURE_STORE" })), "passfile: it is supported only for the store");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgpassword_is_used_for_the_store_and_for_nothing_else() {
    let (_postgres, url) = server_with_password();
    let with_password = url.replace("tenure@", "tenure:first@");
    let variables = [("TENURE_STORE", url.as_str()), ("PGPASSWORD", "first"), ("PG_URL", &with_password)];
    let node = Node::start_with(&environment(&variables), CONFIG).await;
    assert_unreadable(&node, &query(&json!({ "env": "TENURE_STORE" })), "password missing");
    assert_unreadable(&node, &query(&json!({ "env": "PGPASSWORD" })), PROTECTED_ERROR);
    assert_unreadable(&node, &query(&json!({ "file": "/proc/self/environ" })), PROTECTED_ERROR);
    // The protection applies to the variable, not to the password in it. A catalog may read another variable that
    // contains the store's password.
    let (code, output) = check_catalog(&node, &query(&json!({ "env": "PG_URL" })));
    assert_eq!(code, 0, "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_url_with_a_password_is_used_for_the_store_and_for_nothing_else() {
    let (_postgres, url) = server_with_password();
    let url = url.replace("tenure@", "tenure:first@");
    let node = Node::start_with(&environment(&[("TENURE_STORE", &url), ("PG_URL", &url)]), CONFIG).await;
    assert_unreadable(&node, &query(&json!({ "env": "TENURE_STORE" })), PROTECTED_ERROR);
    let (code, output) = check_catalog(&node, &query(&json!({ "env": "PG_URL" })));
    assert_eq!(code, 0, "{output}");
}

/// A proxy in front of PostgreSQL that behaves like RDS: it requires TLS, requests a cleartext password, and checks
/// that the password is a valid IAM token.
#[derive(Clone)]
struct Rds {
    address: SocketAddr,
    postgres_port: u16,
    tls: TlsAcceptor,
    /// The user and region of each accepted token, separated by a space.
    logins: Arc<Mutex<BTreeSet<String>>>,
}

impl Rds {
    async fn start(postgres: &Postgres, tls: TlsAcceptor) -> Rds {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let rds = Rds { address, postgres_port: postgres.port(), tls, logins: Arc::default() };
        let serving = rds.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Box::pin(serving.clone().serve(stream)));
            }
        });
        rds
    }

    async fn serve(self, mut client: TcpStream) -> io::Result<()> {
        const SSL_REQUEST: [u8; 4] = 80_877_103_u32.to_be_bytes();
        const ASK_FOR_CLEARTEXT_PASSWORD: &[u8] = b"R\0\0\0\x08\0\0\0\x03";
        client.set_nodelay(true)?;
        if message(&mut client).await? != SSL_REQUEST {
            return Ok(());
        }
        client.write_all(b"S").await?;
        let mut client = self.tls.accept(client).await?;
        let startup = message(&mut client).await?;
        client.write_all(ASK_FOR_CLEARTEXT_PASSWORD).await?;
        client.flush().await?;
        let _message_type = client.read_u8().await?;
        let token = String::from_utf8(message(&mut client).await?).unwrap();
        let parameters = String::from_utf8_lossy(&startup[4..]).into_owned();
        let user = parameters.split('\0').skip_while(|word| *word != "user").nth(1).unwrap();
        let Some(region) = self.region_of_valid(token.trim_end_matches('\0'), user) else { return Ok(()) };
        self.logins.lock().unwrap().insert(format!("{user} {region}"));
        let mut server = TcpStream::connect(("127.0.0.1", self.postgres_port)).await?;
        server.set_nodelay(true)?;
        server.write_all(&[&(startup.len() as u32 + 4).to_be_bytes()[..], &startup].concat()).await?;
        copy_bidirectional(&mut client, &mut server).await.map(drop)
    }

    /// Returns the token's region if the token was signed with the test's key for this server and user.
    fn region_of_valid<'t>(&self, token: &'t str, user: &str) -> Option<&'t str> {
        let time = token.split_once("X-Amz-Date=")?.1.get(..16)?;
        let region = token.split("%2F").nth(2)?;
        let scope = [&time[..8], region, "rds-db", "aws4_request"];
        let query = format!(
            "Action=connect&DBUser={user}&X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={KEY_ID}%2F{}\
             &X-Amz-Date={time}&X-Amz-Expires=900&X-Amz-SignedHeaders=host",
            scope.join("%2F")
        );
        let sha256 = |text: &str| hex::encode(digest::digest(&digest::SHA256, text.as_bytes()));
        let request = format!("GET\n/\n{query}\nhost:{}\n\nhost\n{}", self.address, sha256(""));
        let signed = format!("AWS4-HMAC-SHA256\n{time}\n{}\n{}", scope.join("/"), sha256(&request));
        let mac = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let signature = mac(scope.into_iter().fold(format!("AWS4{SECRET_KEY}").into_bytes(), mac), &signed);
        (token == format!("{}/?{query}&X-Amz-Signature={}", self.address, hex::encode(signature))).then_some(region)
    }
}

/// Reads a length-prefixed PostgreSQL message, and returns its body.
async fn message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut body = vec![0; stream.read_u32().await? as usize - 4];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn iam_authentication_works_for_all_database_urls_except_those_from_catalog_rows() {
    let (postgres, (tls, certificate)) = (Postgres::start(), tls());
    for user in ["store", "sink", "reader", "auditor"] {
        postgres.sql(&postgres.url(), &format!("CREATE ROLE {user} LOGIN SUPERUSER"));
    }
    let rds = Rds::start(&postgres, tls).await;
    let url = |user: &str, more: &str| format!("postgres://{user}@{}/postgres?aws_iam=true{more}", rds.address);
    let verified = format!("&aws_region=xx-test-2&sslmode=verify-full&sslrootcert={}", certificate.path().display());
    let (store, sink, reader, auditor) =
        (url("store", &verified), url("sink", ""), url("reader", ""), url("auditor", ""));
    let variables = [
        ("AWS_REGION", "xx-test-1"),
        ("TENURE_STORE", &store),
        ("SINK_URL", &sink),
        ("CATALOG_URL", &reader),
        ("VERIFY_URL", &auditor),
    ];
    let node = Node::start_with(&environment(&variables), CONFIG).await;

    let mut document = flow(ingest(), increasing(), json!({}));
    document["sink"] =
        json!({ "postgres": { "url": { "env": "SINK_URL" }, "table": "t", "columns": { "seq": "/seq" } } });
    node.apply(&document).await;
    let (status, body) = node.post(records(1..=3)).await;
    assert_eq!(postgres.psql(&postgres.url(), "SELECT count(*) FROM t").as_deref(), Ok("3"), "{status} {body}");
    for (code, output) in
        [check_catalog(&node, &query(&json!({ "env": "CATALOG_URL" }))), node.cli("verify --url-env VERIFY_URL")]
    {
        assert_eq!(code, 0, "{output}");
    }
    let expected = ["auditor xx-test-1", "reader xx-test-1", "sink xx-test-1", "store xx-test-2"];
    assert_eq!(Vec::from_iter(rds.logins.lock().unwrap().clone()), expected);

    // A URL from a customer's catalog row must not be able to use the node's AWS identity.
    node.write("rows.json", json!([{ "id": "a", "url": url("store", "") }]).to_string());
    document["id"] = json!("c.${id}");
    document["sink"]["postgres"]["url"] = json!({ "value": "${url}" });
    let from = json!({ "file": { "path": node.path("rows.json") } });
    node.write(
        "catalog.json",
        json!({ "catalog": "c", "from": from, "secrets": ["url"], "flow": document }).to_string(),
    );
    let (_, output) = node.cli("catalog check catalog.json");
    assert!(output.contains("no option other than sslmode"), "{output}");
}
