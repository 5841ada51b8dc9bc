//! Domain-separated BLAKE3: a hash of one kind of data is never valid for another.
//!
//! A domain is a context string of BLAKE3's key derivation mode (BLAKE3 paper, section 2.3).

use std::path::Path;
use std::str::FromStr;
use std::{fmt, io};

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The kind of hashed data. The context strings are part of every format: never change one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Domain {
    /// The payload of a token shard.
    TokenShard,
    /// A tokenizer file.
    Tokenizer,
    /// An input text of a preparation.
    InputText,
    /// The identity of a dataset.
    Dataset,
    /// The data of one tensor or file of a checkpoint.
    CheckpointData,
    /// The identity of a training state.
    TrainingState,
    /// The plan of a run, or all its settings.
    Plan,
    /// A program. The ranks of a job compare it.
    Program,
    /// The results of an operation, for comparisons between runs or devices.
    Bench,
    /// The tensors of an update and their division into blocks.
    UpdateLayout,
    /// A whole encoded update.
    Update,
    /// Outer weights, momentum and residuals.
    OuterState,
    /// A scenario of a simulation.
    Scenario,
    /// A leaf of a Merkle tree.
    MerkleLeaf,
    /// A node of a Merkle tree.
    MerkleNode,
    /// Inputs and filters of a prepared directory.
    Provenance,
    /// The whole contents of a manifest: the root of a dataset.
    DatasetRoot,
    /// The root of a dataset, as signed by its publisher.
    SignedDataset,
    /// A document, for deduplication.
    Document,
    /// The inputs and options of a data preparation, so that it can resume.
    Preparation,
    /// A transaction of the ledger.
    Transaction,
    /// A block of the ledger.
    Block,
    /// The state of the ledger.
    Ledger,
    /// A vote or a proposal about a block.
    Vote,
    /// A genesis file.
    Genesis,
    /// A node's name and addresses.
    Contact,
    /// An invitation to a federation.
    Invitation,
    /// An invitee's permission to reach its inviter through a relay.
    RelayPass,
    /// A key's consent to being seated as a volunteer.
    Application,
    /// A list of validators.
    Validators,
    /// A node's height, in response to a challenge.
    Height,
    /// Step, seed, data position and loss-spike state of a run.
    Progress,
    /// The roots of all parts of a training state.
    StateRoots,
    /// A segment receipt, linked to all earlier ones.
    SegmentReceipt,
    /// The secret of a span's execution key.
    ExecutionKey,
    /// An auditor's finding, as an execution key signs it.
    Testimony,
    /// A value in a Merkle map, with its key.
    MapLeaf,
    /// A branch of a Merkle map.
    MapBranch,
    /// Everything in a model that determines its completions.
    Model,
    /// The API key that pays for completions.
    CustomerKey,
    /// A completion, as signed by its server.
    Completion,
    /// The secret that chooses the coordinates on which a node measures drift.
    DriftSample,
    /// The claim and the moves of a dispute.
    Dispute,
    /// The values of an execution trace.
    Trace,
    /// The sequences or items that an evaluation has scored.
    Evaluation,
}

impl Domain {
    pub const fn context(self) -> &'static str {
        match self {
            Self::TokenShard => "neuroshard 2025 v1 token shard",
            Self::Tokenizer => "neuroshard 2025 v1 tokenizer",
            Self::InputText => "neuroshard 2025 v1 input text",
            Self::Dataset => "neuroshard 2025 v1 dataset",
            Self::CheckpointData => "neuroshard 2025 v1 checkpoint data",
            Self::TrainingState => "neuroshard 2025 v1 training state",
            Self::Plan => "neuroshard 2025 v1 plan",
            Self::Program => "neuroshard 2025 v1 program",
            Self::Bench => "neuroshard 2025 v1 bench",
            Self::UpdateLayout => "neuroshard 2025 v1 update layout",
            Self::Update => "neuroshard 2025 v1 update",
            Self::OuterState => "neuroshard 2025 v1 outer state",
            Self::Scenario => "neuroshard 2025 v1 scenario",
            Self::MerkleLeaf => "neuroshard 2025 v1 merkle leaf",
            Self::MerkleNode => "neuroshard 2025 v1 merkle node",
            Self::Provenance => "neuroshard 2025 v1 provenance",
            Self::DatasetRoot => "neuroshard 2025 v1 dataset root",
            Self::SignedDataset => "neuroshard 2025 v1 signed dataset",
            Self::Document => "neuroshard 2025 v1 document",
            Self::Preparation => "neuroshard 2025 v1 preparation",
            Self::Transaction => "neuroshard 2026 v1 transaction",
            Self::Block => "neuroshard 2026 v1 block",
            Self::Ledger => "neuroshard 2026 v1 ledger",
            Self::Vote => "neuroshard 2026 v1 vote",
            Self::Genesis => "neuroshard 2026 v1 genesis",
            Self::Contact => "neuroshard 2026 v1 contact",
            Self::Invitation => "neuroshard 2026 v1 invitation",
            Self::RelayPass => "neuroshard 2026 v1 relay pass",
            Self::Application => "neuroshard 2026 v1 application",
            Self::Validators => "neuroshard 2026 v1 validators",
            Self::Height => "neuroshard 2026 v1 height",
            Self::Progress => "neuroshard 2026 v1 progress",
            Self::StateRoots => "neuroshard 2026 v1 state roots",
            Self::SegmentReceipt => "neuroshard 2026 v1 segment receipt",
            Self::ExecutionKey => "neuroshard 2026 v2 execution key",
            Self::Testimony => "neuroshard 2026 v2 testimony",
            Self::MapLeaf => "neuroshard 2026 v1 map leaf",
            Self::MapBranch => "neuroshard 2026 v1 map branch",
            Self::Model => "neuroshard 2026 v1 model",
            Self::CustomerKey => "neuroshard 2026 v1 customer key",
            Self::Completion => "neuroshard 2026 v1 answer",
            Self::DriftSample => "neuroshard 2026 v2 drift sample",
            Self::Dispute => "neuroshard 2026 v2 dispute",
            Self::Trace => "neuroshard 2026 v2 trace",
            Self::Evaluation => "neuroshard 2027 v1 evaluation",
        }
    }
}

