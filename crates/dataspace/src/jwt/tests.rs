use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use proptest::prelude::*;
use ring::{
    hmac,
    rand::SystemRandom,
    signature::{self as ring_signature, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _},
};

use super::*;

const REQUIRED: RequiredClaims<'static> = RequiredClaims { issuer: Some("issuer"), audience: "tenure" };

fn claims() -> Value {
    json!({ "iss": "issuer", "sub": "a", "aud": ["other", "tenure"], "exp": jsonwebtoken::get_current_timestamp() + 600 })
}

fn token(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let message = format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()));
    format!("{message}.{}", BASE64.encode(sign(message.as_bytes())))
}

fn key(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

fn jwk(seed: u8) -> Value {
    json!({ "kty": "OKP", "crv": "Ed25519", "kid": seed.to_string(), "x": BASE64.encode(key(seed).public_key()) })
}

fn signed(seed: u8, key_id: Option<&str>, claims: &Value) -> String {
    token(&json!({ "alg": "EdDSA", "kid": key_id }), claims, |message| key(seed).sign(message).as_ref().to_vec())
}

fn verify(keys: &[Value], token: &str) -> Result<String, TokenError> {
    KeySet::parse(&json!({ "keys": keys })).unwrap().verify(token, REQUIRED)
}

/// The tokens were signed with OpenSSL, one for each RSA algorithm.
#[test]
fn rsa_signatures_are_verified_even_if_the_modulus_starts_with_a_zero_byte() {
    let file: Value = serde_json::from_str(include_str!("rsa_tokens.json")).unwrap();
    let modulus = BASE64.decode(file["modulus"].as_str().unwrap()).unwrap();
    let rsa = |modulus: &[u8]| [json!({ "kty": "RSA", "e": "AQAB", "n": BASE64.encode(modulus) })];
    let mut other = modulus.clone();
    other[100] ^= 1;
    let tokens: Vec<String> = serde_json::from_value(file["tokens"].clone()).unwrap();
    assert_eq!(tokens.len(), 6);
    for token in &tokens {
        assert_eq!(verify(&rsa(&modulus), token), Ok("a".to_owned()));
        assert_eq!(verify(&rsa(&[&[0], &modulus[..]].concat()), token), Ok("a".to_owned()));
        assert_eq!(verify(&rsa(&other), token), Err(TokenError::NoKey));
    }
}

/// The tokens were signed with OpenSSL. They have the lower and the higher form of a signature.
#[test]
fn es256k_signatures_are_verified_in_both_forms() {
    let file: Value = serde_json::from_str(include_str!("es256k_tokens.json")).unwrap();
    let stored = KeySet::parse(&json!({ "keys": [file["key"]] })).unwrap().to_json();
    let tokens: [String; 2] = serde_json::from_value(file["tokens"].clone()).unwrap();
    for token in tokens {
        assert_eq!(verify(&[stored["keys"][0].clone()], &token), Ok("a".to_owned()));
        assert_eq!(verify(&[file["other_key"].clone(), jwk(1)], &token), Err(TokenError::NoKey));
    }
}

#[test]
fn ecdsa_signatures_are_verified() {
    for (algorithm, curve, signing) in [
        ("ES256", "P-256", &ring_signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        ("ES384", "P-384", &ring_signature::ECDSA_P384_SHA384_FIXED_SIGNING),
    ] {
        let random = SystemRandom::new();
        let [pair, other] = [(); 2].map(|()| {
            let document = EcdsaKeyPair::generate_pkcs8(signing, &random).unwrap();
            EcdsaKeyPair::from_pkcs8(signing, document.as_ref(), &random).unwrap()
        });
        let point = &pair.public_key().as_ref()[1..];
        let (x, y) = point.split_at(point.len() / 2);
        let keys = [json!({ "kty": "EC", "crv": curve, "x": BASE64.encode(x), "y": BASE64.encode(y) })];
        let signed_by = |pair: &EcdsaKeyPair| {
            token(&json!({ "alg": algorithm }), &claims(), |it| pair.sign(&random, it).unwrap().as_ref().to_vec())
        };
        assert_eq!(verify(&keys, &signed_by(&pair)), Ok("a".to_owned()));
        assert_eq!(verify(&keys, &signed_by(&other)), Err(TokenError::NoKey));
    }
}

#[test]
fn a_token_is_verified_with_the_key_that_its_key_id_names() {
    let keys = [json!("not a key"), json!({ "kty": "of a later standard" }), jwk(1), jwk(2)];
    for (seed, key_id, is_good) in [(2, Some("2"), true), (2, None, true), (2, Some("1"), false), (3, None, false)] {
        let expected = if is_good { Ok("a".to_owned()) } else { Err(TokenError::NoKey) };
        assert_eq!(verify(&keys, &signed(seed, key_id, &claims())), expected, "{seed} {key_id:?}");
    }
    for (name, value) in [("use", json!("enc")), ("key_ops", json!(["encrypt"])), ("alg", json!("RS256"))] {
        let mut restricted = jwk(2);
        restricted[name] = value;
        assert_eq!(verify(&[jwk(1), restricted], &signed(2, None, &claims())), Err(TokenError::NoKey), "{name}");
    }
}

#[test]
fn a_token_with_a_missing_or_invalid_claim_is_rejected() {
    let now = jsonwebtoken::get_current_timestamp();
    for (name, value, expected) in [
        ("exp", json!(now - 600), "has expired"),
        ("nbf", json!(now + 600), "not valid yet"),
        ("aud", json!("other"), "must include \"tenure\""),
        ("iss", json!("other"), "must be \"issuer\""),
        ("sub", json!(""), "`sub` claim must have"),
        ("exp", Value::Null, "no valid `exp`"),
        ("aud", Value::Null, "no valid `aud`"),
        ("iss", Value::Null, "no valid `iss`"),
        ("sub", Value::Null, "no valid `sub`"),
    ] {
        let mut claims = claims();
        claims[name] = value;
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        let outcome = verify(&[jwk(1)], &signed(1, None, &claims));
        assert!(matches!(&outcome, Err(TokenError::Invalid(why)) if why.contains(expected)), "{name}: {outcome:?}");
    }
}

#[test]
fn unsigned_and_hmac_signed_tokens_are_rejected() {
    let public = hmac::Key::new(hmac::HMAC_SHA256, key(1).public_key().as_ref());
    let with_hmac = token(&json!({ "alg": "HS256" }), &claims(), |it| hmac::sign(&public, it).as_ref().to_vec());
    let unsigned = |algorithm: &str| token(&json!({ "alg": algorithm }), &claims(), |_| Vec::new());
    for token in [with_hmac, unsigned("none"), unsigned("EdDSA")] {
        assert!(verify(&[jwk(1)], &token).is_err(), "{token}");
    }
}

#[test]
fn the_private_part_of_a_key_is_not_kept() {
    let mut private = jwk(1);
    private["d"] = json!("PRIVATE");
    let kept = KeySet::parse(&json!({ "keys": [private] })).unwrap().to_json();
    assert_eq!(kept, json!({ "keys": [jwk(1)] }));
}

proptest! {
    #[test]
    fn any_change_to_a_token_makes_it_invalid(at: prop::sample::Index, replacement in "[ -~]{0,3}") {
        let good = signed(1, Some("1"), &claims());
        let (mut changed, at) = (good.clone(), at.index(good.len()));
        changed.replace_range(at..=at, &replacement);
        drop(claimed_subject(&changed));
        prop_assert_eq!(verify(&[jwk(1)], &changed).is_ok(), changed == good);
    }
}
