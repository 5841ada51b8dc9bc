//! The size of the model and the token budget of a run that is given only its text.
//!
//! They follow from the amount of text and from the nominal speed of the machine. That speed is
//! never measured, so the same command on the same machine always gives the same run.

use std::path::Path;

use neuroshard_base::naming::named;
use neuroshard_data::{Manifest, WeightedDir};
use neuroshard_model as model;
use neuroshard_model::{Dims, PRESETS};
use neuroshard_train::Disclosure;
use neuroshard_train::defaults::Choice;

use super::{Context, Derivation, Devices, RunConfig};
use crate::config::keys;

/// What a run that is fitted to its text knows besides its [`Hardware`](super::Hardware).
#[derive(Clone, Copy, Debug)]
pub struct Fit {
    /// The logical cores of the machine that rank 0 runs on.
    pub cores: usize,
}

impl Fit {
    /// For this machine.
    pub fn here() -> Self {
        Self { cores: std::thread::available_parallelism().map_or(1, usize::from) }
    }
}

/// The size of a new model for `dataset`, or for its `mixture` if it has one, on the CPU of this
/// machine.
pub(crate) fn size_for(dataset: &Path, mixture: &[WeightedDir]) -> Dims {
    let mut config = RunConfig::default();
    config.data.dir = mixture.is_empty().then(|| dataset.to_owned());
    config.data.mixture = mixture.to_vec();
    let context = Context { fit: Some(Fit::here()), ..Context::default() };
    let mut run = Derivation::new(config, &context);
    run.derive_size();
    run.dims
}

