//! The data loader. The sequences of a step are a pure function of its number, so any step can be
//! loaded on its own.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::Storage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::corpus::Corpus;
use super::mixture::{
    CorpusOpener, MixtureSource, WeightedDir, interleave, mixture_hash, open_sources,
};
use super::permutation::Permutation;
use super::positions::{MixtureIdentity, ReadPosition, ReadPositions};
use super::weights::read_mixture;
use crate::storage::split::MAX_SEQ_LEN;
use crate::{Batch, DataError, Manifest, Subset, Tokenizer};

/// `[data]`: the training dataset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// A prepared dataset, or text to prepare on first use: a file, a directory, or
    /// `OWNER/DATASET@REVISION` on the Hub. Default: the built-in stories.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    #[schemars(extend("covered_by" = "the hash of the data", "replaces" = ["data.mixture"]))]
    pub dir: Option<PathBuf>,
    /// Several such corpora, in place of `dir`: `[{ dir = "novels", weight = 0.7 }, { dir = "code",
    /// weight = 0.3 }]`. A weight is a share of the training sequences, whatever the size of the
    /// corpus. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "read_mixture")]
    #[schemars(extend("covered_by" = "the hash of the data", "replaces" = ["data.dir"]))]
    pub mixture: Vec<WeightedDir>,
    /// Texts to evaluate on, named like `dir`: `["wiki.txt", "data/code"]`. Each is scored on
    /// `train.eval_sequences`; of one with validation files, only those count. They do not affect
    /// training. Default: none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("without_effect" = "an evaluation changes no weight"))]
    pub validation: Vec<PathBuf>,
    /// The solved examples before each item of a task in `validation`. Default: 0.
    #[serde(skip_serializing_if = "is_zero")]
    #[schemars(extend("without_effect" = "an evaluation changes no weight"))]
    pub shots: usize,
    /// For each scored text, its hash and what the model is trained on: `HASH held-out` with the
    /// passages to leave out, or `HASH trained`. A dataset with only its hash gets no held-out
    /// loss. Default: what the run finds when it starts.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(extend("without_effect" = "an evaluation changes no weight"))]
    pub seen: BTreeSet<String>,
    /// Where the directories are.
    #[serde(skip)]
    pub storage: Storage,
}

fn is_zero(shots: &usize) -> bool {
    *shots == 0
}

impl Config {
    /// The prepared datasets.
    pub fn dirs(&self) -> impl Iterator<Item = &Path> {
        self.dir.as_deref().into_iter().chain(self.mixture.iter().map(|source| &*source.dir))
    }

    /// The dataset that supplies the tokenizer, if any is named.
    pub fn first_dir(&self) -> Option<&Path> {
        self.dirs().next()
    }

    /// The share of the training tokens that are no padding, as far as the datasets can be read.
    pub fn real_share(&self) -> f64 {
        let share = |dir| Manifest::load(dir).map_or(1.0, |manifest| manifest.real_share());
        let mixture = self.mixture.iter().map(|source| (share(&source.dir), source.weight));
        weighted_share(self.dir.as_deref().map(|dir| (share(dir), 1)).into_iter().chain(mixture))
    }

    /// Opens one of its datasets to train on.
    pub(super) fn open_corpus(&self, dir: &Path) -> Result<Corpus, DataError> {
        let corpus = Corpus::open_in(&self.storage, dir)?;
        let seen = self.seen_text(corpus.manifest().dataset_hash());
        Ok(corpus.with_seen(seen))
    }

    /// The manifests of the datasets that consist of chats, as far as they can be read.
    pub fn chat_manifests(&self) -> impl Iterator<Item = Manifest> {
        self.dirs().flat_map(Manifest::load).filter(Manifest::is_masked)
    }
}

/// The sequences for training and evaluation, from any source.
#[derive(Debug)]
pub struct Dataset {
    source: Source,
}

#[derive(Debug)]
enum Source {
    Prepared(Box<Corpus>),
    /// At least two. Their sequences are numbered one source after the other.
    Mixture(Vec<MixtureSource>),
}

impl From<Corpus> for Dataset {
    fn from(corpus: Corpus) -> Self {
        Self { source: Source::Prepared(Box::new(corpus)) }
    }
}

impl Dataset {
    /// Opens the directory, or those of the mixture.
    pub fn open(config: &Config) -> Result<Self, DataError> {
        Self::open_with(config, &|dir| config.open_corpus(dir))
    }

