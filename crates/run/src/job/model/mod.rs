//! [`Model`]: a model opened for inference.
//!
//! * `source`: resolves the name of a model. `locate` finds the checkpoint of a run, `pretrained`
//!   reads a Hugging Face model, and `member` the model of a federation.
//! * `stored`: decides which model a directory holds.
//! * `adapter_base`, `text_settings`: find what would make a Hugging Face model's results wrong.
//! * `store`: any of these as stored weights, which `loader` brings onto a device.
//! * `generate`, `score`, `evaluate`, `serve`: generation, log-probabilities, loss, serving.
//! * `eval_text`, `evaluate_task`: the kinds of evaluation text, and the accuracy on a task.
//! * `prompt`, `conversation`: chat templates, and chats of several turns.
//! * `export`: the formats of transformers, llama.cpp and PEFT.

mod adapter_base;
mod conversation;
mod converted;
mod device;
mod error;
mod eval_text;
mod evaluate;
mod evaluate_task;
mod export;
mod generate;
mod generation_config;
mod heldout;
pub(super) mod initial_state;
mod loader;
mod locate;
mod member_weights;
mod pretrained;
mod prompt;
mod score;
mod scorer;
mod source;
mod store;
mod stored;
mod text_settings;

cfg_select! {
    feature = "federation" => {
        pub(super) mod member;
    }
    _ => {
        #[path = "no_member.rs"]
        pub(super) mod member;
    }
}

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

pub use conversation::{
    AnswerEnding, ChatAnswer, Conversation, ConversationEvent, ConversationOptions, DEFAULT_CONTEXT,
};
pub use converted::ConvertedRun;
pub use error::Error as ModelError;
pub(crate) use eval_text::EvalText;
pub(crate) use evaluate::Scoring;
pub use evaluate::{EvalObserver, EvalOptions, EvalReport};
pub use evaluate_task::ItemScores;
pub use generate::{
    Completion, GenerateOptions, Generation, GenerationEvent, MAX_TOKENS, free_bytes,
};
pub use loader::WeightLoader;
pub(crate) use locate::{checkpoints_of, did_you_mean, explain, run_of, similar_run};
pub use member_weights::MemberWeights;
pub(crate) use member_weights::{is_member_origin, member_in};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::{ChatTemplate, Tokenizer};
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_formats::export::TOKENIZER_FILE;
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_model::{Dims, NeuroLlm, PackedModel};
use neuroshard_train::weights::StoredWeights;
pub use pretrained::Pretrained;
pub use prompt::PromptFormat;
pub use score::Score;
pub(crate) use score::check_tokenizer_of;
pub(crate) use source::HfFiles;
pub use source::{HfLocation, ModelSource, split_at_plus, tokenizer_file};
pub use store::ModelStore;
pub(super) use store::dataset_folder;
pub use stored::StoredModel;
pub use text_settings::TextKind;
pub(crate) use text_settings::check_text_settings;

use self::device::DeviceNeeds;
use self::pretrained::PretrainedWeights;
use crate::config::RunConfig;

/// A trained model on a device, for inference.
///
/// The weights are read on first use and then cached, which is why the methods that compute take
/// `&mut self`. Results are bitwise identical on every device.
pub struct Model {
    store: ModelStore,
    #[doc(hidden)]
    pub kernels: Arc<dyn Kernels>,
    #[doc(hidden)]
    pub config: RunConfig,
    dims: Dims,
    tokenizer: OnceLock<Tokenizer>,
    /// The weights, laid out for whole sequences.
    dense: Option<NeuroLlm>,
    /// The weights, laid out for decoding.
    decoder: Option<generate::Decoder>,
}

