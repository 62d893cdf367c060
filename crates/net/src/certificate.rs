//! Verifies server certificates by libpq's rules, so that any certificate that `psql` accepts is accepted here too.
//!
//! On its own, rustls rejects most certificates created by following the PostgreSQL manual: CA certificates used as
//! server certificates, X.509 version 1 certificates, and certificates with a common name but no `subjectAltName`.

use std::{error::Error, net::IpAddr, sync::Arc};

use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, OtherError, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime},
    server::ParsedCertificate,
};
use x509_cert::{
    Certificate, TbsCertificate, Version,
    der::{Any, Decode, Encode, EncodeValue, Tagged, oid::db::rfc4519::CN},
    ext::pkix::{BasicConstraints, SubjectAltName, name::GeneralName},
    spki::SubjectPublicKeyInfoOwned,
};

/// The error for a CA certificate that has expired or is not valid yet. rustls has no error for this case, so we reuse
/// a variant that rustls never returns itself.
const CA_VALIDITY_ERROR: CertificateError = CertificateError::ApplicationVerificationFailure;

/// How strictly a server certificate is verified.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Check {
    /// Any certificate is accepted.
    Nothing,
    /// The certificate must have a trusted issuer.
    Issuer,
    /// The certificate must have a trusted issuer and match the host name.
    IssuerAndName,
}

/// Verifies server certificates. At every [`Check`] level, the server must prove that it has the certificate's private
/// key.
#[derive(Debug)]
pub struct CertificateVerifier {
    check: Check,
    /// The contents of the trusted certificates file: CA certificates, or the server's own certificate.
    trusted: Vec<CertificateDer<'static>>,
    /// The standard verifier for the system's CAs. It always checks the host name as well as the chain. Anyone can get
    /// a certificate from a public CA for their own domain, so a valid chain alone does not identify the server.
    usual: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
    /// The name of the setting that specifies the trusted certificates file, for error messages.
    file: &'static str,
}

impl CertificateVerifier {
    /// Creates a verifier that makes the given checks.
    pub fn new(
        check: Check,
        trusted: Vec<CertificateDer<'static>>,
        system: RootCertStore,
        provider: &Arc<CryptoProvider>,
        file: &'static str,
    ) -> CertificateVerifier {
        // Building the verifier fails only if the system has no CA certificates. In that case, continue without this
        // verifier.
        let usual = WebPkiServerVerifier::builder_with_provider(system.into(), Arc::clone(provider)).build().ok();
        CertificateVerifier { check, trusted, usual, provider: Arc::clone(provider), file }
    }

    /// Returns the trusted certificates that may issue other certificates and satisfy `wanted`.
    fn issuers(&self, wanted: impl Fn(&TbsCertificate) -> bool) -> RootCertStore {
        let is_issuer =
            |der: &&CertificateDer<'_>| read(der).is_some_and(|it| may_issue(&it) && wanted(it.tbs_certificate()));
        let mut issuers = RootCertStore::empty();
        issuers.add_parsable_certificates(self.trusted.iter().filter(is_issuer).cloned());
        issuers
    }

    /// Verifies a certificate against the trusted certificates file, as libpq does.
    fn verify_against_trusted(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let certificate = read(presented).ok_or(CertificateError::BadEncoding)?;
        let certificate = certificate.tbs_certificate();
        // If the server presents a certificate that is itself in the trusted file, no issuer is needed.
        if !self.trusted.contains(presented) && !self.is_v1_from_trusted_ca(presented, now) {
            if certificate.version() == Version::V1 && intermediates.is_empty() {
                return Err(CertificateError::UnknownIssuer);
            }
            let algorithms = self.provider.signature_verification_algorithms.all;
            let parsed = ParsedCertificate::try_from(presented).map_err(to_certificate_error)?;
            let chain =
                |issuers| verify_server_cert_signed_by_trust_anchor(&parsed, &issuers, intermediates, now, algorithms);
            // rustls ignores the validity period of a CA certificate, but libpq checks it.
            if let Err(error) = chain(self.issuers(|issuer| is_current(issuer, now).is_ok())) {
                let is_outdated = chain(self.issuers(|_| true)).is_ok();
                return Err(if is_outdated { CA_VALIDITY_ERROR } else { to_certificate_error(error) });
            }
        }
        is_current(certificate, now)?;
        if self.check == Check::IssuerAndName && !matches_host(certificate, host) {
            return Err(CertificateError::NotValidForName);
        }
        Ok(())
    }

