//! Creates certificates with `openssl`, following the section "Creating Certificates" of the PostgreSQL manual.

use std::{fs, process::Command};

use tempfile::TempDir;

/// A server's certificate and key, and the root certificate that a client would trust for it, all in PEM format.
pub(crate) struct ServerCertificate {
    pub(crate) certificate: String,
    pub(crate) key: String,
    pub(crate) root: String,
}

/// A temporary working directory for `openssl`.
struct Files(TempDir);

impl Files {
    fn new() -> Files {
        Files(tempfile::tempdir().unwrap())
    }

    fn openssl(&self, arguments: &str) {
        let done = Command::new("openssl").args(arguments.split(' ')).current_dir(&self.0).output();
        let done = done.expect("openssl runs; install it (Debian: apt-get install openssl)");
        assert!(done.status.success(), "openssl {arguments}: {}", String::from_utf8_lossy(&done.stderr));
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).unwrap()
    }

    fn made(&self, root: &str) -> ServerCertificate {
        ServerCertificate { certificate: self.read("server.crt"), key: self.read("server.key"), root: self.read(root) }
    }
}

/// Follows the manual's first recipe, "a simple self-signed certificate", with the extra options in `further`.
pub(crate) fn self_signed(name: &str, further: &str) -> ServerCertificate {
    let files = Files::new();
    let recipe = "req -new -x509 -days 365 -nodes -text -out server.crt -keyout server.key";
    files.openssl(format!("{recipe} -subj /CN={name} {further}").trim_end());
    files.made("server.crt")
}

/// Creates a certificate with the PostgreSQL manual's second recipe, "a server certificate whose identity can be
/// validated by clients". `further` holds extra `openssl` options for the server's certificate. If `further` is empty,
/// OpenSSL 3.0 creates an X.509 version 1 certificate.
pub(crate) fn issued(name: &str, further: &str) -> ServerCertificate {
    let files = Files::new();
    fs::write(files.0.path().join("openssl.cnf"), "[v3_ca]\nbasicConstraints = critical,CA:true\n").unwrap();
    files.openssl("req -new -nodes -text -out root.csr -keyout root.key -subj /CN=root.yourdomain.com");
    let itself = "-extfile openssl.cnf -extensions v3_ca -signkey root.key -out root.crt";
    files.openssl(&format!("x509 -req -in root.csr -text -days 3650 {itself}"));
    files.openssl(&format!("req -new -nodes -text -out server.csr -keyout server.key -subj /CN={name}"));
    let by_root = "-CA root.crt -CAkey root.key -CAcreateserial -out server.crt";
    files.openssl(format!("x509 -req -in server.csr -text -days 365 {by_root} {further}").trim_end());
    files.made("root.crt")
}

/// Creates an expired self-signed certificate. It uses `rcgen`, because the manual's `openssl` commands cannot create
/// one.
pub(crate) fn expired(name: &str) -> ServerCertificate {
    let mut wanted = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
    wanted.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = wanted.self_signed(&key).unwrap().pem();
    ServerCertificate { root: certificate.clone(), certificate, key: key.serialize_pem() }
}
