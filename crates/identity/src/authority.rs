//! Derives TLS credentials from the cluster secret: a certificate authority that is identical in every process, and a
//! certificate for this process.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PKCS_ED25519, SignatureAlgorithm,
};
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, TrustAnchor, UnixTime},
    server::WebPkiClientVerifier,
    version::{TLS12, TLS13},
};

use crate::{
    derive::{IdentityError, derive},
    secret::Secrets,
};

/// The DNS name in every node's peer certificate, which connecting nodes verify.
pub const PEER_NAME: &str = "peer.tenure";
/// The DNS name in every node's API certificate.
const API_NAME: &str = "api.tenure";
/// An ALPN protocol name that nodes and the `tenure` command offer to identify themselves. The server presents such
/// clients with the API certificate that is derived from the cluster secret, instead of the certificate that the
/// operator configured. The server never selects this protocol.
pub(crate) const MEMBER_ALPN: &[u8] = b"tenure";
/// The PKCS#8 encoding of an Ed25519 private key, without the final 32 key bytes (RFC 8410).
const ED25519_PKCS8_PREFIX: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A node's TLS configurations.
#[derive(Clone, Debug)]
pub struct TlsConfigs {
    /// The configuration for connections to other nodes.
    pub client: Arc<ClientConfig>,
    /// The configuration for connections from other nodes.
    pub server: Arc<ServerConfig>,
    /// The configuration for API clients, which present no certificate.
    pub api: Arc<ServerConfig>,
}

/// Derives the certificate authority, whose key and name are the same in every process that knows the secret.
fn authority(secret: &[u8]) -> Result<(CertificateParams, KeyPair), IdentityError> {
    let pkcs8 = [&ED25519_PKCS8_PREFIX[..], &derive(secret, "node authority")?].concat();
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(pkcs8), &PKCS_ED25519)?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name_of(key.public_key_raw()));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    // Strict verifiers, such as Python's since version 3.13, require these two extensions.
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.use_authority_key_identifier_extension = true;
    Ok((params, key))
}

fn name_of(authority: &[u8]) -> String {
    format!("tenure {}", hex::encode(&authority[..authority.len().min(4)]))
}

/// Builds the TLS configurations for the node `node`, whose API is reached at the host names `names`. Two nodes accept
/// each other if they have at least one secret in common.
///
/// # Errors
/// Fails only if key or certificate generation fails, which is not expected.
pub fn tls_configs(node: &str, names: &[String], secrets: &Secrets) -> Result<TlsConfigs, IdentityError> {
    let authorities = secrets.iter().map(authority).collect::<Result<Vec<_>, _>>()?;
    let (roots, provider) = (Arc::new(roots(&authorities)?), Arc::new(tenure_system::tls::provider()));
    let (chain, key) = certificate(&authorities, node, &[PEER_NAME.to_owned()], &PKCS_ED25519)?;
    let callers = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13])?;
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13])?;
    // The API uses an ECDSA key and also allows TLS 1.2, for compatibility with browsers and older clients.
    let names: Vec<String> = [API_NAME, "localhost", "127.0.0.1", "::1"]
        .into_iter()
        .map(str::to_owned)
        .chain(names.iter().filter(|name| name.is_ascii()).cloned())
        .collect();
    let (api_chain, api_key) = certificate(&authorities, node, &names, &PKCS_ECDSA_P256_SHA256)?;
    let api = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13, &TLS12])?;
    let mut api = api.with_no_client_auth().with_single_cert(api_chain, api_key)?;
    api.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsConfigs {
        client: Arc::new(client.with_root_certificates(roots).with_client_auth_cert(chain.clone(), key.clone_key())?),
        server: Arc::new(server.with_client_cert_verifier(callers).with_single_cert(chain, key)?),
        api: Arc::new(api),
    })
}

/// Generates a certificate that is trusted by every node that knows at least one of the cluster secrets. A new secret
/// can therefore be rolled out to the nodes in any order.
///
/// Each secret has its own certificate authority (CA). The first CA signs the certificate. The chain also contains the
/// first CA's certificate, cross-signed by each of the other CAs.
fn certificate(
    authorities: &[(CertificateParams, KeyPair)],
    node: &str,
    names: &[String],
    kind: &'static SignatureAlgorithm,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), IdentityError> {
    let [(first, first_key), others @ ..] = authorities else { return Err("there is no cluster secret".into()) };
    let (mut leaf, key) = (CertificateParams::new(names)?, KeyPair::generate_for(kind)?);
    leaf.distinguished_name.push(DnType::CommonName, node);
    leaf.use_authority_key_identifier_extension = true;
    let mut chain = vec![leaf.signed_by(&key, &Issuer::from_params(first, first_key))?.der().clone()];
    for (params, key) in others {
        chain.push(first.signed_by(first_key, &Issuer::from_params(params, key))?.der().clone());
    }
    Ok((chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into()))
}

