//! Generates the keys and JSON Web Tokens (JWTs) for a server in operator mode, as the `nsc` tool does.

use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use ring::{
    rand::{self, SystemRandom},
    signature::{Ed25519KeyPair, KeyPair},
};
use serde_json::{Value, json};

/// An operator that has one account with JetStream, and one user in that account.
pub(super) struct Operator {
    /// The lines of the server's configuration file that enable operator mode.
    pub(super) settings: String,
    pub(super) user_jwt: String,
    pub(super) user_key: Nkey,
}

impl Operator {
    pub(super) fn generate() -> Operator {
        let [operator, system, account, user_key] = b"OAAU".map(Nkey::generate);
        let mut limits = json!({ "subs": -1, "data": -1, "payload": -1, "conn": -1, "imports": -1, "exports": -1 });
        let system_jwt = operator.issue(&system, json!({ "type": "account", "limits": limits }));
        // Storage limits enable JetStream, which the system account must not have.
        for limit in ["mem_storage", "disk_storage", "streams", "consumer"] {
            limits[limit] = json!(-1);
        }
        let account_jwt = operator.issue(&account, json!({ "type": "account", "limits": limits }));
        let operator_jwt = operator.issue(&operator, json!({ "type": "operator" }));
        let user_jwt = account.issue(&user_key, json!({ "type": "user", "subs": -1, "data": -1, "payload": -1 }));
        let (system, account) = (system.public_key(), account.public_key());
        let settings = format!(
            "operator: {operator_jwt:?}\nsystem_account: {system}\nresolver: MEMORY\n\
             resolver_preload {{ {system}: {system_jwt:?}, {account}: {account_jwt:?} }}\n"
        );
        Operator { settings, user_jwt, user_key }
    }

    /// Returns the content of the user's credentials file.
    pub(super) fn credentials(&self) -> String {
        format!(
            "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n\
             ************************* IMPORTANT *************************\n\
             NKEYs are sensitive and should be treated as secrets.\n\n\
             -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n\n\
             *************************************************************\n",
            self.user_jwt,
            self.user_key.encoded_seed()
        )
    }
}

/// An Ed25519 key with the text encoding that NATS uses.
#[derive(Debug)]
pub(super) struct Nkey {
    /// The first letter of the public key: `O` for an operator, `A` for an account or `U` for a user.
    role: u8,
    seed: [u8; 32],
    pair: Ed25519KeyPair,
}

impl Nkey {
    fn generate(role: u8) -> Nkey {
        let seed: [u8; 32] = rand::generate(&SystemRandom::new()).expect("random bytes").expose();
        Nkey { role, seed, pair: Ed25519KeyPair::from_seed_unchecked(&seed).expect("a seed") }
    }

    fn public_key(&self) -> String {
        encode(&[prefix(self.role)], self.pair.public_key().as_ref())
    }

    fn encoded_seed(&self) -> String {
        encode(&[prefix(b'S') | (prefix(self.role) >> 5), prefix(self.role) << 3], &self.seed)
    }

    pub(super) fn sign(&self, text: &str) -> String {
        BASE64URL_NOPAD.encode(self.pair.sign(text.as_bytes()).as_ref())
    }

    /// Returns a JWT for `subject`, with the NATS-specific claims `nats`.
    fn issue(&self, subject: &Nkey, mut nats: Value) -> String {
        nats["version"] = json!(2);
        let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
        let claims = json!({ "iat": 1, "iss": self.public_key(), "sub": subject.public_key(), "nats": nats });
        let signed = [header, claims].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
        format!("{signed}.{}", self.sign(&signed))
    }
}

/// Returns the byte whose Base32 encoding starts with `letter`.
fn prefix(letter: u8) -> u8 {
    (letter - b'A') << 3
}

/// Encodes a key in Base32, followed by its CRC-16/XMODEM checksum.
fn encode(prefix: &[u8], key: &[u8]) -> String {
    let mut crc = 0_u16;
    for byte in prefix.iter().chain(key) {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
        }
    }
    BASE32_NOPAD.encode(&[prefix, key, &crc.to_le_bytes()].concat())
}
