//! Merkle inclusion proofs for the sequences of a dataset, verifiable from its root hash alone.
//!
//! `docs/internals/datasets.md`, section 6, specifies the encoding, which is canonical. A
//! sequence's position follows from the dataset's metadata and its index, so the proof omits it.

use std::ops::Range;

use neuroshard_base::crypto::{ByteTree, Domain, Hash, merkle};
use neuroshard_base::diagnostic::Diagnose;

use super::documents::{mark_documents, separator_bytes};
use super::facts::{Facts, shard_leaf};
use super::manifest::{MAX_SHARDS, MAX_TOKENS, token_bytes};
use super::shard::MASKED;
use crate::DataError;
use crate::loading::corpus::Corpus;
use crate::storage::split::{Split, SplitRule, Subset};
use crate::tokenization::tokenizer::MAX_VOCAB;

/// The result of a valid proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvenSequence {
    /// The root to which the proof leads. Compare it with the agreed root.
    pub root: Hash,
    /// The sequences that the index counts.
    pub subset: Subset,
    pub index: u64,
    /// The number of such sequences in the dataset.
    pub count: u64,
    /// The sequence's `seq_len + 1` tokens, with the flags that the loader gives them.
    pub tokens: Vec<u32>,
}

/// Why the bytes are not a valid proof.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a proof of a sequence: {0}")]
pub struct InvalidProof(String);

impl Diagnose for InvalidProof {}

/// The largest proof in bytes: for the longest sequence, with four-byte tokens.
pub const MAX_PROOF_BYTES: u64 = 80 << 20;

/// Proves that a corpus contains sequence `index` of `subset`, with `seq_len`
/// predictions.
pub(crate) fn prove(
    corpus: &Corpus,
    subset: Subset,
    index: u64,
    seq_len: u32,
) -> Result<Vec<u8>, DataError> {
    let manifest = corpus.manifest();
    let facts = manifest.facts();
    let range = corpus.locate(subset, index, seq_len as usize)?;
    let leaves = manifest.shard_leaves();
    let mut out = MAGIC.to_vec();
    out.extend(facts.bytes());
    let file_splits = facts.split.file_split_bytes();
    let splits_flag = if file_splits.is_empty() { 0 } else { FILE_SPLITS };
    out.push(subset as u8 | splits_flag | facts.separator.map_or(0, |_| SEPARATOR));
    out.extend(file_splits);
    out.extend(separator_bytes(facts.separator));
    out.extend(seq_len.to_le_bytes());
    out.extend(index.to_le_bytes());
    let mut start = 0;
    for (i, shard) in corpus.shards().iter().enumerate() {
        let end = start + shard.tokens();
        if start < range.end && range.start < end {
            let bytes = bytes_in_shard(&range, start, end, u64::from(facts.token_bytes));
            let slice = shard.open_part(&bytes)?;
            out.extend((i as u64).to_le_bytes());
            out.extend(start.to_le_bytes());
            out.extend(shard.tokens().to_le_bytes());
            out.extend(slice.data());
            out.extend(slice.siblings().as_flattened());
            for hash in merkle::prove(&leaves, i).iter().flatten() {
                out.extend(hash.as_bytes());
            }
        }
        start = end;
    }
    Ok(out)
}

