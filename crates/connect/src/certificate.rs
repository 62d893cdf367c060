//! Whether a server is who it should be: by libpq's rules, so that what `psql` accepts is accepted here.
//!
//! rustls alone refuses most certificates that people make by PostgreSQL's manual: authorities that serve
//! themselves, version 1, a common name and no `subjectAltName`.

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

/// rustls has no error for an authority that has expired, or is not valid yet. It never returns this one itself.
const OUTDATED_AUTHORITY: CertificateError = CertificateError::ApplicationVerificationFailure;

/// What is asked of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Check {
    Nothing,
    /// Somebody who is trusted vouches for it.
    Issuer,
    /// And it is the host's.
    IssuerAndName,
}

/// Judges servers' certificates. That the server has the key to its certificate is always checked.
#[derive(Debug)]
pub(crate) struct Judge {
    check: Check,
    /// What the file of trusted certificates holds: authorities, or the server's own certificate.
    known: Vec<CertificateDer<'static>>,
    /// Chain and name, against the system's authorities. They vouch for a name only.
    usual: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
    /// What people call that file.
    file: &'static str,
}

impl Judge {
    pub(crate) fn new(
        check: Check,
        known: Vec<CertificateDer<'static>>,
        system: RootCertStore,
        provider: &Arc<CryptoProvider>,
        file: &'static str,
    ) -> Judge {
        // Fails only if there is no authority at all.
        let usual = WebPkiServerVerifier::builder_with_provider(system.into(), Arc::clone(provider)).build().ok();
        Judge { check, known, usual, provider: Arc::clone(provider), file }
    }

    /// The known certificates that may issue others, and that are `wanted`.
    fn issuers(&self, wanted: impl Fn(&TbsCertificate) -> bool) -> RootCertStore {
        let is_issuer =
            |der: &&CertificateDer<'_>| read(der).is_some_and(|it| may_issue(&it) && wanted(&it.tbs_certificate));
        let mut issuers = RootCertStore::empty();
        issuers.add_parsable_certificates(self.known.iter().filter(is_issuer).cloned());
        issuers
    }

    /// By what the file of trusted certificates holds, as libpq does it.
    fn by_known(
        &self,
        presented: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let certificate = read(presented).ok_or(CertificateError::BadEncoding)?.tbs_certificate;
        // A server that shows the very certificate that is trusted, and has its key, needs no issuer.
        if !self.known.contains(presented) && !self.issued_first_version(presented, now) {
            if certificate.version == Version::V1 && between.is_empty() {
                return Err(CertificateError::UnknownIssuer);
            }
            let algorithms = self.provider.signature_verification_algorithms.all;
            let parsed = ParsedCertificate::try_from(presented).map_err(of_certificate)?;
            let chain =
                |issuers| verify_server_cert_signed_by_trust_anchor(&parsed, &issuers, between, now, algorithms);
            // rustls ignores the dates of an authority, and libpq does not.
            if let Err(error) = chain(self.issuers(|issuer| is_current(issuer, now).is_ok())) {
                let is_outdated = chain(self.issuers(|_| true)).is_ok();
                return Err(if is_outdated { OUTDATED_AUTHORITY } else { of_certificate(error) });
            }
        }
        is_current(&certificate, now)?;
        if self.check == Check::IssuerAndName && !is_for(&certificate, host) {
            return Err(CertificateError::NotValidForName);
        }
        Ok(())
    }

    /// A certificate of version 1, which rustls does not read, signed by an authority that is known. It has
    /// names, dates and a key and nothing that could restrict it, so this one link is all there is to check.
    fn issued_first_version(&self, presented: &CertificateDer<'_>, now: UnixTime) -> bool {
        let Some(certificate) = read(presented).filter(|c| c.tbs_certificate.version == Version::V1) else {
            return false;
        };
        let (Ok(signed), Some(way)) = (certificate.tbs_certificate.to_der(), inner(&certificate.signature_algorithm))
        else {
            return false;
        };
        let all = self.provider.signature_verification_algorithms.all;
        let algorithms: Vec<_> = all.iter().copied().filter(|a| *a.signature_alg_id() == way[..]).collect();
        let issuer = |issuer: Certificate| {
            let key = &issuer.tbs_certificate.subject_public_key_info;
            may_issue(&issuer)
                && issuer.tbs_certificate.subject == certificate.tbs_certificate.issuer
                && is_current(&issuer.tbs_certificate, now).is_ok()
                && is_signed(&algorithms, key, &signed, certificate.signature.raw_bytes())
        };
        self.known.iter().filter_map(read).any(issuer)
    }
}