impl Derivation<'_> {
    /// Chooses the largest model that both the text and the machine support.
    pub(super) fn derive_size(&mut self) {
        if !self.is_from_scratch() || self.config.given.iter().any(|key| keys::is_size(key)) {
            return;
        }
        if self.context.may_grow {
            let reason = "The pool takes a larger size as soon as that fits and pays.";
            return self.apply_size(with_shape(FIRST_GROWING_SHAPE), reason.to_owned());
        }
        let Some(text) = self.fitted_text() else { return };
        let tokens = text.training_tokens();
        let suits_text = |dims: &Dims| dims.block_parameters() <= WEIGHTS_PER_TOKEN * tokens;
        let suits_machine = |dims: &Dims| self.affordable_tokens(dims, &text) >= least_tokens(dims);
        let mut sizes = sizes().into_iter();
        let Some(mut size) = sizes.next() else { return };
        let mut reason = "It is the largest model that is chosen automatically.".to_owned();
        for next in sizes {
            let Ok(dims) = next.dims() else { continue };
            if !suits_text(&dims) {
                reason = format!("A larger model would memorize a text of {tokens} tokens.");
                break;
            }
            if !suits_machine(&dims) {
                reason = format!("A larger model would take too long on {}.", self.machine());
                break;
            }
            size = next;
        }
        self.apply_size(size, format!("{reason} {} chooses another.", named("size")));
    }

    fn apply_size(&mut self, size: model::Config, reason: String) {
        let Self { config, choices, .. } = self;
        let model = &mut config.model;
        if size.width.is_none() {
            let preset = Choice::announced(size.preset, reason);
            choices.apply("model.preset", &mut model.preset, preset);
        } else {
            choices.apply("model.width", &mut model.width, Choice::announced(size.width, reason));
            for (key, setting, value) in [
                ("model.layers", &mut model.layers, size.layers),
                ("model.heads", &mut model.heads, size.heads),
                ("model.kv_heads", &mut model.kv_heads, size.kv_heads),
                ("model.ffn", &mut model.ffn, size.ffn),
            ] {
                choices.apply(key, setting, Choice::new(value, "It suits the width."));
            }
        }
        self.dims = self.config.model.dims().unwrap_or(self.dims);
    }

    /// Chooses `train.tokens`, unless the run has a length or continues the schedule of its parent.
    pub(super) fn derive_budget(&mut self) {
        let has_length =
            self.config.train.tokens.is_some() || self.config.given.contains("train.steps");
        if has_length || self.continued().is_some() {
            return;
        }
        let Some(text) = self.fitted_text() else { return };
        let epoch = text.without_padding(text.training_tokens()).max(1);
        let in_time = self.affordable_tokens(&self.dims, &text).max(least_tokens(&self.dims));
        let (tokens, reason) = if !self.is_from_scratch() {
            let tokens = self.config.tokens_for_epochs(FINE_TUNING_EPOCHS as f64);
            let tokens = tokens.filter(|_| self.text.is_some());
            let reason = "Fine-tuning reads the data twice.".to_owned();
            (tokens.unwrap_or(FINE_TUNING_EPOCHS * epoch), reason)
        } else if MAX_EPOCHS * epoch <= in_time {
            (MAX_EPOCHS * epoch, format!("That is about {MAX_EPOCHS} epochs; more would overfit."))
        } else {
            let epochs = in_time as f64 / epoch as f64;
            let machine = self.machine();
            (in_time, format!("That is {epochs:.2} epochs; more would take long on {machine}."))
        };
        let counted = if self.text.is_some() { "" } else { " It counts the scarcest corpus." };
        let reason = reason + counted;
        let choice = Choice::announced(
            tokens as f64,
            format!("{reason} {} chooses another budget.", named("tokens")),
        );
        self.choices.apply("train.tokens", &mut self.config.train.tokens, choice.some());
    }

    /// Halves the batch of a fine-tuning until it has none of the data's sequences twice.
    pub(super) fn limit_batch_to_data(&self, mut sequences: usize) -> usize {
        let is_fine_tuning = !self.is_from_scratch() && self.continued().is_none();
        let text = self.fitted_text().filter(|_| is_fine_tuning);
        let all = text.and_then(|text| text.epoch_sequences(self.config.train.seq_len));
        while sequences > 1 && all.is_some_and(|all| sequences as u64 > all) {
            sequences /= 2;
        }
        sequences
    }

    /// Halves a batch of `sequences` until a small budget lasts for enough steps.
    pub(super) fn fit_batch(&self, mut sequences: usize) -> usize {
        let train = &self.config.train;
        let is_fitted = self.continued().is_none() && self.fitted_text().is_some();
        let Some(tokens) = train.tokens.filter(|_| is_fitted) else { return sequences };
        let steps = |sequences: usize| tokens / (sequences as f64 * train.seq_len as f64);
        while sequences > MIN_BATCH_SEQUENCES && steps(sequences) < MIN_STEPS {
            sequences /= 2;
        }
        sequences
    }

    /// The dataset that the run is fitted to. A private run keeps the constants that it was
    /// measured with, which also reveal nothing about its text.
    fn fitted_text(&self) -> Option<Manifest> {
        let may_fit = self.config.privacy.may_depend_on_text(Disclosure::Settings);
        if !may_fit || self.context.fit.is_none() {
            return None;
        }
        self.text.clone().or_else(|| scarcest_corpus(&self.config.data.mixture))
    }

    /// The tokens that the machine trains a model on in [`TARGET_S`], at its nominal speed.
    fn affordable_tokens(&self, dims: &Dims, text: &Manifest) -> u64 {
        let flops_per_s = match self.gpus() {
            Some(gpus) => gpus as f64 * GPU_FLOPS_PER_S,
            None => self.cores().min(MAX_USEFUL_CORES) as f64 * CORE_FLOPS_PER_S,
        };
        let weights = dims.block_parameters() as f64 + text.vocab_size as f64 * dims.width as f64;
        (TARGET_S * flops_per_s / (6.0 * weights)) as u64
    }

    fn machine(&self) -> String {
        let (count, unit) = self.gpus().map_or((self.cores(), "core"), |gpus| (gpus, "GPU"));
        format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
    }

    /// `None` if any rank may be a CPU, which the others would wait for.
    fn gpus(&self) -> Option<usize> {
        let hardware = self.context.hardware;
        (hardware.devices == Devices::GpusOfOneKind).then_some(hardware.ranks)
    }

    /// Ranks on one machine share its cores. A rank that is bound to one core sees no others.
    fn cores(&self) -> usize {
        self.context.fit.map_or(1, |fit| fit.cores).max(self.context.hardware.ranks)
    }
}

