//! The metadata that a dataset's root hash covers besides its shards: enough to locate any
//! sequence.

use neuroshard_base::crypto::{Domain, Hash, Hasher, merkle};

use super::documents::separator_bytes;
use crate::storage::split::SplitRule;

/// The facts of a dataset. `docs/internals/datasets.md`, section 4, has their encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    pub tokenizer: Hash,
    pub vocab_size: u64,
    /// 2 or 4.
    pub token_bytes: u32,
    pub tokens: u64,
    pub documents: u64,
    pub split: SplitRule,
    pub separator: Option<u32>,
    pub shards: u64,
    /// Hash of the recipe, and of what became of its inputs.
    pub provenance: Hash,
}

impl Facts {
    /// The only valid encoding, without [`SplitRule::file_split_bytes`] and the separator.
    pub fn bytes(&self) -> Vec<u8> {
        let Self { vocab_size, tokens, documents, shards, .. } = *self;
        let SplitRule { block_tokens, heldout_one_in, seed, .. } = self.split;
        let mut out = self.tokenizer.as_bytes().to_vec();
        out.extend(self.token_bytes.to_le_bytes());
        for number in [vocab_size, tokens, documents, block_tokens, heldout_one_in, seed, shards] {
            out.extend(number.to_le_bytes());
        }
        out.extend(self.provenance.as_bytes());
        out
    }

    /// The root of the dataset with these facts. `shards` is the root over its shards.
    pub fn root(&self, shards: &Hash) -> Hash {
        let mut hasher = Hasher::new(Domain::DatasetRoot);
        hasher.update(&VERSION.to_le_bytes()).update(&self.bytes());
        hasher.update(&self.split.file_split_bytes()).update(&separator_bytes(self.separator));
        hasher.update(shards.as_bytes()).finish()
    }
}

/// A shard's leaf in the tree over all shards: its start among all tokens, its length, and its
/// hash.
pub(crate) fn shard_leaf(start: u64, tokens: u64, hash: &Hash) -> Hash {
    merkle::hash_leaf(&[&start.to_le_bytes()[..], &tokens.to_le_bytes(), hash.as_bytes()].concat())
}

/// Version of the formula of the root.
const VERSION: u32 = 2;