    /// Opens only the manifests and the tokenizer, which describe a model's text. The shards need
    /// not exist, and reading a sequence fails.
    pub fn open_without_shards(config: &Config) -> Result<Self, DataError> {
        Self::open_with(config, &Corpus::open_without_shards)
    }

    fn open_with(config: &Config, open: CorpusOpener<'_>) -> Result<Self, DataError> {
        let source = match (&config.dir, &config.mixture[..]) {
            (Some(dir), [_, ..]) => {
                let reason = "data.dir and data.mixture are both set; set only one".into();
                return Err(DataError::Input { path: dir.clone(), reason });
            }
            (Some(dir), []) | (None, [WeightedDir { dir, weight: 1.. }]) => {
                return Ok(open(dir)?.into());
            }
            (None, [_, ..]) => Source::Mixture(open_sources(config, open)?),
            (None, []) => return Err(DataError::NoDataset),
        };
        Ok(Self { source })
    }

    /// The datasets of a mixture; empty for any other data.
    pub fn sources(&self) -> &[MixtureSource] {
        if let Source::Mixture(sources) = &self.source { sources } else { &[] }
    }

    /// The prepared directories: one, or those of a mixture.
    pub fn corpora(&self) -> impl Iterator<Item = &Corpus> {
        let all = self.sources().iter().map(|source| &*source.dataset).chain([self]);
        all.filter_map(|it| if let Source::Prepared(it) = &it.source { Some(&**it) } else { None })
    }

    /// The prepared directory. For a mixture, the first one; all share its tokenizer.
    pub fn corpus(&self) -> &Corpus {
        match &self.source {
            Source::Prepared(corpus) => corpus,
            Source::Mixture(sources) => sources[0].dataset.corpus(),
        }
    }

    pub fn tokenizer(&self) -> &Tokenizer {
        self.corpus().tokenizer()
    }

    /// All tokens are below this.
    pub fn vocab_size(&self) -> usize {
        self.corpus().manifest().vocab_size
    }

    /// Identity of the data: equal hashes mean equal sequences.
    pub fn hash(&self) -> Hash {
        match &self.source {
            Source::Prepared(corpus) => corpus.manifest().dataset_hash(),
            Source::Mixture(sources) => {
                mixture_hash(sources.iter().map(|it| (it.dataset.hash(), it.weight)))
            }
        }
    }

    /// Bytes of text that a model predicts in the first `count` held-out sequences. 0 for a
    /// mixture, whose sources are evaluated separately.
    pub fn heldout_bytes(&self, count: u64, seq_len: usize) -> Result<u64, DataError> {
        let count = if self.sources().is_empty() { count } else { 0 };
        let mut bytes = 0;
        for index in 0..count {
            bytes += self.corpus().text_bytes(&self.heldout_sequence(index, seq_len)?[1..]);
        }
        Ok(bytes)
    }

    /// Number of training sequences with `seq_len` predictions.
    pub fn num_train_sequences(&self, seq_len: usize) -> Result<u64, DataError> {
        self.count(Subset::Training, seq_len)
    }

    /// Number of held-out sequences with `seq_len` predictions.
    pub fn num_heldout(&self, seq_len: usize) -> Result<u64, DataError> {
        self.count(Subset::HeldOut, seq_len)
    }