/// Checks a proof. Its result is true for the dataset with the returned root, and for no other.
pub fn check_proof(bytes: &[u8]) -> Result<ProvenSequence, InvalidProof> {
    let mut rest = ProofReader(bytes);
    if rest.take(MAGIC.len())? != MAGIC {
        return Err(InvalidProof("it does not start with NSPROOF and a known version".into()));
    }
    let (facts, subset) = read_facts(&mut rest)?;
    let seq_len = u32::from_le_bytes(*rest.array()?);
    let index = rest.number()?;
    let Some((range, count)) = sequence_range(&facts, subset, index, seq_len) else {
        return Err(InvalidProof(format!(
            "the dataset has no sequence {index} of length {seq_len}"
        )));
    };
    // Reserves at most as many tokens as the proof has bytes.
    let mut tokens = Vec::with_capacity(bytes.len().min((range.end - range.start) as usize));
    let mut at = range.start;
    let mut shards = None;
    let mut last = None;
    while at < range.end {
        let shard = Shard::read(&mut rest, &facts)?;
        // Shards must be consecutive: the next one starts where the previous one ends.
        let next = last.is_none_or(|(index, end)| shard.index == index + 1 && shard.start == end);
        if !next || at < shard.start || shard.end() <= at {
            return Err(InvalidProof(format!("shard {} is not where token {at} is", shard.index)));
        }
        let root = shard.tokens(&mut rest, &facts, &range, &mut tokens)?;
        if *shards.get_or_insert(root) != root {
            return Err(InvalidProof(format!("shard {} belongs to another dataset", shard.index)));
        }
        at = shard.end();
        last = Some((shard.index, shard.end()));
    }
    if !rest.0.is_empty() {
        return Err(InvalidProof(format!("{} extra bytes at the end", rest.0.len())));
    }
    let Some(shards) = shards else { return Err(InvalidProof("an empty sequence".into())) };
    if let Some(&token) = tokens.iter().find(|&&t| u64::from(t & !MASKED) >= facts.vocab_size) {
        return Err(InvalidProof(format!(
            "token {token} is outside the vocabulary of {}",
            facts.vocab_size
        )));
    }
    mark_documents(&mut tokens, facts.separator);
    Ok(ProvenSequence { root: facts.root(&shards), subset, index, count, tokens })
}

/// Reads the facts, including the optional ones that follow the byte of the subset.
fn read_facts(rest: &mut ProofReader<'_>) -> Result<(Facts, Subset), InvalidProof> {
    // In the order of `Facts::bytes`.
    let mut facts = Facts {
        tokenizer: Hash(*rest.array()?),
        token_bytes: u32::from_le_bytes(*rest.array()?),
        vocab_size: rest.number()?,
        tokens: rest.number()?,
        documents: rest.number()?,
        split: SplitRule::new(rest.number()?, rest.number()?, rest.number()?),
        shards: rest.number()?,
        provenance: Hash(*rest.array()?),
        separator: None,
    };
    let &[mut part] = rest.array()?;
    check_facts(&facts)?;
    if part & FILE_SPLITS != 0 {
        facts.split.validation_tokens = rest.number()?;
        facts.split.test_tokens = rest.number()?;
        // With two zeros the flag stays, and is rejected: that is not the canonical encoding.
        part ^= if facts.split.file_split_bytes().is_empty() { 0 } else { FILE_SPLITS };
    }
    if part & SEPARATOR != 0 {
        facts.separator = Some(u32::from_le_bytes(*rest.array()?));
        part ^= SEPARATOR;
    }
    let subset = match part {
        0 => Subset::Training,
        1 => Subset::HeldOut,
        other => return Err(InvalidProof(format!("part {other}"))),
    };
    Ok((facts, subset))
}

/// A shard in a proof.
struct Shard {
    index: u64,
    start: u64,
    tokens: u64,
}

impl Shard {
    fn read(rest: &mut ProofReader<'_>, facts: &Facts) -> Result<Self, InvalidProof> {
        let index = rest.number()?;
        let start = rest.number()?;
        let tokens = rest.number()?;
        let end = start.checked_add(tokens);
        if index >= facts.shards || tokens == 0 || end.is_none_or(|end| end > facts.tokens) {
            return Err(InvalidProof(format!("shard {index} is outside the dataset")));
        }
        Ok(Self { index, start, tokens })
    }

    fn end(&self) -> u64 {
        self.start + self.tokens
    }