/// The corpus that a `mixture` repeats first, as if it had all that the run reads until then.
pub(crate) fn scarcest_corpus(mixture: &[WeightedDir]) -> Option<Manifest> {
    let total: u128 = mixture.iter().map(|it| u128::from(it.weight)).sum();
    let enlarge = |WeightedDir { dir, weight }: &WeightedDir| {
        let mut text = Manifest::load(dir).ok()?;
        let scale = |tokens: u64| {
            let scaled = (u128::from(tokens) * total).checked_div(u128::from(*weight))?;
            Some(scaled.min(MAX_FITTED_TOKENS) as u64)
        };
        let training = text.training_tokens();
        text.tokens = text.tokens - training + scale(training)?;
        text.split.padding_tokens = scale(text.split.padding_tokens)?;
        Some(text)
    };
    mixture.iter().filter_map(enlarge).min_by_key(Manifest::training_tokens)
}

/// With fewer tokens than this, a smaller model would learn more in the same time.
pub fn least_tokens(dims: &Dims) -> u64 {
    dims.block_parameters().saturating_mul(TOKENS_PER_WEIGHT)
}

/// The sizes to choose from, smallest first: the presets up to `1b`, and shapes that fill the gaps.
fn sizes() -> Vec<model::Config> {
    let shapes = SHAPES.map(with_shape);
    let presets = PRESETS.iter().take_while(|preset| preset.name != "3b").map(|preset| {
        model::Config { preset: Some(preset.name.to_owned()), ..model::Config::default() }
    });
    let mut sizes: Vec<_> = shapes.into_iter().chain(presets).collect();
    sizes.sort_by_key(|size| size.dims().map_or(0, |dims| dims.block_parameters()));
    sizes
}

fn with_shape([width, layers, heads, kv_heads, ffn]: [usize; 5]) -> model::Config {
    model::Config {
        width: Some(width),
        layers: Some(layers),
        heads: Some(heads),
        kv_heads: Some(kv_heads),
        ffn: Some(ffn),
        ..model::Config::default()
    }
}

/// The smallest model with the heads of `125m`, whose size cannot change later.
const FIRST_GROWING_SHAPE: [usize; 5] = [192, 2, 3, 1, 512];
/// Width, layers, heads, key/value heads and feed-forward width.
const SHAPES: [[usize; 5]; 4] =
    [[64, 2, 2, 1, 192], [96, 3, 3, 1, 256], [128, 4, 4, 2, 352], [576, 8, 9, 3, 1536]];

/// Up to four epochs are nearly as good as fresh text (Muennighoff et al. 2023, arXiv:2305.16264).
pub(crate) const MAX_EPOCHS: u64 = 4;
/// How often a trained model reads its text.
pub(crate) const FINE_TUNING_EPOCHS: u64 = 2;
/// The most weights in the blocks for each token of the text.
const WEIGHTS_PER_TOKEN: u64 = 3;
/// The fewest training tokens for each weight in the blocks, if the text has that many.
const TOKENS_PER_WEIGHT: u64 = 5;
/// The longest that a run should take unless it is asked to.
const TARGET_S: f64 = 20.0 * 60.0;
/// In `grid`, a core of a Skylake reaches 30e9, and one of a Zen 3 60e9
/// (docs/evidence/benchmarks.md).
const CORE_FLOPS_PER_S: f64 = 30e9;
/// Small models cannot keep more cores busy.
const MAX_USEFUL_CORES: usize = 32;
/// An estimate for small models, which use a small part of a GPU's peak.
const GPU_FLOPS_PER_S: f64 = 20e12;
/// More than any run reads, and far from an overflow.
const MAX_FITTED_TOKENS: u128 = 1 << 52;
const MIN_STEPS: f64 = 100.0;
const MIN_BATCH_SEQUENCES: usize = 2;