impl ServerCertVerifier for Judge {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.check == Check::Nothing {
            return Ok(ServerCertVerified::assertion());
        }
        let usual = match &self.usual {
            Some(usual) => usual.verify_server_cert(presented, between, host, ocsp, now).map_err(of_certificate),
            None => Err(CertificateError::UnknownIssuer),
        };
        let judged = match usual {
            Err(_) if !self.known.is_empty() => self.by_known(presented, between, host, now),
            usual => usual.map(drop),
        };
        judged.map(|()| ServerCertVerified::assertion()).map_err(|error| {
            let sentence: Box<dyn Error + Send + Sync> = remedy(&error, presented, host, self.file).into();
            CertificateError::Other(OtherError(sentence.into())).into()
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = read(presented).ok_or(CertificateError::BadEncoding)?.tbs_certificate.subject_public_key_info;
        let ways = self.provider.signature_verification_algorithms.mapping;
        let algorithms = ways.iter().find(|(scheme, _)| *scheme == signed.scheme).map_or(&[][..], |(_, all)| all);
        match is_signed(algorithms, &key, message, signed.signature()) {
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
        let key = read(presented).and_then(|c| c.tbs_certificate.subject_public_key_info.to_der().ok());
        let key = SubjectPublicKeyInfoDer::from(key.ok_or(CertificateError::BadEncoding)?);
        // The key is all that is needed of a certificate here, whatever its version.
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The sentence in an error of a handshake, if a certificate was refused.
pub(crate) fn refusal(error: &(dyn Error + 'static)) -> Option<String> {
    let io = error.downcast_ref::<std::io::Error>().or_else(|| error.source()?.downcast_ref())?;
    match io.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(CertificateError::Other(sentence)) => Some(sentence.to_string()),
        rustls::Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            let what = "the server knows no way to encrypt that is known here, too";
            let remedy = "if its key is of P-521, or of RSA with less than 2048 bits, make one of P-256";
            Some(format!("{what}; {remedy}"))
        }
        _ => None,
    }
}

fn remedy(error: &CertificateError, presented: &CertificateDer<'_>, host: &ServerName<'_>, file: &str) -> String {
    let host = host.to_str();
    let kind = if host.parse::<IpAddr>().is_ok() { "IP" } else { "DNS" };
    let better = format!("make a version 3 certificate with openssl's -addext subjectAltName={kind}:{host}");
    match error {
        _ if *error == OUTDATED_AUTHORITY => {
            format!("the authority in {file} that issued the server's certificate has expired, or is not valid yet")
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the server's certificate has expired".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the server's certificate is not valid yet; compare the clocks".to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("the server's certificate is not for {host}; connect to a name that it has, or {better}")
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!(
                "the server's certificate comes from nobody who is trusted here; give a file with its issuer's certificate, \
                 or the server's own, as {file}"
            )
        }
        _ => {
            let what = match read(presented).map(|certificate| certificate.tbs_certificate) {
                Some(certificate) if certificate.version != Version::V3 => "it is of version 1".to_owned(),
                Some(certificate) if is_authority(&certificate) == Some(true) => {
                    "it is an authority's, CA:TRUE".to_owned()
                }
                _ => error.to_string(),
            };
            format!("the server's certificate cannot be checked ({what}); name it itself in {file}, or {better}")
        }
    }
}

fn of_certificate(error: rustls::Error) -> CertificateError {
    match error {
        rustls::Error::InvalidCertificate(error) => error,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

fn read(der: &CertificateDer<'_>) -> Option<Certificate> {
    Certificate::from_der(der).ok()
}

/// What it says of itself; older ones say nothing.
fn is_authority(certificate: &TbsCertificate) -> Option<bool> {
    certificate.get::<BasicConstraints>().ok()?.map(|(_, constraints)| constraints.ca)
}

/// A server's certificate among the known ones vouches for itself only. Those of version 1 cannot say what they
/// are: a certificate that signed itself is an authority.
fn may_issue(certificate: &Certificate) -> bool {
    let certificate = &certificate.tbs_certificate;
    let is_root = certificate.version == Version::V1 && certificate.issuer == certificate.subject;
    is_authority(certificate).unwrap_or(is_root)
}

fn is_current(certificate: &TbsCertificate, now: UnixTime) -> Result<(), CertificateError> {
    let (from, until) = (certificate.validity.not_before, certificate.validity.not_after);
    match now.as_secs() {
        now if now < from.to_unix_duration().as_secs() => Err(CertificateError::NotValidYet),
        now if now > until.to_unix_duration().as_secs() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

/// The common name counts if there is no alternative name of the host's kind.
fn is_for(certificate: &TbsCertificate, host: &ServerName<'_>) -> bool {
    let Ok(alternative) = certificate.get::<SubjectAltName>() else { return false };
    let alternative = alternative.map(|(_, names)| names.0).unwrap_or_default();
    let of_its_kind = alternative.iter().filter_map(|name| match (name, host) {
        (GeneralName::DnsName(name), ServerName::DnsName(host)) => Some(covers(name.as_str(), host.as_ref())),
        (GeneralName::IpAddress(_), ServerName::IpAddress(host)) => {
            Some(*name == GeneralName::from(IpAddr::from(*host)))
        }
        _ => None,
    });
    of_its_kind.reduce(|one, other| one || other).unwrap_or_else(|| {
        let names = certificate.subject.0.iter().flat_map(|part| part.0.iter()).filter(|part| part.oid == CN);
        let mut names = names.filter_map(|name| std::str::from_utf8(name.value.value()).ok());
        names.any(|name| match host {
            ServerName::DnsName(host) => covers(name, host.as_ref()),
            host => name == host.to_str(),
        })
    })
}

/// `*.example.com` covers one label, as everywhere.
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
    let Some(kind) = inner(&key.algorithm) else { return false };
    algorithms
        .iter()
        .filter(|algorithm| *algorithm.public_key_alg_id() == kind[..])
        .any(|algorithm| algorithm.verify_signature(key.subject_public_key.raw_bytes(), message, signature).is_ok())
}

/// An algorithm's identifier without its frame, as rustls compares them.
fn inner<T: Tagged + EncodeValue>(algorithm: &T) -> Option<Vec<u8>> {
    Any::encode_from(algorithm).ok().map(|any| any.value().to_vec())
}