    /// Why it has no held-out sequence of `seq_len` predictions, if it has none.
    pub fn why_no_heldout(&self, seq_len: usize) -> Option<&'static str> {
        let reasons: Option<Vec<_>> = self.corpora().map(|it| it.why_no_heldout(seq_len)).collect();
        reasons?.first().copied()
    }

    /// The share of the training tokens that are no padding.
    pub fn real_share(&self) -> f64 {
        let weights = self.sources().iter().map(|source| source.weight).chain([1]);
        weighted_share(self.corpora().map(|it| it.manifest().real_share()).zip(weights))
    }

    /// Training sequence `index`: `seq_len + 1` tokens with their flags ([`crate::token_id`]).
    pub fn train_sequence(&self, index: u64, seq_len: usize) -> Result<Vec<u32>, DataError> {
        self.sequence(Subset::Training, index, seq_len)
    }

    /// Held-out sequence `index`: `seq_len + 1` tokens with their flags ([`crate::token_id`]).
    /// Passages that the model is trained on are masked.
    pub fn heldout_sequence(&self, index: u64, seq_len: usize) -> Result<Vec<u32>, DataError> {
        self.sequence(Subset::HeldOut, index, seq_len)
    }

    /// The tokens that end a completion: that of a chat's turn, if any, then that of a document.
    pub fn stop_tokens(&self) -> Vec<u32> {
        let end_of_turn = self.corpora().find_map(|corpus| {
            corpus.tokenizer().token_id(corpus.chat_settings()?["eot_token"].as_str()?)
        });
        let end = self.tokenizer().end_of_text();
        end_of_turn.filter(|&token| token != end).into_iter().chain([end]).collect()
    }

    fn count(&self, subset: Subset, seq_len: usize) -> Result<u64, DataError> {
        if !(1..=MAX_SEQ_LEN).contains(&(seq_len as u64)) {
            let key = "seq_len";
            let value = seq_len as u64;
            return Err(DataError::OutOfRange { key, value, bounds: "1 to 16777216" });
        }
        self.corpora().map(|corpus| corpus.count(subset, seq_len)).sum()
    }

    fn sequence(&self, subset: Subset, index: u64, seq_len: usize) -> Result<Vec<u32>, DataError> {
        let count = self.count(subset, seq_len)?;
        let mut first = 0;
        for corpus in self.corpora() {
            let end = first + corpus.count(subset, seq_len)?;
            if index < end {
                let (start, mut tokens) = corpus.sequence(subset, index - first, seq_len)?;
                if let Some(seen) = corpus.seen().filter(|_| subset == Subset::HeldOut) {
                    seen.overlap.mask(start, &mut tokens);
                }
                return Ok(tokens);
            }
            first = end;
        }
        Err(DataError::NoSuchSequence { part: subset.name(), index, count })
    }
}

/// The mean of some shares with their weights, or 1 if there are none.
fn weighted_share(shares: impl Iterator<Item = (f64, u32)>) -> f64 {
    let mut sum = 0.0;
    let mut weights = 0.0;
    for (share, weight) in shares {
        sum += share * f64::from(weight);
        weights += f64::from(weight);
    }
    if weights > 0.0 { sum / weights } else { 1.0 }
}

/// Sequences that are read from another machine at a time.
const REMOTE_READS: usize = 128;

/// The order of the training sequences of a run.
///
/// Global position `p = step * batch_sequences + i` is in epoch `p / n`, where `n` is the number of
/// training sequences. It reads the sequence at `p % n` in the epoch's [`Permutation`]. In a
/// mixture each source has its own epochs, and `p` counts only the positions that read it, those of
/// earlier stages included.
#[derive(Clone, Debug)]
pub struct Loader {
    dataset: Arc<Dataset>,
    seed: u64,
    seq_len: usize,
    batch_sequences: usize,
    num_train: u64,
    num_heldout: u64,
    /// The weight and the number of training sequences of each source, even if there is only one.
    weights: Vec<u32>,
    counts: Vec<u64>,
    /// Where each source stands at position 0.
    origins: Vec<ReadPosition>,
    /// A step, and the position of its first sequence.
    start: (u64, u64),
}

impl Loader {
    /// The order under `seed`, for sequences of `seq_len` predictions and `batch_sequences` of them
    /// per step.
    pub fn new(
        dataset: Arc<Dataset>,
        seed: u64,
        seq_len: usize,
        batch_sequences: usize,
    ) -> Result<Self, DataError> {
        let num_train = dataset.num_train_sequences(seq_len)?;
        let num_heldout = dataset.num_heldout(seq_len)?;
        if !(1..=MAX_BATCH).contains(&batch_sequences) {
            let key = "batch_sequences";
            let value = batch_sequences as u64;
            return Err(DataError::OutOfRange { key, value, bounds: "1 to 16777216" });
        }
        let mixture = MixtureIdentity::new(&dataset);
        let weights = mixture.weights();
        let origins = ReadPositions::default().starts(&mixture, seed, seq_len);
        let counts = dataset.corpora().map(|corpus| corpus.count(Subset::Training, seq_len));
        let counts = counts.collect::<Result<_, _>>()?;
        let start = (0, 0);
        Ok(Self {
            dataset,
            seed,
            seq_len,
            batch_sequences,
            num_train,
            num_heldout,
            weights,
            counts,
            origins,
            start,
        })
    }

