//! Checks fraud proofs offline.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_diloco::dispute;
use neuroshard_diloco::dispute::{Fraud, FraudProof};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_kernels::backend;

/// Why a file does not prove fraud.
#[derive(Debug, thiserror::Error)]
pub enum FraudProofError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] files::Error),
    /// The CPU cannot be used.
    #[error(transparent)]
    Device(#[from] backend::Unavailable),
    /// It exceeds this many bytes.
    #[error("{} is larger than any fraud proof ({} bytes)", .0.display(), .1)]
    TooLarge(PathBuf, u64),
    /// It was made in another federation than the required one.
    #[error("it is about federation {found}, not {required}")]
    OtherFederation {
        /// The hash of the genesis file in the proof.
        found: Hash,
        /// The hash of the trusted genesis file.
        required: Hash,
    },
    /// It is malformed or does not hold, or this machine cannot check it.
    #[error(transparent)]
    Invalid(#[from] dispute::Error),
}

impl Diagnose for FraudProofError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Invalid(error) => error.diagnose(),
            _ => Diagnostic::from_error(self),
        }
    }
}

impl FraudProofError {
    /// Whether the proof is at fault. If not, it could not be checked.
    pub fn is_verdict(&self) -> bool {
        match self {
            Self::File(_) | Self::Device(_) => false,
            Self::TooLarge(..) | Self::OtherFederation { .. } => true,
            Self::Invalid(error) => error.is_verdict(),
        }
    }
}

/// Checks the proof in a file. It must be about the `required` federation, if one is given.
pub fn verify_proof_file(
    path: &Path,
    required: Option<&Genesis>,
) -> Result<(FraudProof, Fraud), FraudProofError> {
    let bytes = read_proof(path, required.map_or(MAX_PROOF_BYTES, FraudProof::max_bytes))?;
    verify_proof(&bytes, required)
}

/// Reads a file of up to `limit` bytes.
fn read_proof(path: &Path, limit: u64) -> Result<Vec<u8>, FraudProofError> {
    let file = File::open(path).map_err(files::Error::new("read", path))?;
    let mut bytes = Vec::new();
    // A pipe has no size, so the read is bounded too.
    let size = file.metadata().map_or(0, |found| found.len());
    if size <= limit {
        file.take(limit + 1).read_to_end(&mut bytes).map_err(files::Error::new("read", path))?;
    }
    if size.max(bytes.len() as u64) > limit {
        return Err(FraudProofError::TooLarge(path.to_owned(), limit));
    }
    Ok(bytes)
}

/// As [`verify_proof_file`], for the bytes of a proof.
pub fn verify_proof(
    bytes: &[u8],
    required: Option<&Genesis>,
) -> Result<(FraudProof, Fraud), FraudProofError> {
    let proof = FraudProof::from_bytes(bytes)?;
    let found = proof.genesis.hash();
    if let Some(required) = required.map(Genesis::hash).filter(|required| *required != found) {
        return Err(FraudProofError::OtherFederation { found, required });
    }
    let cpu = backend::select(&backend::Config { threads: 1, ..backend::Config::cpu() })?;
    let fraud = proof.verify(cpu)?.with_name_from(required.unwrap_or(&proof.genesis));
    Ok((proof, fraud))
}

/// The limit while the federation is unknown.
const MAX_PROOF_BYTES: u64 = 1 << 30;
