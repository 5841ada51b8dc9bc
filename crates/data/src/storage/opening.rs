//! Opens the sequence at a loader's position to a verifier who has only the datasets' manifests.

use std::ops::Range;

use neuroshard_base::crypto::{ByteSlice, ByteTree, Domain};

use super::documents::mark_documents;
use super::proof::{bytes_in_shard, decode_token, sequence_range};
use crate::loading::loader::sample_at;
use crate::loading::mixture::mixture_hash;
use crate::{Corpus, DataError, Loader, Manifest, Subset};

impl Loader {
    /// Its prepared datasets, in the order of the mixture.
    pub fn corpora(&self) -> Vec<&Corpus> {
        self.dataset().corpora().collect()
    }

    /// Opens the tokens at position `i` of a step's batch: one slice for each shard that they
    /// touch.
    pub fn open_tokens(&self, step: u64, i: usize) -> Result<Vec<ByteSlice>, DataError> {
        // Reports a corrupt shard, or a sequence that does not exist.
        self.sequences(step, i, 1)?;
        let (source, index) = self.source_at(step, i)?;
        let Some(&corpus) = self.corpora().get(source) else { return Ok(Vec::new()) };
        let tokens = corpus.locate(Subset::Training, index, self.seq_len())?;
        let open = |(shard, part): (usize, Range<u64>)| corpus.shards()[shard].open_part(&part);
        parts(corpus.manifest(), tokens).map(open).collect()
    }
}

/// The `seq_len + 1` tokens at `position` of the [`Loader`] with this `seed` over `sources`, if
/// `slices` open them. A source is a manifest from [`Manifest::parse`], and its weight.
///
/// Authenticating a manifest's [`Manifest::dataset_hash`] suffices. That omits the bytes per token,
/// but doubling or halving a shard's length changes the depth of every chunk that both trees have.
pub fn verify_tokens(
    sources: &[(Manifest, u32)],
    seed: u64,
    seq_len: u32,
    position: u64,
    slices: &[ByteSlice],
) -> Option<Vec<u32>> {
    let locate =
        |it: &Manifest, index| sequence_range(&it.facts(), Subset::Training, index, seq_len);
    let counts = sources.iter().map(|(manifest, _)| Some(locate(manifest, 0)?.1));
    let counts: Vec<u64> = counts.collect::<Option<_>>()?;
    let weights = Vec::from_iter(sources.iter().map(|source| source.1));
    if weights.is_empty() || weights.contains(&0) {
        return None;
    }
    let hash = mixture_hash(sources.iter().map(|(it, weight)| (it.dataset_hash(), *weight)));
    let (source, index) = sample_at(&weights, &counts, seed, hash, position)?;
    let manifest = &sources[source].0;
    let mut slices = slices.iter();
    let mut tokens = Vec::new();
    let tree = ByteTree::new(Domain::TokenShard);
    let width = u64::from(manifest.token_bytes);
    for (shard, part) in parts(manifest, locate(manifest, index)?.0) {
        let shard = &manifest.shards[shard];
        let bytes = slices.next()?.verify(&tree, shard.hash, shard.tokens * width, &part)?;
        tokens.extend(bytes.chunks_exact(width as usize).map(decode_token));
    }
    mark_documents(&mut tokens, manifest.separator);
    slices.next().is_none().then_some(tokens)
}

/// The shards that have some of `tokens`, and the bytes of those in each.
fn parts(manifest: &Manifest, tokens: Range<u64>) -> impl Iterator<Item = (usize, Range<u64>)> {
    let mut end = 0;
    manifest.shards.iter().enumerate().filter_map(move |(index, shard)| {
        let start = end;
        end += shard.tokens;
        (start < tokens.end && tokens.start < end)
            .then(|| (index, bytes_in_shard(&tokens, start, end, manifest.token_bytes.into())))
    })
}
