//! Openings of training sequences, which a verifier checks without the dataset.

use std::fs;

use borsh::{BorshDeserialize, BorshSerialize};

use super::Bundle;
use super::bundle::INDEX_FILE;
use crate::crypto::{ByteSlice, Hash};
use crate::data::{self, Batch, Corpus, DataError, Dataset, Loader, Manifest};
use crate::genesis::Genesis;
use crate::protocol::{BlobRef, DataSource};
use crate::train::Plan;

/// Proves which tokens a public member or a plain run reads at a place of a step's batch.
///
/// It has whole manifests, because the order of the sequences depends on a flat hash of all shards.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub struct SequenceOpening {
    /// In the order of the mixture; none for the synthetic language.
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
            let manifest = fs::read(&path).map_err(|source| DataError::Read { path, source })?;
            let index = fs::read(corpus.dir().join(INDEX_FILE)).unwrap_or_default();
            Ok(DatasetFiles { manifest, index })
        };
        let datasets = loader.corpora().into_iter().map(read_files);
        let datasets = datasets.collect::<Result<_, DataError>>()?;
        Ok(Self { datasets, tokens: loader.open_tokens(step, index)? })
    }

    /// Sequence `index` of the loader's `step`, if this is its opening. `sources` are those of the
    /// exchange's plan.
    pub fn verify(
        &self,
        genesis: &Genesis,
        sources: &[DataSource],
        step: u64,
        index: usize,
    ) -> Option<Batch> {
        let (federation, train) = (&genesis.federation, &genesis.train);
        let manifests = match (sources, &self.datasets[..], federation.dataset) {
            ([], [], _) => return synthetic_loader(genesis)?.sequences(step, index, 1).ok(),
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
        self.tokens_at(&manifests, federation.seed, train.seq_len, position)
    }

    /// Like [`Self::verify`], in a plain run on the dataset with the hash `dataset`. `weights` are
    /// those of its mixture, if it is one.
    pub fn verify_in_run(
        &self,
        plan: &Plan,
        dataset: Hash,
        weights: &[u32],
        synthetic_seed: u64,
        step: u64,
        index: usize,
    ) -> Option<Batch> {
        let manifests =
            self.datasets.iter().map(DatasetFiles::parse).collect::<Option<Vec<_>>>()?;
        let manifests =
            Vec::from_iter(manifests.into_iter().zip(weights.iter().copied().chain([1])));
        let found = match &manifests[..] {
            [] => {
                let config = data::Config { synthetic_seed, ..Default::default() };
                let synthetic = Dataset::open(&config, plan.dims.vocab).ok()?;
                (synthetic.hash() == dataset).then_some(())?;
                return plan.loader(synthetic.into()).ok()?.sequences(step, index, 1).ok();
            }
            [(only, _)] => only.dataset_hash(),
            all => data::mixture_hash(all.iter().map(|(it, weight)| (it.dataset_hash(), *weight))),
        };
        let position = plan.next_sequence(step).checked_add(index as u64)?;
        (found == dataset && index < plan.train.batch_sequences).then_some(())?;
        self.tokens_at(&manifests, plan.seed, plan.train.seq_len, position)
    }

    /// The sequence at `position` in the order of these authenticated datasets.
    fn tokens_at(
        &self,
        manifests: &[(Manifest, u32)],
        seed: u64,
        seq_len: usize,
        position: u64,
    ) -> Option<Batch> {
        let (mut batch, seq_len) = (Batch::default(), seq_len.try_into().ok()?);
        batch.push(&data::verify_tokens(manifests, seed, seq_len, position, &self.tokens)?);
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

/// `None` unless the genesis dataset is the synthetic language.
fn synthetic_loader(genesis: &Genesis) -> Option<Loader> {
    let (federation, train) = (&genesis.federation, &genesis.train);
    let config = data::Config { synthetic_seed: genesis.data.synthetic_seed, ..Default::default() };
    let dataset = Dataset::open(&config, genesis.model.dims().ok()?.vocab).ok()?;
    let has_no_files = federation.data_bundle.is_none() && genesis.data.dir.is_none();
    federation.dataset.map_or(has_no_files, |hash| hash == dataset.hash()).then_some(())?;
    Loader::new(dataset.into(), federation.seed, train.seq_len, train.batch_sequences).ok()
}
