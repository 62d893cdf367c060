//! Tests that the TLS options mean the same as in libpq. The reference is what `psql` does with the same connection
//! string.

use std::sync::{Arc, LazyLock};

use rustls::{
    ServerConfig,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use tenure_testbed::server::Postgres;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream, UnixListener},
};

use super::{
    certificates::{ServerCertificate, expired, issued, self_signed},
    client::{connect, query_one, secret},
};

const ENCRYPTED: &str = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

/// Makes the server present a different certificate. Returns the URL-encoded path of the root certificate that a client
/// would trust for it.
fn install_certificate(server: &Postgres, made: &ServerCertificate) -> String {
    server.put("server.crt", &made.certificate);
    server.put("server.key", &made.key);
    server.put("trusted.crt", &made.root);
    server.reload();
    server.data_dir().join("trusted.crt").to_str().unwrap().replace('/', "%2F")
}

/// Connects with each connection string through both `psql` and Tenure, and asserts that both have the expected
/// outcome. Returns Tenure's error messages.
async fn compare_with_psql(server: &Postgres, tries: &[(&str, &str, bool)]) -> Vec<String> {
    let mut errors = Vec::new();
    for (host, parameters, good) in tries {
        let url = format!("postgres://postgres@{host}:{}/postgres?{parameters}", server.port());
        let (theirs, ours) = (server.psql(&url, ENCRYPTED), query_one(&url, ENCRYPTED).await);
        assert_eq!(theirs.as_deref().ok(), good.then_some("t"), "psql {url}: {theirs:?}");
        assert_eq!(ours.as_deref().ok(), good.then_some("t"), "{url}: {ours:?}");
        errors.extend(ours.err());
    }
    errors
}

#[tokio::test(flavor = "multi_thread")]
async fn server_certificate_verification_matches_the_behavior_of_psql() {
    let itself = self_signed("localhost", "");
    let server = Postgres::start_with_tls(&itself.certificate, &itself.key);
    let root = install_certificate(&server, &itself);
    let with = |mode: &str| format!("sslmode={mode}&sslrootcert={root}");
    let (require, ca, full) = (with("require"), with("verify-ca"), with("verify-full"));

    let unchecked = ["", "sslmode=allow", "sslmode=prefer", "sslmode=require", &require];
    compare_with_psql(&server, &unchecked.map(|parameters| ("localhost", parameters, true))).await;
    let by_common_name = [("localhost", &*full, true), ("127.0.0.1", &ca, true), ("127.0.0.1", &full, false)];
    let errors = compare_with_psql(&server, &by_common_name).await;
    assert!(
        errors[0].contains("is not valid for 127.0.0.1") && errors[0].contains("subjectAltName=IP:127.0.0.1"),
        "{errors:?}"
    );

    let by_root = issued("localhost", "");
    install_certificate(&server, &by_root);
    compare_with_psql(&server, &by_common_name).await;
    server.put("postgresql.auto.conf", "ssl = on\nssl_max_protocol_version = 'TLSv1.2'\n");
    server.reload();
    compare_with_psql(&server, &by_common_name).await;

    // If the certificate has an alternative name, its common name is ignored.
    install_certificate(&server, &self_signed("localhost", "-addext subjectAltName=DNS:db.example,IP:127.0.0.1"));
    compare_with_psql(&server, &[("localhost", &full, false), ("127.0.0.1", &full, true), ("localhost", &ca, true)])
        .await;

    install_certificate(&server, &self_signed("localhost", "-addext subjectAltName=DNS:*.example"));
    let there = format!("{full}&hostaddr=127.0.0.1");
    let of_star = [("db.example", true), ("DB.Example", true), ("a.b.example", false), ("example", false)];
    compare_with_psql(&server, &of_star.map(|(host, good)| (host, &*there, good))).await;

    install_certificate(&server, &expired("localhost"));
    let errors = compare_with_psql(&server, &[("localhost", &ca, false), ("localhost", "sslmode=require", true)]).await;
    assert!(errors[0].contains("has expired"), "{errors:?}");

    install_certificate(&server, &self_signed("localhost", "-newkey ec -pkeyopt ec_paramgen_curve:P-521"));
    let url = format!("postgres://postgres@localhost:{}/postgres?sslmode=require", server.port());
    let errors = query_one(&url, ENCRYPTED).await.unwrap_err();
    assert!(errors.contains("replace it with a P-256 key"), "{errors}");

    install_certificate(&server, &ServerCertificate { root: itself.root, ..by_root });
    let errors =
        compare_with_psql(&server, &[&full, &ca, &require].map(|parameters| ("localhost", &**parameters, false))).await;
    assert!(errors.iter().all(|errors| errors.contains("was not issued by a trusted CA")), "{errors:?}");
}