    /// The same order, but step `step` is the first one and begins with the sequence at `position`.
    pub fn starting_at(self, step: u64, position: u64) -> Self {
        Self { start: (step, position), ..self }
    }

    /// The order in which each dataset goes on from where earlier mixtures have left it.
    pub fn continuing(self, earlier: &ReadPositions) -> Self {
        let mixture = MixtureIdentity::new(&self.dataset);
        Self { origins: earlier.starts(&mixture, self.seed, self.seq_len), ..self }
    }

    pub fn dataset(&self) -> &Arc<Dataset> {
        &self.dataset
    }

    /// Predictions per sequence.
    pub fn seq_len(&self) -> usize {
        self.seq_len
    }

    /// Number of training sequences in an epoch.
    pub fn num_train(&self) -> u64 {
        self.num_train
    }

    /// Number of held-out sequences.
    pub fn num_heldout(&self) -> u64 {
        self.num_heldout
    }

    /// The sequences of a step, `(batch_sequences, seq_len)`.
    pub fn batch(&self, step: u64) -> Result<Batch, DataError> {
        self.sequences(step, 0, self.batch_sequences)
    }

    /// Sequences `first..first + count` of a step: a micro-batch or a shard of its batch.
    pub fn sequences(&self, step: u64, first: usize, count: usize) -> Result<Batch, DataError> {
        let read = |i| self.dataset.train_sequence(self.sequence_at(step, i)?, self.seq_len);
        let mut batch = Batch::default();
        let end = first.saturating_add(count);
        if !self.dataset.corpus().is_remote() {
            for i in first..end {
                batch.push(&read(i)?);
            }
            return Ok(batch);
        }
        // Each read takes a round trip, so they overlap.
        for first in (first..end).step_by(REMOTE_READS) {
            thread::scope(|scope| {
                let places = first..end.min(first + REMOTE_READS);
                let reads: Vec<_> = places.map(|i| scope.spawn(move || read(i))).collect();
                for thread in reads {
                    let tokens = thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
                    batch.push(&tokens);
                }
                Ok::<_, DataError>(())
            })?;
        }
        Ok(batch)
    }

    /// The index of the training sequence at position `i` of a step's batch.
    pub fn sequence_at(&self, step: u64, i: usize) -> Result<u64, DataError> {
        let (source, index) = self.source_at(step, i)?;
        Ok(self.counts[..source].iter().sum::<u64>() + index)
    }

    /// The source of that sequence (0 without a mixture), and its index there, by which
    /// [`Corpus::prove`] identifies it.
    pub fn source_at(&self, step: u64, i: usize) -> Result<(usize, u64), DataError> {
        let (first_step, first) = self.start;
        let position = step
            .checked_sub(first_step)
            .and_then(|steps| steps.checked_mul(self.batch_sequences as u64))
            .and_then(|p| p.checked_add(first)?.checked_add(i as u64))
            .filter(|_| i < self.batch_sequences);
        let index = i as u64;
        let count = self.batch_sequences as u64;
        let read = |position| {
            let (source, earlier) = interleave(&self.weights, position);
            Some((source, index_after(self.origins[source], earlier, self.counts[source])?))
        };
        position.and_then(read).ok_or(DataError::NoSuchSequence { part: "training", index, count })
    }

    /// Held-out sequence `index`, `(1, seq_len)`.
    pub fn heldout(&self, index: u64) -> Result<Batch, DataError> {
        let mut batch = Batch::default();
        batch.push(&self.dataset.heldout_sequence(index, self.seq_len)?);
        Ok(batch)
    }
}

/// The source that `position` reads, and the index of the sequence there. The sources have these
/// `weights` and `counts` of sequences, and if there are several, their mixture has this `hash`.
pub(crate) fn sample_at(
    weights: &[u32],
    counts: &[u64],
    seed: u64,
    hash: Hash,
    position: u64,
) -> Option<(usize, u64)> {
    let (source, earlier) = interleave(weights, position);
    let origin = ReadPosition::unread(seed, weights.len(), hash);
    Some((source, index_after(origin, earlier, counts[source])?))
}

/// The index of the sequence that comes `earlier` ones after `origin`, in a dataset of `count`.
fn index_after(origin: ReadPosition, earlier: u64, count: u64) -> Option<u64> {
    let position = origin.sequences.checked_add(earlier)?;
    Permutation::new(count, origin.seed, position / count).get(position % count)
}

const MAX_BATCH: usize = 1 << 24;
