//! An insecure stand-in for the used part of `ed25519-dalek`: a signature is a hash of public key
//! and message, so anyone can forge it. Real signatures take nine tenths of the protocol
//! simulation's time, and its attackers sign with their own keys anyway.

use std::hash::{DefaultHasher, Hash, Hasher};

/// A secret key.
pub struct SigningKey([u8; 32]);

impl SigningKey {
    pub fn from_bytes(secret: &[u8; 32]) -> Self {
        Self(*secret)
    }

    pub fn to_bytes(&self) -> [u8; 32] {
        self.0
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    pub fn verifying_key(&self) -> VerifyingKey {
        VerifyingKey(self.0.map(|byte| !byte))
    }
}

/// Signs messages.
pub trait Signer {
    fn sign(&self, message: &[u8]) -> Signature;
}

impl Signer for SigningKey {
    fn sign(&self, message: &[u8]) -> Signature {
        self.verifying_key().signature_of(message)
    }
}

/// A public key.
pub struct VerifyingKey([u8; 32]);

impl VerifyingKey {
    pub fn from_bytes(bytes: &[u8; 32]) -> Result<Self, Invalid> {
        Ok(Self(*bytes))
    }

    pub fn to_bytes(&self) -> [u8; 32] {
        self.0
    }

    pub fn verify_strict(&self, message: &[u8], signature: &Signature) -> Result<(), Invalid> {
        if self.signature_of(message).0 == signature.0 { Ok(()) } else { Err(Invalid) }
    }

    fn signature_of(&self, message: &[u8]) -> Signature {
        let mut hasher = DefaultHasher::new();
        (self.0, message).hash(&mut hasher);
        let mut signature = [0; 64];
        signature[..8].copy_from_slice(&hasher.finish().to_le_bytes());
        Signature(signature)
    }
}

/// A signature.
pub struct Signature([u8; 64]);

impl Signature {
    pub fn from_bytes(bytes: &[u8; 64]) -> Self {
        Self(*bytes)
    }

    pub fn to_bytes(&self) -> [u8; 64] {
        self.0
    }
}

/// A signature is not valid.
#[derive(Debug)]
pub struct Invalid;