/// A BLAKE3 hash. Text form: 64 lower-case hex digits, also in files.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(into = "String", try_from = "String")]
pub struct Hash(pub [u8; 32]);

impl Hash {
    /// The hash of `bytes` in `domain`.
    pub fn digest(domain: Domain, bytes: &[u8]) -> Self {
        let mut hasher = Hasher::new(domain);
        hasher.update_rayon(bytes);
        hasher.finish()
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// Computes the hash of a stream.
#[derive(Clone, Debug)]
pub struct Hasher(blake3::Hasher);

impl Hasher {
    /// An empty stream in `domain`.
    pub fn new(domain: Domain) -> Self {
        Self(blake3::Hasher::new_derive_key(domain.context()))
    }

    /// Appends `bytes`, on this thread.
    pub fn update(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.update(bytes);
        self
    }

    /// Appends `bytes` on all threads: for buffers of 128 KiB and more.
    pub fn update_rayon(&mut self, bytes: &[u8]) -> &mut Self {
        if bytes.len() < PARALLEL_BYTES {
            self.0.update(bytes);
        } else {
            self.0.update_rayon(bytes);
        }
        self
    }

    /// The hash of everything that was appended.
    pub fn finish(&self) -> Hash {
        Hash(*self.0.finalize().as_bytes())
    }
}

/// The hash of a file. The file is memory-mapped and hashed on all threads.
pub fn hash_file(domain: Domain, path: &Path) -> io::Result<Hash> {
    let mut hasher = Hasher::new(domain);
    hasher.0.update_mmap_rayon(path)?;
    Ok(hasher.finish())
}

/// A string is not a valid hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("a hash is 64 hexadecimal digits")]
pub struct HashParseError;

impl FromStr for Hash {
    type Err = HashParseError;

    fn from_str(text: &str) -> Result<Self, HashParseError> {
        // Only lower case is allowed, so that a hash has only one text form.
        if text.bytes().any(|b| b.is_ascii_uppercase()) {
            return Err(HashParseError);
        }
        blake3::Hash::from_hex(text).map(|h| Self(*h.as_bytes())).map_err(|_| HashParseError)
    }
}

impl TryFrom<String> for Hash {
    type Error = HashParseError;

    fn try_from(text: String) -> Result<Self, HashParseError> {
        text.parse()
    }
}

impl From<Hash> for String {
    fn from(hash: Hash) -> Self {
        hash.to_string()
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hash({self})")
    }
}

const PARALLEL_BYTES: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_round_trips() {
        let hash = Hash::digest(Domain::Dataset, b"abc");
        assert_eq!(hash.to_string().parse(), Ok(hash));
        let json = serde_json::to_string(&hash).unwrap();
        assert_eq!(json, format!("\"{hash}\""));
        assert_eq!(serde_json::from_str::<Hash>(&json).unwrap(), hash);
    }

    #[test]
    fn malformed_text_is_rejected() {
        let good = Hash::digest(Domain::Dataset, b"abc").to_string();
        for bad in ["", "00", &good[1..], &format!("{good}0"), &good.to_uppercase(), "é"] {
            assert_eq!(bad.parse::<Hash>(), Err(HashParseError), "{bad}");
        }
        assert!(serde_json::from_str::<Hash>("\"xyz\"").is_err());
    }

    #[test]
    fn domains_are_separated_and_streaming_matches_one_shot() {
        let bytes: Vec<u8> = (0..300_000u32).map(|i| (i % 251) as u8).collect();
        let whole = Hash::digest(Domain::TokenShard, &bytes);
        assert_ne!(whole, Hash::digest(Domain::Tokenizer, &bytes));
        let mut hasher = Hasher::new(Domain::TokenShard);
        hasher.update(&bytes[..1]).update_rayon(&bytes[1..200_001]).update(&bytes[200_001..]);
        assert_eq!(hasher.finish(), whole);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &bytes).unwrap();
        assert_eq!(hash_file(Domain::TokenShard, file.path()).unwrap(), whole);
        assert_eq!(whole.0, blake3::derive_key(Domain::TokenShard.context(), &bytes));
    }
}