    /// Appends the tokens of `range` that are in this shard to `out`. Returns the root over all
    /// shards to which the proof leads.
    fn tokens(
        &self,
        rest: &mut ProofReader<'_>,
        facts: &Facts,
        range: &Range<u64>,
        out: &mut Vec<u32>,
    ) -> Result<Hash, InvalidProof> {
        let width = u64::from(facts.token_bytes);
        let len = self.tokens * width;
        let bytes = bytes_in_shard(range, self.start, self.end(), width);
        let slice = ByteTree::slice_range(&bytes, len);
        let data = rest.take((slice.end - slice.start) as usize)?;
        let beside = rest.hashes(ByteTree::sibling_count(len, &slice))?;
        let tree = ByteTree::new(Domain::TokenShard);
        let missing = || InvalidProof("a slice is not valid".into());
        let hash = tree.slice_root(len, &slice, data, beside).ok_or_else(missing)?;
        let path = rest.hashes(merkle::path_len(self.index, facts.shards))?;
        let path: Vec<_> = path.iter().map(|&hash| Hash(hash)).collect();
        let leaf = shard_leaf(self.start, self.tokens, &hash);
        let at = (bytes.start - slice.start) as usize..(bytes.end - slice.start) as usize;
        out.extend(data[at].chunks_exact(width as usize).map(decode_token));
        merkle::root_from_path(leaf, self.index, facts.shards, &path).ok_or_else(missing)
    }
}

/// A stored token of two or four bytes.
pub(crate) fn decode_token(bytes: &[u8]) -> u32 {
    bytes.iter().rfold(0, |token, &byte| token << 8 | u32::from(byte))
}

/// Checks that a manifest with these facts is possible.
fn check_facts(facts: &Facts) -> Result<(), InvalidProof> {
    let vocab = facts.vocab_size;
    let possible = (1..=MAX_VOCAB as u64).contains(&vocab)
        && [false, true].map(|mask| token_bytes(vocab as usize, mask)).contains(&facts.token_bytes)
        && (1..=MAX_SHARDS as u64).contains(&facts.shards)
        && facts.tokens <= MAX_SHARDS as u64 * MAX_TOKENS;
    if possible {
        Ok(())
    } else {
        Err(InvalidProof("the dataset's metadata is inconsistent".into()))
    }
}

/// The tokens of a sequence, with inputs and targets, and the number of such sequences.
pub(crate) fn sequence_range(
    facts: &Facts,
    subset: Subset,
    index: u64,
    seq_len: u32,
) -> Option<(Range<u64>, u64)> {
    let split = Split::new(facts.split, facts.tokens).ok()?;
    let seq_len = u64::from(seq_len);
    if seq_len == 0 || seq_len > split.max_seq_len() {
        return None;
    }
    let count = split.count(subset, seq_len);
    (index < count).then(|| (split.sequence(subset, index, seq_len), count))
}

/// The bytes of tokens `range` within a shard that has the tokens `start..end`.
pub(crate) fn bytes_in_shard(range: &Range<u64>, start: u64, end: u64, width: u64) -> Range<u64> {
    let from = range.start.max(start);
    let to = range.end.min(end);
    (from - start) * width..(to - start) * width
}

/// The part of a proof that was not read yet.
struct ProofReader<'a>(&'a [u8]);

impl<'a> ProofReader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], InvalidProof> {
        let taken = self.0.split_at_checked(len);
        let (taken, rest) = taken.ok_or_else(|| InvalidProof("truncated".into()))?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<&'a [u8; N], InvalidProof> {
        let (array, rest) =
            self.0.split_first_chunk().ok_or_else(|| InvalidProof("truncated".into()))?;
        self.0 = rest;
        Ok(array)
    }

    fn number(&mut self) -> Result<u64, InvalidProof> {
        Ok(u64::from_le_bytes(*self.array()?))
    }

    fn hashes(&mut self, count: usize) -> Result<&'a [[u8; 32]], InvalidProof> {
        Ok(self.take(32 * count)?.as_chunks().0)
    }
}

/// Set in the byte of the subset if the numbers of validation and test tokens follow it.
const FILE_SPLITS: u8 = 0x80;
/// Set in the same byte if a separator follows after those.
const SEPARATOR: u8 = 0x40;
/// `NSPROOF`, and the version.
const MAGIC: &[u8; 8] = b"NSPROOF\x01";