/// A shared server with a different login method for each role: `visitor` needs a client certificate, `keeper` needs a
/// password, and `neighbour` must connect without TLS.
fn strict() -> &'static Postgres {
    static SERVER: LazyLock<Postgres> = LazyLock::new(|| {
        let (its_own, visitor) = (issued("localhost", ""), issued("visitor", ""));
        let server = Postgres::start_with_tls(&its_own.certificate, &its_own.key);
        server.put("visitor.crt", &visitor.certificate);
        server.put("visitor.key", &visitor.key);
        server.put("authority.crt", &visitor.root);
        server.put("postgresql.auto.conf", "ssl = on\nssl_ca_file = 'authority.crt'\n");
        let ways = [
            ("hostssl", "visitor", "cert"),
            ("hostssl", "keeper", "scram-sha-256"),
            ("hostnossl", "neighbour", "trust"),
            ("hostssl", "postgres", "trust"),
        ];
        server.put(
            "pg_hba.conf",
            &ways.map(|(kind, who, how)| format!("{kind} all {who} 127.0.0.1/32 {how}\n")).concat(),
        );
        server.reload();
        for role in ["visitor", "neighbour", "keeper PASSWORD 'it''s @ secret'"] {
            server.sql(&server.url(), &format!("CREATE ROLE {role} LOGIN"));
        }
        server
    });
    &SERVER
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_certificate_is_sent_to_a_server_that_requires_it() {
    let file = |name: &str| strict().data_dir().join(name).display().to_string();
    let place = format!("host=localhost port={} dbname=postgres user=visitor sslmode=require", strict().port());
    let shown = format!("{place} sslcert='{}' sslkey='{}'", file("visitor.crt"), file("visitor.key"));
    assert_eq!(query_one(&shown, "SELECT current_user").await.unwrap(), "visitor");
    let refused = query_one(&place, "SELECT 1").await.unwrap_err();
    assert!(refused.contains("requires a valid client certificate"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_falls_back_to_plaintext_unless_sslmode_requires_tls() {
    let place = format!("postgres://neighbour@127.0.0.1:{}/postgres?sslmode=", strict().port());
    for mode in ["disable", "allow", "prefer"] {
        assert_eq!(query_one(&format!("{place}{mode}"), ENCRYPTED).await.unwrap(), "f", "{mode}");
    }
    assert!(query_one(&format!("{place}require"), ENCRYPTED).await.unwrap_err().contains("pg_hba.conf"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unix_socket_is_used_without_tls_even_with_sslmode_require() {
    let directory = tempfile::tempdir().unwrap();
    let socket = UnixListener::bind(directory.path().join(".s.PGSQL.7")).unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = socket.accept().await {
            let mut server = TcpStream::connect(("127.0.0.1", strict().port())).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let place = directory.path().to_str().unwrap().replace('/', "%2F");
    let url = format!("postgres://neighbour@{place}:7/postgres?sslmode=require");
    assert_eq!(query_one(&url, ENCRYPTED).await.unwrap(), "f");
}

#[tokio::test(flavor = "multi_thread")]
async fn password_authentication_over_tls_supports_channel_binding() {
    let with = |password: &str| {
        format!("postgres://keeper:{password}@127.0.0.1:{}/postgres?channel_binding=require", strict().port())
    };
    assert_eq!(query_one(&with("it's%20%40%20secret"), "SELECT current_user").await.unwrap(), "keeper");
    let refused = query_one(&with("another"), "SELECT 1").await.unwrap_err();
    assert!(refused.contains("password authentication failed") && !refused.contains("another"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_the_private_key_of_its_certificate_is_rejected() {
    let (made, other) = (self_signed("localhost", ""), self_signed("localhost", ""));
    let file = secret(&made.certificate);
    let stolen = vec![CertificateDer::from_pem_slice(made.certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(other.key.as_bytes()).unwrap();
    let shown = Arc::new(CertifiedKey::new(stolen, ring::sign::any_supported_type(&key).unwrap()));
    assert!(shown.keys_match().is_err());
    for version in [&TLS12, &TLS13] {
        let config = ServerConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&shown))));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                client.read_exact(&mut [0; 8]).await.unwrap();
                client.write_all(b"S").await.unwrap();
                let shaken = tokio_rustls::TlsAcceptor::from(Arc::new(config.clone())).accept(client).await;
                assert!(shaken.is_err(), "the client accepted the certificate");
            }
        });
        for mode in ["require", "verify-ca", "verify-full"] {
            let root = file.path().display();
            let url = format!("postgres://u@localhost:{port}/d?sslmode={mode}&sslrootcert={root}");
            let errors = connect(&url).await.err().unwrap().detail;
            assert!(errors.contains("BadSignature"), "{version:?} {mode}: {errors}");
        }
    }
}
