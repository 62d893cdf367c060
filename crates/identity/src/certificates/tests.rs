use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use tenure_store_embedded::{LinkPurpose, Transport as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::*;
use crate::{
    Identity,
    authority::{client_of_members, client_without_roots},
    secret::{SecretSource, Secrets},
    transport::{TlsTransport, accept},
};

const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// A company's certificate authority, and a directory for the certificates that it signs.
struct Company {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Company {
    fn new() -> Company {
        let (dir, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        std::fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Company { dir, issuer: Issuer::new(params, key) }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Issues a certificate for `names`. If `nodes` is true, nodes also use this authority to verify each other.
    fn signed(&self, names: &[&str], nodes: bool) -> CertificateFiles {
        let key = KeyPair::generate().unwrap();
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let cert = CertificateParams::new(names.clone()).unwrap().signed_by(&key, &self.issuer).unwrap();
        let files = CertificateFiles {
            cert: self.file(&format!("{}.pem", names[0])),
            key: self.file(&format!("{}.key", names[0])),
            ca: nodes.then(|| self.file("ca.pem")),
        };
        std::fs::write(&files.cert, cert.pem()).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        files
    }
}

fn identity(files: Option<CertificateFiles>) -> Arc<Identity> {
    let secret = SecretSource::Variable(Secrets::parse(SECRET).unwrap());
    Identity::new("n", Vec::new(), &secret, files, false).unwrap()
}

/// Connects one node to another, and returns the client's error if the handshake fails.
async fn handshake_error(caller: Option<CertificateFiles>, server: Option<CertificateFiles>) -> Option<String> {
    let mut gate = TlsTransport(identity(server)).listen("127.0.0.1:0").await.unwrap();
    let addr = gate.addr().unwrap().to_string();
    let serving = tokio::spawn(async move { gate.accept().await.map(drop) });
    let called = TlsTransport(identity(caller)).connect(&addr, LinkPurpose::Store).await;
    serving.abort();
    called.err().map(|error| error.to_string())
}

#[tokio::test]
async fn nodes_accept_only_node_certificates_from_a_company_ca() {
    let company = Company::new();
    let node = |name| Some(company.signed(&[name, PEER_NAME], true));
    assert_eq!(handshake_error(node("a"), node("b")).await, None);
    for (caller, server) in [(None, node("b")), (node("a"), None)] {
        let refused = handshake_error(caller, server).await.expect("the handshake fails");
        assert!(refused.contains("certificate"), "{refused}");
    }

    // A client that presents a web server's certificate from the same authority is rejected.
    let gate = TlsTransport(identity(node("b"))).listen("127.0.0.1:0").await.unwrap();
    let web = company.signed(&["www.example.com"], true);
    let mut web_client = ClientConfig::clone(&identity(node("a")).now().tls.client);
    let [cert, key] = [web.cert.to_str().unwrap(), web.key.to_str().unwrap()];
    web_client.client_auth_cert_resolver =
        Arc::new(pem::own(("tls-cert", cert), ("tls-key", key), web_client.crypto_provider()).unwrap());
    let mut called = called(&gate.addr().unwrap().to_string(), PEER_NAME, web_client).await.unwrap();
    let refused = called.read_u8().await.unwrap_err();
    assert!(refused.to_string().contains("alert"), "{refused}");
}

async fn called(addr: &str, name: &str, tls: ClientConfig) -> std::io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    TlsConnector::from(Arc::new(tls)).connect(name, TcpStream::connect(addr).await.unwrap()).await
}

#[tokio::test]
async fn the_api_presents_different_certificates_to_browsers_and_to_nodes() {
    let company = Company::new();
    let files = company.signed(&["feeds.example.com"], false);
    let identity = identity(Some(files));
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = port.local_addr().unwrap().to_string();
    let api = Arc::clone(&identity.now().tls.api);
    let serving = tokio::spawn(async move {
        loop {
            let caller = port.accept().await.unwrap().0;
            if let Ok(mut caller) = accept(Arc::clone(&api), caller).await {
                caller.write_u8(7).await.unwrap();
            }
        }
    });
    let mut browser = client_without_roots();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(company.file("ca.pem")).unwrap()).unwrap();
    browser = ClientConfig::builder_with_provider(Arc::clone(browser.crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut seen = called(&addr, "feeds.example.com", browser.clone()).await.unwrap();
    assert_eq!(seen.read_u8().await.unwrap(), 7);
    assert!(called(&addr, "other.example.com", browser).await.is_err());
    let member = client_of_members(&identity.now().secrets).unwrap();
    assert_eq!(called(&addr, "10.0.0.1", member).await.unwrap().read_u8().await.unwrap(), 7);
    serving.abort();
}

#[test]
fn an_unusable_certificate_or_key_file_is_rejected_with_a_specific_error() {
    let company = Company::new();
    let (one, other) = (company.signed(&["a"], false), company.signed(&["b"], false));
    let secret = SecretSource::Variable(Secrets::parse(SECRET).unwrap());
    let error_for =
        |files: CertificateFiles| Identity::new("n", Vec::new(), &secret, Some(files), false).unwrap_err().0;
    let mixed = error_for(CertificateFiles { key: other.key, ..one.clone() });
    assert!(mixed.contains("is not the key of"), "{mixed}");
    let unnamed = error_for(company.signed(&["www.example.com"], true));
    assert!(unnamed.contains("would not accept this certificate for peer.tenure"), "{unnamed}");
    let missing = error_for(CertificateFiles { cert: Path::new("/nowhere.pem").to_owned(), ..one });
    assert!(missing.contains("tls-cert /nowhere.pem"), "{missing}");
}