/// Which checkpoint [`Model::open_with`] opens, and on which device.
#[derive(Clone, Debug)]
pub struct ModelOptions {
    /// The step of the run's checkpoint. Default: the latest complete checkpoint.
    pub step: Option<u64>,
    /// The device. Default: the CPU, with all cores. The kind `auto` takes a GPU if it can
    /// compute and hold the model.
    pub device: backend::Config,
    /// The longest sequence that a GPU must hold for `auto` to take it, in tokens. Default: the
    /// model's context, up to 4,096.
    pub context: Option<usize>,
    /// The numerics profile. `f32` runs only on CPUs, and matches transformers in f32. Default:
    /// `f32` if the model's run has that, and otherwise `grid`.
    pub profile: Option<Profile>,
    /// Which weights of a federation's member or archive. Default: the last clean ones.
    pub member_weights: MemberWeights,
}

impl Default for ModelOptions {
    fn default() -> Self {
        Self {
            step: None,
            device: backend::Config::cpu(),
            context: None,
            profile: None,
            member_weights: MemberWeights::default(),
        }
    }
}

impl Model {
    /// Opens a model on the CPU. `path` is one of these, and an existing path wins:
    ///
    /// * a checkpoint, or a run for its latest complete checkpoint;
    /// * a member's directory, for the last clean model of its federation;
    /// * a Hugging Face directory, or `OWNER/MODEL[@REVISION]`, which is downloaded from the Hub;
    /// * a PEFT adapter in either place, or `BASE+ADAPTER` to choose its base model.
    ///
    /// # Errors
    /// If there is no such model, or it is damaged, unsupported or cannot be downloaded, or is an
    /// adapter that is known to belong to another base model.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, ModelError> {
        Self::open_with(path, &ModelOptions::default())
    }

    /// Like [`Model::open`], with a choice of step and device.
    ///
    /// # Errors
    /// As [`Model::open`], and if the step has no checkpoint or the device is unavailable.
    pub fn open_with(path: impl AsRef<Path>, options: &ModelOptions) -> Result<Self, ModelError> {
        let model = Self::open_as_recorded(path.as_ref(), options)?;
        if let Some(weights) = model.pretrained() {
            weights.check_base()?;
        }
        Ok(model)
    }

    /// Like [`Model::open_with`], but takes an adapter on any base model. An audit repeats what was
    /// done, whether that was wise or not.
    #[doc(hidden)]
    pub fn open_as_recorded(path: &Path, options: &ModelOptions) -> Result<Self, ModelError> {
        let (store, config) = ModelStore::open(path, options.step, options.member_weights)?;
        if let Some(step) = options.step.filter(|&step| step != store.step()) {
            return Err(ModelError::NoSuchStep(path.to_owned(), step));
        }
        Self::new(store, config, options)
    }

    /// The model in `store`, whose run has the settings `config`, on the device of `options`.
    #[doc(hidden)]
    pub fn new(
        store: ModelStore,
        mut config: RunConfig,
        options: &ModelOptions,
    ) -> Result<Self, ModelError> {
        let dims = *store.weights().dims();
        if let Some(profile) = options.profile.filter(|it| *it != config.numerics.profile) {
            config.numerics.profile = profile;
            config.parts().validate().map_err(super::Error::from)?;
        }
        config.numerics.profile = config.numerics.profile.for_inference();
        let precision = config.numerics.profile;
        let usual = store.weights().context_length()?.min(DEFAULT_CONTEXT);
        let context = options.context.unwrap_or(usual);
        let kernels = DeviceNeeds { dims: &dims, precision, context }.open(&options.device)?;
        let tokenizer = OnceLock::new();
        Ok(Self { store, kernels, config, dims, tokenizer, dense: None, decoder: None })
    }

    /// The directory of a run's checkpoint. For any other model, the name that it was opened with.
    pub fn path(&self) -> &Path {
        self.weights().path()
    }

    /// A short name for display: `OWNER/MODEL` on the Hub, and otherwise that of its directory.
    pub fn name(&self) -> String {
        match self.pretrained() {
            Some(weights) => weights.model.files.short_name(),
            None => source::directory_name(run_of(self.path()).unwrap_or(self.path())),
        }
    }

    /// Whether it is a Hugging Face model or adapter, which has no steps of its own.
    pub fn is_hugging_face(&self) -> bool {
        self.pretrained().is_some()
    }

    /// The number of a federation's rounds that the weights include, if it is a member's model.
    pub fn rounds(&self) -> Option<u64> {
        self.store.rounds()
    }

    /// The number of optimizer steps that the weights were trained for.
    pub fn step(&self) -> u64 {
        self.store.step()
    }

    /// The model's architecture: layers, width, heads and vocabulary size.
    pub fn dims(&self) -> &Dims {
        &self.dims
    }

    /// The numerics profile that it computes in: `f32` if its run has that, else `grid`. It
    /// determines the results.
    pub fn profile(&self) -> &'static str {
        self.config.numerics.profile.name()
    }

    /// Refuses a model in `f32` for `purposes`, in which other devices must reproduce it.
    #[doc(hidden)]
    pub fn check_is_grid(&self, purposes: &str) -> Result<(), super::Error> {
        if self.precision().is_portable() {
            return Ok(());
        }
        let reason = format!(
            "{purposes} need grid, but this model is in f32; `neuroshard export` it, and use the \
             result, which computes in grid"
        );
        Err(super::Error::invalid("numerics.profile", reason))
    }

    /// A description of the device. It does not affect the results.
    pub fn device(&self) -> String {
        self.kernels.describe()
    }

    /// Whether it computes on a GPU.
    pub fn is_on_gpu(&self) -> bool {
        self.kernels.is_gpu()
    }

    /// The longest sequence that the model was trained on, in this run or before it, in tokens.
    ///
    /// # Errors
    /// If the checkpoint cannot be read.
    pub fn context_length(&self) -> Result<usize, ModelError> {
        Ok(self.weights().context_length()?)
    }

    /// Tokenizes `text` as transformers does: with a BOS token if the tokenizer adds one, and with
    /// the special tokens that are written in it.
    ///
    /// # Errors
    /// If the model has no tokenizer, its settings cannot be followed, or it rejects the text.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, ModelError> {
        self.check_text_settings(TextKind::Prompt)?;
        Ok(self.tokenizer()?.encode_prompt(text)?)
    }

    /// The logits `(T, V)` that follow each of the `T` tokens, row-major.
    ///
    /// # Errors
    /// If `tokens` is empty or not in the vocabulary, or the weights cannot be loaded.
    pub fn logits(&mut self, tokens: &[u32]) -> Result<Vec<f32>, ModelError> {
        self.check_tokens(tokens)?;
        let kernels = self.kernels.clone();
        Ok(self.dense(tokens.len())?.logits(kernels.as_ref(), tokens)?)
    }

    /// The tokenizer, cached.
    #[doc(hidden)]
    pub fn tokenizer(&self) -> Result<&Tokenizer, ModelError> {
        if let Some(tokenizer) = self.tokenizer.get() {
            return Ok(tokenizer);
        }
        let tokenizer = self.read_tokenizer()?;
        Ok(self.tokenizer.get_or_init(|| tokenizer))
    }

    /// The chat template, unless this is a base model.
    #[doc(hidden)]
    pub fn chat_template(&self) -> Result<Option<ChatTemplate>, ModelError> {
        Ok(self.weights().chat_template()?)
    }

    #[doc(hidden)]
    pub fn read_tokenizer(&self) -> Result<Tokenizer, ModelError> {
        self.check_has_tokenizer()?;
        let read = |name: &str| Ok::<_, ModelError>(self.weights().attachment(name)?);
        let path = self.path().join(TOKENIZER_FILE);
        if let Some(parsed) = self.pretrained().and_then(|it| it.model.take_tokenizer()) {
            return parsed.with_side_files(&path, read);
        }
        let missing =
            || ModelError::NoTokenizer(self.path().into(), format!("no {TOKENIZER_FILE}"));
        let json = self.weights().attachment(TOKENIZER_FILE)?.ok_or_else(missing)?;
        Tokenizer::from_files(&path, json, read)
    }

    /// Checks that the model came with a tokenizer that can be used.
    #[doc(hidden)]
    pub fn check_has_tokenizer(&self) -> Result<(), ModelError> {
        let is_missing = !self.weights().has_attachment(TOKENIZER_FILE);
        let problem = match self.pretrained() {
            Some(weights) => weights.model.tokenizer_problem.clone(),
            None => is_missing.then(|| format!("no {TOKENIZER_FILE}")),
        };
        match problem {
            Some(problem) => Err(ModelError::NoTokenizer(self.path().to_owned(), problem)),
            None => Ok(()),
        }
    }

    pub(crate) fn check_tokens(&self, tokens: &[u32]) -> Result<(), ModelError> {
        match tokens.iter().find(|&&token| token as usize >= self.dims.vocab) {
            Some(&token) => Err(ModelError::UnknownToken(token, self.dims.vocab)),
            None if tokens.is_empty() => {
                Err(Diagnostic::new("at least one token is required").into())
            }
            None => Ok(()),
        }
    }

    /// The end-of-document token, and the stop tokens of a chat model.
    #[doc(hidden)]
    pub fn stop_tokens(&self) -> Result<Vec<u32>, ModelError> {
        Ok(self.weights().stop_tokens(self.tokenizer()?)?)
    }

    /// The cached weights, loaded again if `positions` tokens do not fit.
    fn dense(&mut self, positions: usize) -> Result<&NeuroLlm, ModelError> {
        let cached = self.dense.take().filter(|model| model.positions() >= positions);
        let load = || self.load(positions.next_multiple_of(POSITION_BLOCK));
        let model = cached.map_or_else(load, Ok)?;
        Ok(self.dense.insert(model))
    }

    #[doc(hidden)]
    pub fn load_packed(&self, positions: usize) -> Result<PackedModel, ModelError> {
        // Parsing the tokenizer has left many free pages, which packed weights would not reuse.
        backend::malloc::release_free_pages();
        self.loader().load_packed(positions)
    }

    /// Reads and verifies the weights, for sequences of at most `positions` tokens.
    fn load(&self, positions: usize) -> Result<NeuroLlm, ModelError> {
        self.loader().load(positions)
    }

    #[doc(hidden)]
    pub fn weights(&self) -> &dyn StoredWeights {
        self.store.weights()
    }

    #[doc(hidden)]
    pub fn store(&self) -> &ModelStore {
        &self.store
    }

    #[doc(hidden)]
    pub fn loader(&self) -> WeightLoader<'_> {
        let kernels = self.kernels.as_ref();
        WeightLoader { weights: self.weights(), kernels, precision: self.precision() }
    }

    /// Its files, if it is a Hugging Face model.
    #[doc(hidden)]
    pub fn pretrained(&self) -> Option<&PretrainedWeights> {
        if let ModelStore::HuggingFace(weights) = &self.store { Some(weights) } else { None }
    }

    /// Its checkpoint, if it is a run's model.
    #[doc(hidden)]
    pub fn checkpoint(&self) -> Option<&SavedCheckpoint> {
        if let ModelStore::Run(weights) = &self.store { Some(weights.saved()) } else { None }
    }

    /// The directory of a checkpoint with its weights. Unless it is a run's model, it is first
    /// written as the run `dir`.
    #[doc(hidden)]
    pub fn to_checkpoint(&self, dir: &Path) -> Result<PathBuf, super::Error> {
        self.store.to_checkpoint(dir)
    }

    /// As [`Self::to_checkpoint`], for a reader that must compute the same bits as this model.
    #[doc(hidden)]
    pub fn to_served_checkpoint(&self, dir: &Path) -> Result<PathBuf, super::Error> {
        match self.pretrained().zip(self.loader().merged_adapter()) {
            Some((weights, adapter)) => weights.write_unmerged(adapter, dir),
            None => self.to_checkpoint(dir),
        }
    }

    /// The value of `key` in the plan of the job that has trained it, if there is one.
    fn planned(&self, key: &str) -> Option<&String> {
        self.store.planned(key)
    }
}

/// Cached weights are sized to a multiple of this many positions, so that a slightly longer input
/// does not reload them.
const POSITION_BLOCK: usize = 1024;
