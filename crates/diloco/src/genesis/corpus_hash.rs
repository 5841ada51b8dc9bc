//! The name under which a trainer reports the loss on a public corpus to its node.

use std::path::Path;

use neuroshard_base::crypto::Hash;

use super::Genesis;

impl Genesis {
    /// The hash of the bundle in `dir`. Any other directory is a copy of the genesis dataset.
    pub fn corpus_hash(&self, dir: &Path) -> Hash {
        // A bundle's directory is HASH.SIZE.
        let hash = dir.extension().and(dir.file_stem()).and_then(|it| it.to_str()?.parse().ok());
        hash.unwrap_or_else(|| self.first_corpus_hash())
    }

    /// The hash of the genesis dataset's bundle or, if nodes do not share that, of its tokens.
    pub fn first_corpus_hash(&self) -> Hash {
        let bundle = self.federation.data_bundle.map(|bundle| bundle.hash);
        bundle.or(self.federation.dataset).unwrap_or(Hash([0; 32]))
    }
}