#[cfg(test)]
mod tests {
    use neuroshard_data::{Options, prepare};

    use super::super::{Derived, Hardware};
    use super::*;
    use crate::config::GivenSettings;

    /// The settings for a text of `tokens`.
    fn fit(tokens: u64, cores: usize, hardware: Hardware, sets: &[&str]) -> Derived {
        let temp = tempfile::tempdir().unwrap();
        let input = temp.path().join("text.txt");
        std::fs::write(&input, "some text ".repeat(1000)).unwrap();
        let options = Options { vocab_size: 257, ..Options::default() };
        let text = prepare(&[input], &temp.path().join("data"), &options, &|_| {}).unwrap();
        let sets: Vec<_> = sets.iter().map(|&set| set.to_owned()).collect();
        let config = GivenSettings::load(None, &sets).unwrap().config;
        let context = Context { hardware, fit: Some(Fit { cores }), ..Context::default() };
        let mut run = Derivation::new(config, &context);
        let split = Default::default();
        run.text = Some(Manifest { tokens, vocab_size: 2048, split, ..text });
        run.derive_size();
        run.derive_budget();
        run.derive_batch().unwrap();
        Derived { config: run.config, explanations: run.choices.into_explanations() }
    }

    fn on_cpu(tokens: u64, cores: usize, sets: &[&str]) -> RunConfig {
        fit(tokens, cores, Hardware::default(), sets).config
    }

    fn weights(config: &RunConfig) -> u64 {
        config.model.dims().unwrap().block_parameters()
    }

    #[test]
    fn more_text_or_more_cores_never_give_a_smaller_model() {
        assert!(sizes().iter().all(|size| size.dims().is_ok()));
        let texts = [1000, 400_000, 4_000_000, 1 << 40];
        let table = texts.map(|tokens| [1, 8, 256].map(|cores| on_cpu(tokens, cores, &[])));
        for (row, tokens) in table.iter().zip(texts) {
            assert!(row.is_sorted_by_key(weights));
            assert!(row.iter().all(|it| it.train.tokens.unwrap() <= (MAX_EPOCHS * tokens) as f64));
        }
        assert!((0..3).all(|column| table.is_sorted_by_key(|row| weights(&row[column]))));
        assert!(weights(&table[0][2]) < weights(&table[1][2]));
        assert!(weights(&table[3][0]) < weights(&table[3][2]));
    }

    #[test]
    fn the_reason_names_what_limits_the_size() {
        let gpus = Hardware { ranks: 64, devices: Devices::GpusOfOneKind, ..Hardware::default() };
        let book = fit(400_000, 8, gpus, &[]);
        assert!(book.explanations[0].reason.contains("memorize a text of 400000 tokens"));
        let corpus = fit(1 << 40, 8, gpus, &[]);
        assert!(corpus.explanations[0].reason.contains("too long on 64 GPUs"));
        assert_eq!(corpus.config.model.preset.as_deref(), Some("125m"));
    }

    #[test]
    fn given_sizes_and_lengths_are_kept() {
        let config = on_cpu(400_000, 2, &["model.layers=1", "train.steps=7"]);
        assert_eq!((config.model.width, config.train.tokens), (None, None));
        assert_eq!(on_cpu(400_000, 2, &["train.tokens=5e6"]).train.tokens, Some(5e6));
        // A large model on a small machine still gets the tokens that it needs.
        let large = on_cpu(1 << 40, 2, &["model.preset=125m"]);
        assert_eq!(large.train.tokens, Some((TOKENS_PER_WEIGHT * weights(&large)) as f64));
    }

    #[test]
    fn a_short_text_gets_a_small_batch() {
        let batch = |tokens| on_cpu(tokens, 2, &[]).train.batch_sequences;
        assert_eq!([1000, 30_000, 400_000].map(batch), [2, 4, 16]);
    }
}
