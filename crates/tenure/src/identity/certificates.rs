//! Certificates that people made themselves: one for the API that browsers know, and an authority of their own for the
//! nodes.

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
    crypto::ring as provider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};
use tenure_connect::pem;
use x509_cert::{Certificate, der::Decode as _};

use super::authority::{Broken, Ends, MEMBERS, PEER};

const DAY_SECONDS: u64 = 24 * 3600;
/// A certificate is reported so many days before it expires.
const WARNING_DAYS: u64 = 14;

/// What to say about a certificate that expires at that time, if it is soon. Both times are in Unix seconds.
pub fn expiry_warning(expires: u64, now: u64) -> Option<String> {
    let when = match expires.checked_sub(now).map(|left| left / DAY_SECONDS) {
        None => "has expired".to_owned(),
        Some(0) => "expires within a day".to_owned(),
        Some(days @ ..WARNING_DAYS) => format!("expires in less than {} days", days + 1),
        Some(_) => return None,
    };
    Some(format!("the certificate of --tls-cert or --tls-ca {when}; replace the file, which is read without a restart"))
}

/// Where they are, in PEM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Files {
    /// What this node shows.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// Who signs the certificates of nodes; none: what follows from the secret.
    pub ca: Option<PathBuf>,
}

impl Files {
    /// Differs when one of them does. One that cannot be read now is told when it is used.
    pub(super) fn mark(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for file in [Some(&self.cert), Some(&self.key), self.ca.as_ref()].into_iter().flatten() {
            fs::read(file).unwrap_or_default().hash(&mut hasher);
        }
        hasher.finish()
    }

    /// When the first certificate of the node's chain expires, or the last of the trusted authorities, in Unix seconds.
    pub(super) fn expires(&self) -> Option<u64> {
        let ends = |file: &PathBuf| {
            let all = pem::certificates("", &file.display().to_string()).unwrap_or_default().into_iter();
            let all = all.filter_map(|der| Certificate::from_der(&der).ok());
            all.map(|it| it.tbs_certificate.validity.not_after.to_unix_duration().as_secs())
        };
        ends(&self.cert).chain(self.ca.as_ref().and_then(|ca| ends(ca).max())).min()
    }

    /// What a node shows and trusts with them.
    ///
    /// # Errors
    /// What is wrong with a file.
    pub(super) fn change(&self, ends: &mut Ends) -> Result<(), Broken> {
        let provider = Arc::new(provider::default_provider());
        let [cert, key] = [&self.cert, &self.key].map(|file| file.display().to_string());
        let shown = Arc::new(pem::own(("tls-cert", &cert), ("tls-key", &key), &provider)?);
        let mut api = ServerConfig::clone(&ends.api);
        api.cert_resolver = Arc::new(Shown { to_members: api.cert_resolver, to_others: Arc::clone(&shown) as _ });
        ends.api = Arc::new(api);
        let Some(ca) = &self.ca else { return Ok(()) };
        let mut roots = RootCertStore::empty();
        for certificate in pem::certificates("tls-ca", &ca.display().to_string())? {
            roots.add(certificate)?;
        }
        let roots = Arc::new(roots);
        // Others would refuse it, and only they would be told.
        let own = pem::certificates("tls-cert", &cert)?;
        let judge = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        if let [leaf, chain @ ..] = &own[..] {
            let taken = judge.verify_server_cert(leaf, chain, &ServerName::try_from(PEER)?, &[], UnixTime::now());
            taken.map_err(|error| format!("tls-cert {cert}: nodes would not take it for {PEER}: {error}"))?;
        }
        let signed = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13])?;
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
        ends.client = Arc::new(client.with_root_certificates(roots).with_client_cert_resolver(Arc::clone(&shown) as _));
        ends.server = Arc::new(server.with_client_cert_verifier(Arc::new(Member(signed))).with_cert_resolver(shown));
        Ok(())
    }
}

/// Nodes and `tenure` know the API by the cluster's secret, everybody else by the people's own certificate.
#[derive(Debug)]
struct Shown {
    to_members: Arc<dyn ResolvesServerCert>,
    to_others: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for Shown {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_member = hello.alpn().is_some_and(|mut said| said.any(|protocol| protocol == MEMBERS));
        if is_member { &self.to_members } else { &self.to_others }.resolve(hello)
    }
}

/// A company's authority signs many things: a node is only who has the name of one.
#[derive(Debug)]
struct Member(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for Member {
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
        let name = ServerName::try_from(PEER).map_err(|error| rustls::Error::General(error.to_string()))?;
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
