//! Whom a source trusts, and as whom it comes.

use std::{
    collections::HashMap,
    fmt,
    io::ErrorKind,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use rustls::{ClientConfig, RootCertStore, crypto::ring, pki_types::ServerName};
use tenure_core::flow::{Reason, reason::Code};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    certificate::{self, Check, Judge},
    pem,
};

/// The files that a source names.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Files {
    /// Further authorities, or the server's own certificate.
    pub(crate) ca: Option<String>,
    /// This client's certificate.
    pub(crate) certificate: Option<String>,
    /// The key to it, if it is in another file.
    pub(crate) key: Option<String>,
}

/// TLS settings by their files. Shared by all connections that use the same: a set of roots is far larger than a
/// connection.
#[derive(Clone, Default)]
pub(crate) struct Trust(Arc<Mutex<All>>);

type All = HashMap<Files, Arc<Mutex<Option<Known>>>>;

struct Known {
    /// When the files were last changed, so that renewed ones are read again.
    changed: Vec<Option<SystemTime>>,
    config: Arc<ClientConfig>,
}

impl Trust {
    /// Encrypts a connection to `address`, which is `host:port`, and checks who answers there.
    pub(crate) async fn encrypt<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        files: Files,
        address: &str,
        stream: S,
        when_closed: impl FnOnce(),
    ) -> Result<Box<TlsStream<S>>, Reason> {
        let failed = |error: &dyn fmt::Display| refused(format!("TLS with {address}: {error}"));
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned()).map_err(|error| failed(&error))?;
        let config = self.config(files.clone()).await?;
        let shaken = TlsConnector::from(config).connect(name, stream).await;
        shaken.map(Box::new).map_err(|error| {
            // The system's authorities may have changed since they were read.
            self.known().remove(&files);
            if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) {
                when_closed();
            }
            failed(&certificate::refusal(&error).unwrap_or_else(|| error.to_string()))
        })
    }

    fn known(&self) -> MutexGuard<'_, All> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first use reads files.
    async fn config(&self, files: Files) -> Result<Arc<ClientConfig>, Reason> {
        let trust = self.clone();
        let read = tokio::task::spawn_blocking(move || trust.read(files));
        read.await.unwrap_or_else(|gone| Err(refused(format!("reading certificates: {gone}"))))
    }

    fn read(&self, files: Files) -> Result<Arc<ClientConfig>, Reason> {
        let modified = |file: &String| Path::new(file).metadata().ok()?.modified().ok();
        let changed: Vec<_> = [&files.ca, &files.certificate, &files.key].into_iter().flatten().map(modified).collect();
        // Files may take long; who needs others does not wait for them.
        let known = Arc::clone(self.known().entry(files.clone()).or_default());
        let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(same) = known.as_ref().filter(|known| known.changed == changed) {
            return Ok(same.config.clone());
        }
        let config = Arc::new(client(&files).map_err(|error| refused(format!("on this node: {error}")))?);
        *known = Some(Known { changed, config: config.clone() });
        Ok(config)
    }
}

fn refused(detail: String) -> Reason {
    Reason::new(Code::SourceFailed, detail)
}

fn client(files: &Files) -> Result<ClientConfig, String> {
    let provider = Arc::new(ring::default_provider());
    let mut system = RootCertStore::empty();
    // One bad certificate of the system's is no reason to refuse the others.
    system.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let known = files.ca.as_ref().map_or(Ok(Vec::new()), |file| pem::certificates("tls_ca", file))?;
    if system.is_empty() && known.is_empty() {
        return Err("no certificate authority is trusted; install ca-certificates, or give tls_ca".to_owned());
    }
    let judge = Judge::new(Check::IssuerAndName, known, system, &provider, "tls_ca");
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| format!("TLS: {error}"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(judge));
    let Some(certificate) = &files.certificate else { return Ok(config.with_no_client_auth()) };
    let key = files.key.as_ref().unwrap_or(certificate);
    let own = pem::own(("tls_cert", certificate), ("tls_key", key), &provider)?;
    Ok(config.with_client_cert_resolver(Arc::new(own)))
}
