//! TLS configuration for sources: trusted certificate authorities and the client certificate.

use std::{collections::HashMap, fmt, io::ErrorKind, path::Path, sync::Arc, time::SystemTime};

use parking_lot::{Mutex, MutexGuard};
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tenure_document::flow::{Reason, reason::Code};
use tenure_system::pem;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    certificate,
    certificate::{CertificateVerifier, Check},
    socket::FeedSocket,
};

/// A TCP connection to a feed, with or without TLS.
pub trait FeedStream: AsyncRead + AsyncWrite + Unpin + Send {
    /// Returns the underlying socket.
    fn socket(&mut self) -> &mut FeedSocket;
}

impl FeedStream for FeedSocket {
    fn socket(&mut self) -> &mut FeedSocket {
        self
    }
}

impl FeedStream for Box<TlsStream<FeedSocket>> {
    fn socket(&mut self) -> &mut FeedSocket {
        self.get_mut().0
    }
}

/// The TLS files that a source is configured with.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Files {
    /// Additional certificate authorities, or the server's own certificate.
    pub ca: Option<String>,
    /// The client certificate.
    pub certificate: Option<String>,
    /// The client certificate's private key, if it is in a separate file.
    pub key: Option<String>,
}

/// A cache of TLS configurations, keyed by their files. Connections share a configuration because a root store uses far
/// more memory than a connection.
#[derive(Clone, Default)]
pub struct Trust(Arc<Mutex<All>>);

type All = HashMap<Files, Arc<Mutex<Option<Known>>>>;

struct Known {
    /// The modification times of the files, used to reload them after a renewal.
    changed: Vec<Option<SystemTime>>,
    config: Arc<ClientConfig>,
}

impl Trust {
    /// Performs the TLS handshake on a connection to `address` (`host:port`), and verifies the server's certificate.
    pub async fn encrypt<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        files: Files,
        address: &str,
        stream: S,
        when_closed: impl FnOnce(),
    ) -> Result<Box<TlsStream<S>>, Reason> {
        let failed = |error: &dyn fmt::Display| source_failed(format!("TLS handshake with {address} failed: {error}"));
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned()).map_err(|error| failed(&error))?;
        let config = self.config(files.clone()).await?;
        let shaken = TlsConnector::from(config).connect(name, stream).await;
        shaken.map(Box::new).map_err(|error| {
            // The handshake failed, so evict the cached configuration. The system's root certificates may have changed
            // since they were loaded.
            self.known().remove(&files);
            if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) {
                when_closed();
            }
            failed(&certificate::handshake_error_message(&error).unwrap_or_else(|| error.to_string()))
        })
    }

    fn known(&self) -> MutexGuard<'_, All> {
        self.0.lock()
    }

    /// Returns the configuration for `files`. Runs on a blocking thread, because it accesses the file system.
    async fn config(&self, files: Files) -> Result<Arc<ClientConfig>, Reason> {
        let trust = self.clone();
        let read = tokio::task::spawn_blocking(move || trust.read(files));
        read.await.unwrap_or_else(|gone| Err(source_failed(format!("cannot read the TLS certificates: {gone}"))))
    }

    fn read(&self, files: Files) -> Result<Arc<ClientConfig>, Reason> {
        let modified = |file: &String| Path::new(file).metadata().ok()?.modified().ok();
        let changed: Vec<_> = [&files.ca, &files.certificate, &files.key].into_iter().flatten().map(modified).collect();
        // Lock each entry separately, so that a slow file does not block flows that use other files.
        let known = Arc::clone(self.known().entry(files.clone()).or_default());
        let mut known = known.lock();
        if let Some(same) = known.as_ref().filter(|known| known.changed == changed) {
            return Ok(same.config.clone());
        }
        let config = Arc::new(
            client(&files).map_err(|error| source_failed(format!("cannot set up TLS on this node: {error}")))?,
        );
        *known = Some(Known { changed, config: config.clone() });
        Ok(config)
    }
}

fn source_failed(detail: String) -> Reason {
    Reason::new(Code::SourceFailed, detail)
}

fn client(files: &Files) -> Result<ClientConfig, String> {
    let provider = Arc::new(tenure_system::tls::provider());
    let mut system = RootCertStore::empty();
    // Skip invalid system certificates rather than failing.
    system.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let known = files.ca.as_ref().map_or(Ok(Vec::new()), |file| pem::certificates("tls_ca", file));
    let known = known.map_err(|error| error.0)?;
    if system.is_empty() && known.is_empty() {
        return Err("no certificate authority is trusted; install ca-certificates, or set tls_ca".to_owned());
    }
    let judge = CertificateVerifier::new(Check::IssuerAndName, known, system, &provider, "tls_ca");
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| format!("TLS: {error}"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(judge));
    let Some(certificate) = &files.certificate else { return Ok(config.with_no_client_auth()) };
    let key = files.key.as_ref().unwrap_or(certificate);
    let own = pem::own(("tls_cert", certificate), ("tls_key", key), &provider).map_err(|error| error.0)?;
    Ok(config.with_client_cert_resolver(Arc::new(own)))
}
