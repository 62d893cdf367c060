//! Signs JSON Web Tokens, and connects the `jsonwebtoken` library to `ring`, which provides all other cryptography in Tenure.

use jsonwebtoken::{
    Algorithm, DecodingKey, DecodingKeyKind, EncodingKey, Header,
    crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils},
    errors::{ErrorKind, Result},
    signature::{Error, Signer, Verifier},
};
use ring::{
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, Ed25519KeyPair, RsaKeyPair, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
        VerificationAlgorithm,
    },
};
use serde_json::Value;
use tenure_system::pem;

/// A provider for signatures that are made with a private key, as opposed to a shared secret.
static PROVIDER: CryptoProvider =
    CryptoProvider { signer_factory: signer, verifier_factory: verifier, key_utils: KeyUtils::new_unimplemented() };

/// Makes `jsonwebtoken` use `ring`. Further calls have no effect.
pub fn install() {
    let _already_installed = PROVIDER.install_default();
}

struct RingVerifier {
    algorithm: Algorithm,
    key: RingKey,
}

enum RingKey {
    Rsa(&'static RsaParameters, RsaPublicKeyComponents<Vec<u8>>),
    Curve(UnparsedPublicKey<Vec<u8>>),
}

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>> {
    let rsa = |parameters: &'static RsaParameters| -> Result<RingKey> {
        let DecodingKeyKind::RsaModulusExponent { n, e } = key.kind() else {
            return Err(ErrorKind::InvalidKeyFormat.into());
        };
        // Some issuers put a zero byte before the modulus, which `ring` rejects.
        let [n, e] = [n, e].map(|number| number.iter().copied().skip_while(|byte| *byte == 0).collect::<Vec<u8>>());
        Ok(RingKey::Rsa(parameters, RsaPublicKeyComponents { n, e }))
    };
    let curve = |curve: &'static dyn VerificationAlgorithm| -> Result<RingKey> {
        Ok(RingKey::Curve(UnparsedPublicKey::new(curve, key.try_get_as_bytes()?.to_vec())))
    };
    let key = match algorithm {
        _ if algorithm.family() != key.family() => Err(ErrorKind::InvalidKeyFormat.into()),
        Algorithm::RS256 => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RS384 => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RS512 => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
        Algorithm::PS256 => rsa(&signature::RSA_PSS_2048_8192_SHA256),
        Algorithm::PS384 => rsa(&signature::RSA_PSS_2048_8192_SHA384),
        Algorithm::PS512 => rsa(&signature::RSA_PSS_2048_8192_SHA512),
        Algorithm::ES256 => curve(&signature::ECDSA_P256_SHA256_FIXED),
        Algorithm::ES384 => curve(&signature::ECDSA_P384_SHA384_FIXED),
        Algorithm::EdDSA => curve(&signature::ED25519),
        _ => Err(ErrorKind::UnsupportedAlgorithm.into()),
    };
    Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key? }))
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> std::result::Result<(), Error> {
        let verified = match &self.key {
            RingKey::Rsa(parameters, key) => key.verify(parameters, message, signature),
            RingKey::Curve(key) => key.verify(message, signature),
        };
        verified.map_err(|_| Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

enum RingSigner {
    P256(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
    Rsa(RsaKeyPair),
}

/// A private key that signs JSON Web Tokens.
pub struct SigningKey {
    algorithm: Algorithm,
    key: EncodingKey,
}

impl SigningKey {
    /// Reads a key in PEM. Its type determines the algorithm.
    ///
    /// # Errors
    /// Fails if the key's format or type is not supported. The message does not quote the text.
    pub fn parse(text: &str) -> std::result::Result<SigningKey, &'static str> {
        let pkcs8 = pem::pkcs8_key(text)?;
        let candidates = [
            SigningKey { algorithm: Algorithm::ES256, key: EncodingKey::from_ec_der(&pkcs8) },
            SigningKey { algorithm: Algorithm::EdDSA, key: EncodingKey::from_ed_der(&pkcs8) },
            SigningKey { algorithm: Algorithm::RS256, key: EncodingKey::from_rsa_der(&pkcs8) },
        ];
        let usable = candidates.into_iter().find(|it| signer(&it.algorithm, &it.key).is_ok());
        usable.ok_or("the key must be of type P-256, Ed25519, or RSA with 2048 to 4096 bits")
    }

    /// Returns a token with the claims. `kid` is the ID by which the recipient finds the public key.
    pub fn sign(&self, kid: Option<String>, claims: &Value) -> Result<String> {
        install();
        jsonwebtoken::encode(&Header { kid, ..Header::new(self.algorithm) }, claims, &self.key)
    }
}

fn signer(algorithm: &Algorithm, key: &EncodingKey) -> Result<Box<dyn JwtSigner>> {
    let (pkcs8, p256) = (key.as_bytes(), &signature::ECDSA_P256_SHA256_FIXED_SIGNING);
    let signer = match algorithm {
        Algorithm::ES256 => EcdsaKeyPair::from_pkcs8(p256, pkcs8, &SystemRandom::new()).map(RingSigner::P256),
        // OpenSSL writes an Ed25519 key without its public part.
        Algorithm::EdDSA => Ed25519KeyPair::from_pkcs8_maybe_unchecked(pkcs8).map(RingSigner::Ed25519),
        Algorithm::RS256 => RsaKeyPair::from_pkcs8(pkcs8).map(RingSigner::Rsa),
        _ => return Err(ErrorKind::UnsupportedAlgorithm.into()),
    };
    Ok(Box::new(signer.map_err(|_| ErrorKind::InvalidKeyFormat)?))
}

impl Signer<Vec<u8>> for RingSigner {
    fn try_sign(&self, message: &[u8]) -> std::result::Result<Vec<u8>, Error> {
        let signed = match self {
            RingSigner::P256(key) => key.sign(&SystemRandom::new(), message).map(|it| it.as_ref().to_vec()),
            RingSigner::Ed25519(key) => Ok(key.sign(message).as_ref().to_vec()),
            RingSigner::Rsa(key) => {
                let mut bytes = vec![0; key.public().modulus_len()];
                key.sign(&signature::RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut bytes).map(|()| bytes)
            }
        };
        signed.map_err(|_| Error::new())
    }
}

impl JwtSigner for RingSigner {
    fn algorithm(&self) -> Algorithm {
        match self {
            RingSigner::P256(_) => Algorithm::ES256,
            RingSigner::Ed25519(_) => Algorithm::EdDSA,
            RingSigner::Rsa(_) => Algorithm::RS256,
        }
    }
}
