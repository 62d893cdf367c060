//! Certificates supplied by the operator: an API certificate that browsers trust, and optionally a certificate
//! authority for the nodes.

use std::{
    fs,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    path::PathBuf,
    sync::Arc,
};

use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerifier as _},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};
use tenure_system::pem;
use x509_cert::{Certificate, der::Decode as _};

use crate::{
    authority::{MEMBER_ALPN, PEER_NAME, TlsConfigs},
    derive::IdentityError,
};

const SECONDS_PER_DAY: u64 = 24 * 3600;
/// The number of days before a certificate's expiry at which warnings begin.
const WARNING_DAYS: u64 = 14;

/// Returns a warning if a certificate that expires at `expires` has expired or will soon. Both times are in Unix
/// seconds.
pub fn expiry_warning(expires: u64, now: u64) -> Option<String> {
    let when = match expires.checked_sub(now).map(|left| left / SECONDS_PER_DAY) {
        None => "has expired".to_owned(),
        Some(0) => "expires within a day".to_owned(),
        Some(days @ ..WARNING_DAYS) => format!("expires in less than {} days", days + 1),
        Some(_) => return None,
    };
    Some(format!(
        "the certificate in --tls-cert or --tls-ca {when}; replace it (a file is reloaded automatically, but \
         env:NAME requires a restart)"
    ))
}

/// The paths of the operator's PEM files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateFiles {
    /// The certificate chain that this node presents.
    pub cert: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// The authority that signs the nodes' certificates. If `None`, nodes use the authority derived from the secret.
    pub ca: Option<PathBuf>,
}

impl CertificateFiles {
    /// Returns a hash of the files' contents, to detect changes. An unreadable file counts as empty; the error is
    /// reported when the file is loaded.
    pub(crate) fn content_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for file in [Some(&self.cert), Some(&self.key), self.ca.as_ref()].into_iter().flatten() {
            fs::read(file).unwrap_or_default().hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Returns the time at which the certificate files stop being usable, in Unix seconds. This happens as soon as one
    /// certificate in the node's chain has expired, or all trusted CA certificates have expired.
    pub(crate) fn expires(&self) -> Option<u64> {
        let ends = |file: &PathBuf| {
            let all = pem::certificates("", &file.display().to_string()).unwrap_or_default().into_iter();
            let all = all.filter_map(|der| Certificate::from_der(&der).ok());
            all.map(|it| it.tbs_certificate().validity().not_after.to_unix_duration().as_secs())
        };
        ends(&self.cert).chain(self.ca.as_ref().and_then(|ca| ends(ca).max())).min()
    }

    /// Loads the files into a node's TLS configurations.
    ///
    /// # Errors
    /// Fails if a file cannot be read or is invalid.
    pub(crate) fn apply_to(&self, ends: &mut TlsConfigs) -> Result<(), IdentityError> {
        let provider = Arc::new(tenure_system::tls::provider());
        let [cert, key] = [&self.cert, &self.key].map(|file| file.display().to_string());
        let certified_key = Arc::new(pem::own(("tls-cert", &cert), ("tls-key", &key), &provider)?);
        let mut api = ServerConfig::clone(&ends.api);
        api.cert_resolver =
            Arc::new(ApiCertResolver { to_members: api.cert_resolver, to_others: Arc::clone(&certified_key) as _ });
        ends.api = Arc::new(api);
        let Some(ca) = &self.ca else { return Ok(()) };
        let mut roots = RootCertStore::empty();
        for certificate in pem::certificates("tls-ca", &ca.display().to_string())? {
            roots.add(certificate)?;
        }
        let roots = Arc::new(roots);
        // Verify this node's own certificate now. Other nodes would reject an invalid certificate, and without this
        // check the error would appear only in their logs.
        let own = pem::certificates("tls-cert", &cert)?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        if let [leaf, chain @ ..] = &own[..] {
            let verified =
                verifier.verify_server_cert(leaf, chain, &ServerName::try_from(PEER_NAME)?, &[], UnixTime::now());
            verified.map_err(|error| {
                format!("tls-cert {cert}: other nodes would not accept this certificate for {PEER_NAME}: {error}")
            })?;
        }
        let signed = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13])?;
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
        ends.client =
            Arc::new(client.with_root_certificates(roots).with_client_cert_resolver(Arc::clone(&certified_key) as _));
        ends.server = Arc::new(
            server.with_client_cert_verifier(Arc::new(PeerVerifier(signed))).with_cert_resolver(certified_key),
        );
        Ok(())
    }
}

/// Selects which certificate the API presents to a client. Nodes and the `tenure` command get the certificate derived
/// from the cluster secret. All other clients get the operator's certificate.
#[derive(Debug)]
struct ApiCertResolver {
    to_members: Arc<dyn ResolvesServerCert>,
    to_others: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for ApiCertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_member = hello.alpn().is_some_and(|mut offered| offered.any(|protocol| protocol == MEMBER_ALPN));
        if is_member { &self.to_members } else { &self.to_others }.resolve(hello)
    }
}

/// Accepts only client certificates that are valid for the name `peer.tenure`. A trusted signature is not enough,
/// because a company's certificate authority also signs certificates for many other purposes.
#[derive(Debug)]
struct PeerVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.0.verify_client_cert(leaf, chain, now)?;
        let name = ServerName::try_from(PEER_NAME).map_err(|error| rustls::Error::General(error.to_string()))?;
        verify_server_name(&ParsedCertificate::try_from(leaf)?, &name)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests;
