//! Openings of training sequences, which a verifier checks without the dataset.

use std::fs;
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::ByteSlice;
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_data::{self as data, Batch, Corpus, DataError, Loader, Manifest};
use neuroshard_protocol::{BlobRef, DataSource};

use super::Bundle;
use super::bundle::INDEX_FILE;
use crate::genesis::Genesis;

/// Proves which tokens a public member reads at a place of a step's batch.
///
/// It has whole manifests, because the order of the sequences depends on a flat hash of all shards.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct SequenceOpening {
    /// In the order of the mixture.
    datasets: Vec<DatasetFiles>,
    tokens: Vec<ByteSlice>,
}

#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
struct DatasetFiles {
    manifest: Vec<u8>,
    /// The index of its bundle; empty for an operator's own copy of the genesis dataset.
    index: Vec<u8>,
}

impl SequenceOpening {
    /// Opens `loader.sequences(step, index, 1)`.
    pub fn new(loader: &Loader, step: u64, index: usize) -> Result<Self, DataError> {
        let read_files = |corpus: &Corpus| {
            let path = corpus.dir().join(Manifest::FILE);
            let manifest = files::retry(&path, || fs::read(&path))
                .map_err(|source| DataError::Read { path, source })?;
            Ok(DatasetFiles { manifest, index: read_index(corpus.dir())? })
        };
        let datasets = loader.corpora().into_iter().map(read_files);
        let datasets = datasets.collect::<Result<_, DataError>>()?;
        Ok(Self { datasets, tokens: loader.open_tokens(step, index)? })
    }

    /// The size of its manifests and bundle indexes, which is the same for every sequence.
    pub fn manifest_bytes(&self) -> u64 {
        self.datasets.iter().map(|files| (files.manifest.len() + files.index.len()) as u64).sum()
    }

    /// Fails if only another release can read one of its manifests.
    pub fn check_versions(&self) -> Result<(), Diagnostic> {
        let parse =
            |files: &DatasetFiles| Manifest::parse(&files.manifest, Manifest::FILE.as_ref());
        let mut errors = self.datasets.iter().filter_map(|it| Some(parse(it).err()?.diagnose()));
        errors.find(Diagnostic::is_from_other_release).map_or(Ok(()), Err)
    }

    /// Sequence `index` of the loader's `step`, if this is its opening. `sources` are those of the
    /// round's plan.
    pub fn verify(
        &self,
        genesis: &Genesis,
        sources: &[DataSource],
        step: u64,
        index: usize,
    ) -> Option<Batch> {
        let federation = &genesis.federation;
        let train = &genesis.train;
        let manifests = match (sources, &self.datasets[..], federation.dataset) {
            ([], [files], Some(hash)) => {
                vec![(files.parse().filter(|manifest| manifest.dataset_hash() == hash)?, 1)]
            }
            ([], [files], None) => vec![(files.verify(federation.data_bundle?)?, 1)],
            (_, datasets, _) if datasets.len() == sources.len() => {
                let pairs = datasets.iter().zip(sources);
                let manifests =
                    pairs.map(|(files, it)| Some((files.verify(it.bundle)?, it.weight)));
                manifests.collect::<Option<_>>()?
            }
            _ => return None,
        };
        let first = step.checked_mul(train.batch_sequences as u64)?;
        let position = first.checked_add(index as u64).filter(|_| index < train.batch_sequences)?;
        let mut batch = Batch::default();
        let seq_len = train.seq_len.try_into().ok()?;
        batch.push(&data::verify_tokens(
            &manifests,
            federation.seed,
            seq_len,
            position,
            &self.tokens,
        )?);
        Some(batch)
    }
}

impl DatasetFiles {
    /// The manifest, if it is that of `bundle`.
    fn verify(&self, bundle: BlobRef) -> Option<Manifest> {
        let blob = Bundle::verified_file(bundle, &self.index, Manifest::FILE)?;
        (blake3::hash(&self.manifest) == blob.hash.0).then(|| self.parse())?
    }

    fn parse(&self) -> Option<Manifest> {
        Manifest::parse(&self.manifest, Manifest::FILE.as_ref()).ok()
    }
}

/// The index of the bundle in `dir`, or nothing. In an operator's own copy, this name can belong to
/// anything, such as a huge file or a FIFO.
fn read_index(dir: &Path) -> Result<Vec<u8>, DataError> {
    let path = dir.join(INDEX_FILE);
    if files::metadata(&path).is_ok_and(|entry| !entry.is_file()) {
        return Ok(Vec::new());
    }
    let index = files::read_start(&path, Bundle::MAX_INDEX_BYTES);
    Ok(index.map_err(|error| DataError::Read { path, source: error.source })?.unwrap_or_default())
}
