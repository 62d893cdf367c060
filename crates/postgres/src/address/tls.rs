//! TLS configuration from libpq's connection parameters.

use std::{path::Path, sync::Arc, time::SystemTime};

use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    version::{TLS12, TLS13},
};
use tenure_net::certificate::{CertificateVerifier, Check};
use tenure_system::pem;
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::conninfo::ConnectionParameters;

/// The name of the parameter for the file of trusted certificates, for use in error messages.
const ROOT_CERT_PARAMETER: &str = "sslrootcert";

/// The part of `sslmode` that decides whether to encrypt. Certificate verification is described by a [`Check`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    Disable,
    /// Encrypt only if the server requires it.
    Allow,
    /// Encrypt if the server supports it.
    Prefer,
    Require,
}

/// The TLS settings of a connection string, and the files that they name. The files are read again when they change,
/// because certificates can be renewed while a flow runs.
pub(super) struct Tls {
    mode: Mode,
    check: Check,
    /// The `sslrootcert` file, or `None` to use the system's certificate authorities.
    root: Option<String>,
    /// The client certificate and key files (`sslcert` and `sslkey`).
    client_cert: Option<(String, String)>,
    enable_sni: bool,
    tls13_only: bool,
    direct: bool,
    ready: Mutex<Option<CachedConnector>>,
}

struct CachedConnector {
    changed: Vec<Option<SystemTime>>,
    connector: MakeRustlsConnect,
}

impl Tls {
    /// Parses the TLS parameters without reading any files.
    ///
    /// As in libpq, `require` and weaker modes do not verify the server's certificate unless `sslrootcert` is set.
    /// Unlike libpq, this ignores files in the home directory. A node that runs as a service has no home directory, or
    /// not the same one as the user who tested the connection string.
    ///
    /// If `sends_token` is true, encryption is required, because an IAM token is sent as a cleartext password.
    pub(super) fn configured(given: &ConnectionParameters, sends_token: bool) -> Result<Tls, String> {
        let modes = [
            ("disable", (Mode::Disable, Check::Nothing)),
            ("allow", (Mode::Allow, Check::Nothing)),
            ("prefer", (Mode::Prefer, Check::Nothing)),
            ("require", (Mode::Require, Check::Nothing)),
            ("verify-ca", (Mode::Require, Check::Issuer)),
            ("verify-full", (Mode::Require, Check::IssuerAndName)),
        ];
        let system = given.get("sslrootcert") == Some("system");
        let root = given.get("sslrootcert").filter(|_| !system).map(str::to_owned);
        let configured = given.one_of("sslmode", &modes)?;
        let (mode, check) = match configured {
            None if system => (Mode::Require, Check::IssuerAndName),
            None if sends_token => (Mode::Require, Check::Nothing),
            None => (Mode::Prefer, Check::Nothing),
            Some(configured) => configured,
        };
        if sends_token && mode != Mode::Require {
            return Err("aws_iam=true needs sslmode=require, verify-ca or verify-full".to_owned());
        }
        // The host name must be checked too, because anyone can get a certificate for their own domain from a public
        // authority.
        if system && check != Check::IssuerAndName {
            return Err("sslrootcert=system needs sslmode=verify-full".to_owned());
        }
        let client_cert = match (given.get("sslcert"), given.get("sslkey")) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some((certificate.to_owned(), key.to_owned())),
            _ => return Err("sslcert and sslkey must be set together".to_owned()),
        };
        let direct = given.one_of("sslnegotiation", &[("postgres", false), ("direct", true)])?.unwrap_or(false);
        if direct && mode != Mode::Require {
            return Err("sslnegotiation=direct needs sslmode=require, verify-ca or verify-full".to_owned());
        }
        let versions = [("TLSv1", false), ("TLSv1.1", false), ("TLSv1.2", false), ("TLSv1.3", true)];
        Ok(Tls {
            mode,
            check: if root.is_some() { check.max(Check::Issuer) } else { check },
            root,
            client_cert,
            enable_sni: given.one_of("sslsni", &[("1", true), ("0", false)])?.unwrap_or(true),
            tls13_only: given.one_of("ssl_min_protocol_version", &versions)?.unwrap_or(false),
            direct,
            ready: Mutex::default(),
        })
    }

    /// Returns the TLS modes to try, in order.
    pub(super) fn ssl_modes(&self) -> &'static [SslMode] {
        match self.mode {
            Mode::Disable => &[SslMode::Disable],
            Mode::Allow => &[SslMode::Disable, SslMode::Require],
            Mode::Prefer => &[SslMode::Prefer, SslMode::Disable],
            Mode::Require => &[SslMode::Require],
        }
    }

    pub(super) fn is_required(&self) -> bool {
        self.mode == Mode::Require
    }

    /// Returns the TLS connector, reading the certificate files again if they have changed. May block, so do not call
    /// it on an async worker thread.
    pub(super) fn connector(&self) -> Result<MakeRustlsConnect, String> {
        let client_cert = self.client_cert.iter().flat_map(|(certificate, key)| [certificate, key]);
        let modified = |file: &String| Path::new(file).metadata().ok()?.modified().ok();
        let changed: Vec<Option<SystemTime>> = self.root.iter().chain(client_cert).map(modified).collect();
        let mut ready = self.ready.lock();
        if let Some(ready) = ready.as_ref().filter(|ready| ready.changed == changed) {
            return Ok(ready.connector.clone());
        }
        let connector = MakeRustlsConnect::new(self.config()?);
        *ready = Some(CachedConnector { changed, connector: connector.clone() });
        Ok(connector)
    }

    fn config(&self) -> Result<ClientConfig, String> {
        let provider = Arc::new(tenure_system::tls::provider());
        let judge = Arc::new(self.judge(&provider)?);
        let versions = if self.tls13_only { &[&TLS13][..] } else { &[&TLS13, &TLS12] };
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)
            .map_err(|error| format!("TLS: {error}"))?
            .dangerous()
            .with_custom_certificate_verifier(judge);
        let mut config = match &self.client_cert {
            Some((certificate, key)) if self.mode != Mode::Disable => config.with_client_cert_resolver(Arc::new(
                pem::own(("sslcert", certificate), ("sslkey", key), &provider).map_err(|error| error.0)?,
            )),
            _ => config.with_no_client_auth(),
        };
        config.enable_sni = self.enable_sni;
        if self.direct {
            // The server requires ALPN when TLS starts directly, without an `SSLRequest`.
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        Ok(config)
    }

    fn judge(&self, provider: &Arc<CryptoProvider>) -> Result<CertificateVerifier, String> {
        let unverified = || {
            Ok(CertificateVerifier::new(
                Check::Nothing,
                Vec::new(),
                RootCertStore::empty(),
                provider,
                ROOT_CERT_PARAMETER,
            ))
        };
        let known = match &self.root {
            _ if self.mode == Mode::Disable || self.check == Check::Nothing => return unverified(),
            None => Vec::new(),
            Some(file) => match pem::certificates(ROOT_CERT_PARAMETER, file) {
                // If `sslmode` also allows unencrypted connections, an unreadable root certificate file is not an
                // error. Skip certificate verification instead.
                Err(_) if self.mode != Mode::Require => return unverified(),
                known => known.map_err(|error| error.0)?,
            },
        };
        let mut system = RootCertStore::empty();
        // As in libpq, if a root certificate file is set, only its certificates are trusted. Otherwise use the system's
        // certificates, skipping any that cannot be parsed.
        if self.root.is_none() {
            system.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        Ok(CertificateVerifier::new(self.check, known, system, provider, ROOT_CERT_PARAMETER))
    }
}