/// Returns the public key of the certificate authority that is derived from the first cluster secret. These 32 bytes
/// identify the cluster.
///
/// # Errors
/// Fails only if key derivation fails, which is not expected.
pub fn public_key(secrets: &Secrets) -> Result<[u8; 32], IdentityError> {
    let first = secrets.iter().next().ok_or("there is no cluster secret")?;
    Ok(authority(first)?.1.public_key_raw().try_into()?)
}

/// Returns the certificates of all authorities as PEM, for programs that need a CA file.
///
/// # Errors
/// Fails only if key derivation fails, which is not expected.
pub fn certificates(secrets: &Secrets) -> Result<String, IdentityError> {
    let pem = |secret| authority(secret).and_then(|(params, key)| Ok(params.self_signed(&key)?.pem()));
    secrets.iter().map(pem).collect()
}

/// Returns a client configuration for the API of the cluster whose certificate authority has `public_key`. It accepts
/// that cluster's certificates at any address. It also accepts certificates that the system trusts, in case there is a
/// proxy in front of the API.
///
/// # Errors
/// Fails if the system's root certificates cannot be used.
pub fn client_of(public_key: &[u8; 32]) -> Result<ClientConfig, IdentityError> {
    // These are the X.509 DER encodings of SET { SEQUENCE { commonName, UTF8String } } and { Ed25519, BIT STRING }.
    let subject = [b"\x31\x18\x30\x16\x06\x03\x55\x04\x03\x0c\x0f", name_of(public_key).as_bytes()].concat();
    let key = [b"\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00", &public_key[..]].concat();
    let anchor = TrustAnchor { subject: subject.into(), subject_public_key_info: key.into(), name_constraints: None };
    let system = system();
    client_that_trusts(RootCertStore { roots: vec![anchor] }, system)
}

/// Returns a client configuration that trusts the API of any node that knows one of `secrets`.
///
/// # Errors
/// Fails only if key derivation fails, which is not expected.
pub fn client_of_members(secrets: &Secrets) -> Result<ClientConfig, IdentityError> {
    let authorities = secrets.iter().map(authority).collect::<Result<Vec<_>, _>>()?;
    client_that_trusts(roots(&authorities)?, RootCertStore::empty())
}

/// Returns a client configuration that trusts no certificate, for clients that use only plain HTTP.
pub fn client_without_roots() -> ClientConfig {
    client_of_roots(RootCertStore::empty())
}

/// Returns a client configuration that trusts the system's root certificates.
pub fn client_with_system_roots() -> ClientConfig {
    client_of_roots(system())
}

fn system() -> RootCertStore {
    let mut system = RootCertStore::empty();
    system.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    system
}

fn client_of_roots(roots: RootCertStore) -> ClientConfig {
    let client = ClientConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()));
    let client =
        client.with_safe_default_protocol_versions().expect("the ring provider supports the default TLS versions");
    client.with_root_certificates(roots).with_no_client_auth()
}

fn client_that_trusts(cluster: RootCertStore, system: RootCertStore) -> Result<ClientConfig, IdentityError> {
    let provider = Arc::new(tenure_system::tls::provider());
    let verifier = |roots: RootCertStore| {
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build()
    };
    let system = (!system.is_empty()).then(|| verifier(system)).transpose()?;
    let trust = ClusterVerifier { cluster: verifier(cluster)?, system };
    let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13, &TLS12])?;
    let mut client = client.dangerous().with_custom_certificate_verifier(Arc::new(trust)).with_no_client_auth();
    client.alpn_protocols = vec![MEMBER_ALPN.to_vec(), b"http/1.1".to_vec()];
    Ok(client)
}

fn roots(authorities: &[(CertificateParams, KeyPair)]) -> Result<RootCertStore, IdentityError> {
    let mut roots = RootCertStore::empty();
    for (params, key) in authorities {
        roots.add(params.self_signed(key)?.der().clone())?;
    }
    Ok(roots)
}

/// A certificate verifier that skips the host name check for the cluster's own certificates, because node addresses
/// change. Other certificates are verified normally against the system's root certificates, if there are any.
#[derive(Debug)]
struct ClusterVerifier {
    cluster: Arc<WebPkiServerVerifier>,
    system: Option<Arc<WebPkiServerVerifier>>,
}

impl ServerCertVerifier for ClusterVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let node = ServerName::try_from(API_NAME).map_err(|error| rustls::Error::General(error.to_string()))?;
        self.cluster.verify_server_cert(leaf, chain, &node, ocsp, now).or_else(|cluster_error| match &self.system {
            Some(system) => system.verify_server_cert(leaf, chain, name, ocsp, now).map_err(|_| cluster_error),
            None => Err(cluster_error),
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.cluster.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.cluster.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.cluster.supported_verify_schemes()
    }
}
