//! A verifiable random function of a signing key: ECVRF-EDWARDS25519-SHA512-TAI (RFC 9381).
//!
//! Ed25519 and this suite derive their nonces in the same way, from the key and a string. The VRF's
//! string is a 32-byte curve point, and the key signs no 32-byte strings but BLAKE3 digests, so the
//! two never share a nonce.

use borsh::{BorshDeserialize, BorshSerialize};
use vrf_rfc9381::ec::edwards25519::EdVrfProof;
use vrf_rfc9381::ec::edwards25519::tai::{
    EdVrfEdwards25519TaiPublicKey, EdVrfEdwards25519TaiSecretKey,
};
use vrf_rfc9381::{Ciphersuite, Proof, Prover, Verifier};

use super::{Hash, PeerId, SigningKey};

/// Proof that a key's VRF has a certain output for an input. Unlike a signature, the output is
/// unique: the key's owner cannot choose it, and nobody else can predict it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct VrfProof(pub [u8; 80]);

impl VrfProof {
    /// Evaluates the VRF of `key`. Returns the proof, and the first 32 bytes of the output.
    pub fn new(key: &SigningKey, input: &[u8]) -> (Self, Hash) {
        let evaluate = |secret: &[u8; 32]| {
            let proof =
                EdVrfEdwards25519TaiSecretKey::from_slice(secret).ok()?.prove(input).ok()?;
            let output = proof.proof_to_hash(Ciphersuite::ECVRF_EDWARDS25519_SHA512_TAI).ok()?;
            Some((Self(proof.encode_to_pi().try_into().ok()?), Hash(*output.first_chunk()?)))
        };
        // Hashing to the curve fails with probability 2⁻²⁵⁶; the proof is then invalid.
        key.with_secret(evaluate).unwrap_or((Self([0; 80]), Hash([u8::MAX; 32])))
    }

    /// The output for `input`, if this is a valid proof by `signer`.
    pub fn verify(&self, signer: &PeerId, input: &[u8]) -> Option<Hash> {
        // A key of small order could prove any output (RFC 9381, section 5.4.5).
        ed25519_dalek::VerifyingKey::from_bytes(&signer.0).ok().filter(|key| !key.is_weak())?;
        let key = EdVrfEdwards25519TaiPublicKey::from_slice(&signer.0).ok()?;
        // The crate reduces a scalar that section 5.4.4 says to reject.
        let proof = EdVrfProof::decode_pi(&self.0).ok().filter(|it| it.encode_to_pi() == self.0)?;
        let output = key.verify(input, proof).ok()?;
        Some(Hash(*output.first_chunk()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_example_16_of_the_rfc_and_rejects_forgeries() {
        let hash = |text: &str| text.parse::<Hash>().unwrap();
        let secret = hash("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60");
        let key = SigningKey::from_secret(&secret.0);
        let (proof, output) = VrfProof::new(&key, b"");
        assert_eq!(
            output,
            hash("90cf1df3b703cce59e2a35b925d411164068269d7b2d29f3301c03dd757876ff")
        );
        assert_eq!(proof.verify(&key.public_key(), b""), Some(output));
        assert_eq!(proof.verify(&key.public_key(), b"other"), None);
        assert_eq!(proof.verify(&SigningKey::from_secret(&[1; 32]).public_key(), b""), None);
        for byte in 0..80 {
            let mut forged = proof;
            forged.0[byte] ^= 1;
            assert_eq!(forged.verify(&key.public_key(), b""), None, "byte {byte}");
        }
    }

    #[test]
    fn unreduced_scalar_is_rejected() {
        let group_order = "edd3f55c1a631258d69cf7a2def9de1400000000000000000000000000000010";
        let key = SigningKey::from_secret(&[1; 32]);
        let (original, _) = VrfProof::new(&key, b"");
        let mut proof = original;
        let mut sum = 0;
        for (byte, addend) in proof.0[48..].iter_mut().zip(group_order.parse::<Hash>().unwrap().0) {
            sum = (sum >> 8) + u16::from(*byte) + u16::from(addend);
            *byte = sum as u8;
        }
        assert_eq!(EdVrfProof::decode_pi(&proof.0).unwrap().encode_to_pi(), original.0);
        assert_eq!(proof.verify(&key.public_key(), b""), None);
    }
}
