//! Signatures of payloads.
//!
//! A signature covers the 32 bytes of the payload's hash in a domain. So the signature of one kind
//! of data is never valid for another.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use super::{Domain, Hash, PeerId, SigningKey};

/// The signature scheme. It is the first byte of a signature, so that others can be added.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum SignatureScheme {
    /// Ed25519 (RFC 8032), verified strictly.
    #[default]
    Ed25519,
}

/// A signature with its signer.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerSignature {
    #[serde(default, skip_serializing_if = "is_usual")]
    pub scheme: SignatureScheme,
    /// The signer's public key.
    pub signer: PeerId,
    /// The Ed25519 signature of the payload's hash.
    pub signature: Signature,
}

impl PeerSignature {
    /// Signs `payload` in `domain`.
    pub fn new(key: &SigningKey, domain: Domain, payload: &[u8]) -> Self {
        let message = Hash::digest(domain, payload);
        Self::from_parts(key.public_key(), Signature(key.sign(message.as_bytes())))
    }

    /// Pairs an Ed25519 signature with its signer.
    pub fn from_parts(signer: PeerId, signature: Signature) -> Self {
        Self { scheme: SignatureScheme::Ed25519, signer, signature }
    }

    /// Whether the signer signed `payload` in `domain`. Strict: rejects weak keys and malleable
    /// signatures.
    pub fn verify(&self, domain: Domain, payload: &[u8]) -> bool {
        self.covers(Hash::digest(domain, payload).as_bytes())
    }

    fn covers(&self, message: &[u8]) -> bool {
        let Ok(key) = ed25519_dalek::VerifyingKey::from_bytes(&self.signer.0) else {
            return false;
        };
        let signature = ed25519_dalek::Signature::from_bytes(&self.signature.0);
        key.verify_strict(message, &signature).is_ok()
    }
}

/// Text formats leave out the default scheme.
fn is_usual(scheme: &SignatureScheme) -> bool {
    *scheme == SignatureScheme::Ed25519
}

/// An Ed25519 signature. Text form: 128 lower-case hex digits.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(into = "String", try_from = "String")]
pub struct Signature(pub [u8; 64]);

/// A string is not a valid signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a signature is 128 hexadecimal digits")]
pub struct SignatureParseError;

impl FromStr for Signature {
    type Err = SignatureParseError;

    fn from_str(text: &str) -> Result<Self, SignatureParseError> {
        let half = |range: std::ops::Range<usize>| {
            text.get(range).and_then(|digits| digits.parse::<Hash>().ok())
        };
        match (text.len(), half(0..64), half(64..128)) {
            (128, Some(a), Some(b)) => {
                let mut bytes = [0; 64];
                bytes[..32].copy_from_slice(&a.0);
                bytes[32..].copy_from_slice(&b.0);
                Ok(Self(bytes))
            }
            _ => Err(SignatureParseError),
        }
    }
}

impl TryFrom<String> for Signature {
    type Error = SignatureParseError;

    fn try_from(text: String) -> Result<Self, SignatureParseError> {
        text.parse()
    }
}

impl From<Signature> for String {
    fn from(signature: Signature) -> Self {
        signature.to_string()
    }
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_verify_only_the_signed_message() {
        let key = SigningKey::from_secret(&[7; 32]);
        let signed = PeerSignature::new(&key, Domain::SignedDataset, b"payload");
        assert!(signed.verify(Domain::SignedDataset, b"payload"));
        assert!(!signed.verify(Domain::SignedDataset, b"payloae"));
        assert!(!signed.verify(Domain::Dataset, b"payload"));
        for bit in 0..512 {
            let mut bad = signed.clone();
            bad.signature.0[bit / 8] ^= 1 << (bit % 8);
            assert!(!bad.verify(Domain::SignedDataset, b"payload"));
        }
        for bit in 0..256 {
            let mut bad = signed.clone();
            bad.signer.0[bit / 8] ^= 1 << (bit % 8);
            assert!(!bad.verify(Domain::SignedDataset, b"payload"));
        }
        let weak = PeerSignature::from_parts(PeerId([0; 32]), Signature([0; 64]));
        assert!(!weak.verify(Domain::SignedDataset, b"payload"));
    }

    /// Members that disagree about a signature would disagree about a block.
    #[test]
    fn edge_case_signatures_have_one_verdict() {
        let cases = include_str!("../../tests/inputs/ed25519-cases.txt").lines();
        let cases: Vec<Vec<_>> = cases
            .filter(|line| !line.starts_with('#'))
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(cases.len(), 12);
        for case in cases {
            let [response, message, signer, signature] = case[..] else { panic!("{case:?}") };
            let message: Hash = message.parse().unwrap();
            let signer = signer.parse().unwrap();
            let signature = signature.parse().unwrap();
            let signed = PeerSignature::from_parts(signer, signature);
            assert_eq!(signed.covers(message.as_bytes()), response == "valid", "{message}");
        }
    }

    #[test]
    fn text_forms_round_trip() {
        let signed = PeerSignature::new(&SigningKey::from_secret(&[1; 32]), Domain::Dataset, b"x");
        let json = serde_json::to_string(&signed).unwrap();
        assert_eq!(serde_json::from_str::<PeerSignature>(&json).unwrap(), signed);
        let text = signed.signature.to_string();
        for bad in ["", &text[1..], &text.to_uppercase(), &format!("{text}00"), &"é".repeat(64)] {
            assert!(bad.parse::<Signature>().is_err(), "{bad}");
        }
    }
}