    /// Returns true if `presented` is a version 1 certificate signed by a trusted CA.
    ///
    /// rustls cannot parse version 1 certificates. They contain only names, dates and a key, and have no extensions
    /// that could restrict their use. It is therefore enough to check the names, the dates and the CA's signature.
    fn is_v1_from_trusted_ca(&self, presented: &CertificateDer<'_>, now: UnixTime) -> bool {
        let Some(certificate) = read(presented).filter(|c| c.tbs_certificate().version() == Version::V1) else {
            return false;
        };
        // Encoding the parsed certificate again could change the spelling of its dates.
        let signed = Vec::<Any>::from_der(presented).ok().and_then(|parts| parts.first()?.to_der().ok());
        let (Some(signed), Some(way)) = (signed, algorithm_id(certificate.signature_algorithm())) else {
            return false;
        };
        let all = self.provider.signature_verification_algorithms.all;
        let algorithms: Vec<_> = all.iter().copied().filter(|a| *a.signature_alg_id() == way[..]).collect();
        let issuer = |issuer: Certificate| {
            let key = issuer.tbs_certificate().subject_public_key_info();
            may_issue(&issuer)
                && issuer.tbs_certificate().subject() == certificate.tbs_certificate().issuer()
                && is_current(issuer.tbs_certificate(), now).is_ok()
                && is_signed(&algorithms, key, &signed, certificate.signature().raw_bytes())
        };
        self.trusted.iter().filter_map(read).any(issuer)
    }
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.check == Check::Nothing {
            return Ok(ServerCertVerified::assertion());
        }
        let usual = match &self.usual {
            Some(usual) => {
                usual.verify_server_cert(presented, intermediates, host, ocsp, now).map_err(to_certificate_error)
            }
            None => Err(CertificateError::UnknownIssuer),
        };
        let verified = match usual {
            Err(_) if !self.trusted.is_empty() => self.verify_against_trusted(presented, intermediates, host, now),
            usual => usual.map(drop),
        };
        verified.map(|()| ServerCertVerified::assertion()).map_err(|error| {
            let message: Box<dyn Error + Send + Sync> = remedy(&error, presented, host, self.file).into();
            CertificateError::Other(OtherError(message.into())).into()
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let certificate = read(presented).ok_or(CertificateError::BadEncoding)?;
        let key = certificate.tbs_certificate().subject_public_key_info();
        let ways = self.provider.signature_verification_algorithms.mapping;
        let algorithms = ways.iter().find(|(scheme, _)| *scheme == signed.scheme).map_or(&[][..], |(_, all)| all);
        match is_signed(algorithms, key, message, signed.signature()) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = read(presented).and_then(|c| c.tbs_certificate().subject_public_key_info().to_der().ok());
        let key = SubjectPublicKeyInfoDer::from(key.ok_or(CertificateError::BadEncoding)?);
        // Only the certificate's public key is needed here, so this works for any certificate version.
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Returns a readable explanation if a TLS handshake error was caused by a rejected certificate or by a failed
/// negotiation.
pub fn handshake_error_message(error: &(dyn Error + 'static)) -> Option<String> {
    let io = error.downcast_ref::<std::io::Error>().or_else(|| error.source()?.downcast_ref())?;
    match io.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(CertificateError::Other(message)) => Some(message.to_string()),
        rustls::Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            let what = "the server and Tenure have no cipher suite or signature algorithm in common";
            let remedy = "if the server's key is P-521, or RSA with fewer than 2048 bits, replace it with a P-256 key";
            Some(format!("{what}; {remedy}"))
        }
        _ => None,
    }
}

fn remedy(error: &CertificateError, presented: &CertificateDer<'_>, host: &ServerName<'_>, file: &str) -> String {
    let host = host.to_str();
    let kind = if host.parse::<IpAddr>().is_ok() { "IP" } else { "DNS" };
    let better = format!("create a version 3 certificate with openssl's -addext subjectAltName={kind}:{host}");
    match error {
        _ if *error == CA_VALIDITY_ERROR => {
            format!("the CA certificate in {file} that issued the server's certificate has expired or is not valid yet")
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the server's certificate has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the server's certificate is not valid yet; check the clocks of this node and the server".to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!(
                "the server's certificate is not valid for {host}; connect with a name that the certificate \
                 lists, or {better}"
            )
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!(
                "the server's certificate was not issued by a trusted CA; set {file} to a file that contains \
                 the issuer's certificate or the server's own"
            )
        }
        _ => {
            let what = match read(presented).as_ref().map(Certificate::tbs_certificate) {
                Some(certificate) if certificate.version() != Version::V3 => "it is a version 1 certificate".to_owned(),
                Some(certificate) if is_authority(certificate) == Some(true) => {
                    "it is a CA certificate, with CA:TRUE".to_owned()
                }
                _ => error.to_string(),
            };
            format!(
                "the server's certificate cannot be verified ({what}); add the certificate itself to {file}, or \
                 {better}"
            )
        }
    }
}

fn to_certificate_error(error: rustls::Error) -> CertificateError {
    match error {
        rustls::Error::InvalidCertificate(error) => error,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

fn read(der: &CertificateDer<'_>) -> Option<Certificate> {
    Certificate::from_der(der).ok()
}

/// Returns the certificate's CA flag, or `None` if it has no basic constraints, as is the case for older certificates.
fn is_authority(certificate: &TbsCertificate) -> Option<bool> {
    certificate.get_extension::<BasicConstraints>().ok()?.map(|(_, constraints)| constraints.ca)
}

/// Returns true if a trusted certificate may issue other certificates. This requires the certificate's CA flag to be
/// set. Version 1 certificates have no CA flag, so they count as CAs if they are self-signed.
fn may_issue(certificate: &Certificate) -> bool {
    let certificate = certificate.tbs_certificate();
    let is_root = certificate.version() == Version::V1 && certificate.issuer() == certificate.subject();
    is_authority(certificate).unwrap_or(is_root)
}

fn is_current(certificate: &TbsCertificate, now: UnixTime) -> Result<(), CertificateError> {
    let (from, until) = (certificate.validity().not_before, certificate.validity().not_after);
    match now.as_secs() {
        now if now < from.to_unix_duration().as_secs() => Err(CertificateError::NotValidYet),
        now if now > until.to_unix_duration().as_secs() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

/// Returns true if the certificate is valid for `host`. The common name is only used if there is no alternative name of
/// the same type (DNS name or IP address) as `host`.
fn matches_host(certificate: &TbsCertificate, host: &ServerName<'_>) -> bool {
    let Ok(alternative) = certificate.get_extension::<SubjectAltName>() else { return false };
    let alternative = alternative.map(|(_, names)| names.0).unwrap_or_default();
    let of_its_kind = alternative.iter().filter_map(|name| match (name, host) {
        (GeneralName::DnsName(name), ServerName::DnsName(host)) => Some(covers(name.as_str(), host.as_ref())),
        (GeneralName::IpAddress(_), ServerName::IpAddress(host)) => {
            Some(*name == GeneralName::from(IpAddr::from(*host)))
        }
        _ => None,
    });
    of_its_kind.reduce(|one, other| one || other).unwrap_or_else(|| {
        let names = certificate.subject().iter().filter(|part| part.oid == CN);
        let mut names = names.filter_map(|name| std::str::from_utf8(name.value.value()).ok());
        names.any(|name| match host {
            ServerName::DnsName(host) => covers(name, host.as_ref()),
            host => name == host.to_str(),
        })
    })
}

/// Returns true if a name in a certificate matches `host`. As usual, the wildcard in `*.example.com` matches exactly
/// one label.
fn covers(name: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    let below = |suffix: &str| host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(suffix));
    name.eq_ignore_ascii_case(host) || name.strip_prefix("*.").is_some_and(below)
}

fn is_signed(
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    key: &SubjectPublicKeyInfoOwned,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Some(kind) = algorithm_id(&key.algorithm) else { return false };
    algorithms
        .iter()
        .filter(|algorithm| *algorithm.public_key_alg_id() == kind[..])
        .any(|algorithm| algorithm.verify_signature(key.subject_public_key.raw_bytes(), message, signature).is_ok())
}

/// Returns the DER encoding of an algorithm identifier without its outer tag and length, which is the form that rustls
/// compares.
fn algorithm_id<T: Tagged + EncodeValue>(algorithm: &T) -> Option<Vec<u8>> {
    Any::encode_from(algorithm).ok().map(|any| any.value().to_vec())
}
