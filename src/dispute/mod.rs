//! Fraud proofs. (Interface only.)

use std::fmt;

use crate::genesis::Genesis;
use crate::ops::Kernels;
use crate::protocol::Transcript;

/// A self-contained proof that the author of a span signed a false claim.
#[derive(Clone, Debug)]
pub struct FraudProof {
    /// The federation.
    pub genesis: Genesis,
    /// The dispute, up to the author's last answer.
    pub transcript: Transcript,
}

/// What a valid proof shows. It displays as one sentence: who computed what wrongly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fraud {
    /// Who signed the false claim.
    pub signer: crate::crypto::PeerId,
}

/// Why a proof does not hold, or cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The bytes are not a valid proof.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// Whether every node rejects the proof alike. If not, the failure is this machine's.
    pub fn is_verdict(&self) -> bool {
        true
    }
}

impl FraudProof {
    /// The largest valid proof in a federation, in bytes.
    pub fn max_bytes(_genesis: &Genesis) -> u64 {
        1 << 28
    }

    /// Decodes a proof file.
    pub fn from_bytes(_bytes: &[u8]) -> Result<Self, Error> {
        unimplemented!()
    }

    /// Checks the proof with CPU kernels.
    pub fn verify(&self, _cpu: &dyn Kernels) -> Result<Fraud, Error> {
        unimplemented!()
    }
}

impl fmt::Display for Fraud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.signer)
    }
}
