//! Generates the certificates for a server that uses TLS, and for its clients.

use std::{fs, path::PathBuf};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// The PEM files of a new certificate authority (CA) and of two certificates that it has signed. The files are removed
/// when this value is dropped, so keep it for as long as a server uses them.
#[derive(Debug)]
pub struct TestCertificates {
    /// The CA's certificate.
    pub ca: PathBuf,
    /// The server's certificate, which is valid for `localhost` and `127.0.0.1`.
    pub server_cert: PathBuf,
    /// The server's private key, in PKCS #8.
    pub server_key: PathBuf,
    /// The client's certificate, with the common name `client`.
    pub client_cert: PathBuf,
    /// The client's private key, in PKCS #8.
    pub client_key: PathBuf,
    _dir: tempfile::TempDir,
}

impl TestCertificates {
    /// Generates the files. Each call creates a different CA.
    ///
    /// # Panics
    ///
    /// If the files cannot be written.
    pub fn generate() -> TestCertificates {
        let dir = tempfile::Builder::new().prefix("tenure-certificates-").tempdir().expect("a temporary directory");
        let write = |name: &str, pem: String| {
            let path = dir.path().join(name);
            fs::write(&path, pem).expect("writing a PEM file");
            path
        };
        // With a unique name, another CA's certificate fails with an unknown issuer rather than a bad signature.
        let mut ca = parameters(&dir.path().file_name().unwrap_or_default().to_string_lossy(), &[]);
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().expect("a key")).expect("a CA");
        let issue = |name: &str, hosts: &[&str]| {
            let key = KeyPair::generate().expect("a key");
            let certificate = parameters(name, hosts).signed_by(&key, &ca).expect("a certificate");
            (write(&format!("{name}.pem"), certificate.pem()), write(&format!("{name}.key"), key.serialize_pem()))
        };
        let (server_cert, server_key) = issue("server", &["localhost", "127.0.0.1"]);
        let (client_cert, client_key) = issue("client", &["client"]);
        TestCertificates { ca: write("ca.pem", ca.pem()), server_cert, server_key, client_cert, client_key, _dir: dir }
    }
}

fn parameters(common_name: &str, hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut parameters = CertificateParams::new(hosts).expect("valid host names");
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    parameters
}
