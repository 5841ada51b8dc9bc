//! [`Model`]: a model opened for inference.
//!
//! * `source`: resolves the name of a model. `locate` finds the checkpoint of a run, `pretrained`
//!   reads a Hugging Face model, and `member` writes the model of a federation.
//! * `stored`: decides which model a directory holds.
//! * `adapter_base`, `text_settings`: find what would make a Hugging Face model's results wrong.
//! * `weights`: reads the weights of any of these.
//! * `generate`, `score`, `evaluate`, `serve`: generation, log-probabilities, loss, serving.
//! * `prompt`, `conversation`: chat templates, and chats of several turns.
//! * `export`: the formats of transformers, llama.cpp and PEFT.

mod adapter_base;
mod conversation;
mod converted;
mod device;
mod error;
mod evaluate;
mod export;
mod generate;
pub(super) mod initial_state;
mod locate;
mod member;
mod pretrained;
mod prompt;
mod score;
mod serve;
mod source;
mod stored;
mod text_settings;
mod weights;

use std::path::Path;
use std::sync::{Arc, OnceLock};

pub(crate) use conversation::DEFAULT_CONTEXT;
pub use conversation::{
    AnswerEnding, ChatAnswer, Conversation, ConversationEvent, ConversationOptions,
};
pub(crate) use converted::ConvertedRun;
pub use error::Error as ModelError;
pub use evaluate::{EvalObserver, EvalOptions, EvalReport};
pub use generate::{Completion, GenerateOptions, Generation, GenerationEvent};
pub(crate) use generate::{MAX_TOKENS, free_bytes};
pub(crate) use locate::{checkpoints_of, did_you_mean, explain, run_of, similar_run};
pub(crate) use member::MemberModel;
pub use member::MemberWeights;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::{ChatTemplate, Tokenizer};
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::{Kernels, Precision};
use neuroshard_train::checkpoint::SavedCheckpoint;
use neuroshard_train::export::{CONFIG_FILE, GENERATION_CONFIG, TOKENIZER_FILE, end_tokens};
use neuroshard_train::model::{Dims, NeuroLlm, PackedModel};
pub use neuroshard_train::train::provenance::{ExportFormat, ExportedWeights};
use neuroshard_train::train::{BaseModel, Profile, context_length};
pub(crate) use pretrained::Pretrained;
pub use prompt::PromptFormat;
pub use score::Score;
pub(crate) use score::check_tokenizer_of;
pub(crate) use source::{HfFiles, HfLocation, ModelSource, split_at_plus, tokenizer_file};
pub(crate) use stored::StoredModel;
pub(crate) use text_settings::{TextKind, check_text_settings};
pub(crate) use weights::SavedWeights;

use self::device::DeviceNeeds;
use self::pretrained::PretrainedWeights;
use self::weights::ModelFiles;
use crate::config::RunConfig;

/// A trained model on a device, for inference.
///
/// The weights are read on first use and then cached, which is why the methods that compute take
/// `&mut self`. Results are bitwise identical on every device.
pub struct Model {
    /// That of a Hugging Face model has no tensors.
    pub(super) checkpoint: SavedCheckpoint,
    pub(super) kernels: Arc<dyn Kernels>,
    pub(super) config: RunConfig,
    dims: Dims,
    /// The frozen weights, if the checkpoint is a LoRA adapter.
    base: Option<BaseModel>,
    /// The weights of a Hugging Face model.
    pub(super) pretrained: Option<PretrainedWeights>,
    tokenizer: OnceLock<Tokenizer>,
    /// The weights, laid out for whole sequences.
    dense: Option<NeuroLlm>,
    /// The weights, laid out for decoding.
    decoder: Option<generate::Decoder>,
    /// Holds the checkpoint of a member's model. It is last, so that the files are closed first.
    member: Option<MemberModel>,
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
        if let Some(weights) = &model.pretrained {
            weights.check_base()?;
        }
        Ok(model)
    }

    /// Like [`Model::open_with`], but takes an adapter on any base model. An audit repeats what was
    /// done, whether that was wise or not.
    pub(crate) fn open_as_recorded(
        path: &Path,
        options: &ModelOptions,
    ) -> Result<Self, ModelError> {
        let ModelFiles { checkpoint, dims, base, pretrained, member } =
            ModelFiles::open(path, options.step, options.member_weights)?;
        if let Some(step) = options.step.filter(|&s| s != checkpoint.manifest().progress.step) {
            return Err(ModelError::NoSuchStep(path.to_owned(), step));
        }
        let name = format!("{} (its run config)", checkpoint.path().display());
        let mut config = RunConfig::from_text(&name, &checkpoint.manifest().config, &[])?;
        if let Some(run) = run_of(checkpoint.path()) {
            config.find_inputs(run);
        }
        if let Some(profile) = options.profile.filter(|it| *it != config.numerics.profile) {
            config.numerics.profile = profile;
            config.parts().validate().map_err(super::Error::from)?;
        }
        // Only GPUs compute bf16, and each kind differently. Its weights suit grid as they are.
        if config.numerics.profile == Profile::Bf16 {
            config.numerics.profile = Profile::Grid;
        }
        let precision = config.numerics.precision();
        let usual = context_length(&checkpoint)?.min(DEFAULT_CONTEXT);
        let context = options.context.unwrap_or(usual);
        let kernels = DeviceNeeds { dims: &dims, precision, context }.open(&options.device)?;
        let tokenizer = OnceLock::new();
        Ok(Self {
            checkpoint,
            kernels,
            config,
            dims,
            base,
            pretrained,
            tokenizer,
            dense: None,
            decoder: None,
            member,
        })
    }

    /// The directory of a run's checkpoint. For any other model, the name that it was opened with.
    pub fn path(&self) -> &Path {
        self.member.as_ref().map_or(self.checkpoint.path(), |member| &member.dir)
    }

    /// A short name for display: `OWNER/MODEL` on the Hub, and otherwise that of its directory.
    pub fn name(&self) -> String {
        match &self.pretrained {
            Some(weights) => weights.model.files.short_name(),
            None => source::directory_name(run_of(self.path()).unwrap_or(self.path())),
        }
    }

    /// Whether it is a Hugging Face model or adapter, which has no steps of its own.
    pub fn is_hugging_face(&self) -> bool {
        self.pretrained.is_some()
    }

    /// The number of a federation's rounds that the weights include, if it is a member's model.
    pub fn rounds(&self) -> Option<u64> {
        self.member.as_ref().map(|member| member.rounds)
    }

    /// The number of optimizer steps that the weights were trained for.
    pub fn step(&self) -> u64 {
        self.checkpoint.manifest().progress.step
    }

    /// The model's architecture: layers, width, heads and vocabulary size.
    pub fn dims(&self) -> &Dims {
        &self.dims
    }

    /// The numerics profile that it computes in: `f32` if its run has that, else `grid`. It
    /// determines the results.
    pub fn profile(&self) -> &'static str {
        self.config.numerics.precision().name()
    }

    /// Refuses a model in `f32` for `purposes`, in which other devices must reproduce it.
    pub(crate) fn check_is_grid(&self, purposes: &str) -> Result<(), super::Error> {
        if self.precision() == Precision::Grid {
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
        Ok(context_length(&self.checkpoint)?)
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
    pub(crate) fn tokenizer(&self) -> Result<&Tokenizer, ModelError> {
        if let Some(tokenizer) = self.tokenizer.get() {
            return Ok(tokenizer);
        }
        let tokenizer = self.read_tokenizer()?;
        Ok(self.tokenizer.get_or_init(|| tokenizer))
    }

    /// The chat template, unless this is a base model.
    pub(crate) fn chat_template(&self) -> Result<Option<ChatTemplate>, ModelError> {
        // Clients of a server see its errors, so they name no directory.
        ChatTemplate::from_files(Path::new(""), |name| Ok(self.checkpoint.attachment(name)?))
    }

    fn read_tokenizer(&self) -> Result<Tokenizer, ModelError> {
        self.check_has_tokenizer()?;
        let read = |name: &str| Ok::<_, ModelError>(self.checkpoint.attachment(name)?);
        let path = self.path().join(TOKENIZER_FILE);
        if let Some(parsed) = self.pretrained.as_ref().and_then(|it| it.model.take_tokenizer()) {
            return parsed.with_side_files(&path, read);
        }
        let missing =
            || ModelError::NoTokenizer(self.path().into(), format!("no {TOKENIZER_FILE}"));
        let json = self.checkpoint.attachment(TOKENIZER_FILE)?.ok_or_else(missing)?;
        Tokenizer::from_files(&path, json, read)
    }

    /// Checks that the model came with a tokenizer that can be used.
    pub(crate) fn check_has_tokenizer(&self) -> Result<(), ModelError> {
        let is_missing = self.checkpoint.manifest().file(TOKENIZER_FILE).is_none();
        let problem = match &self.pretrained {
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
    fn stop_tokens(&self) -> Result<Vec<u32>, ModelError> {
        let mut tokens = listed_stop_tokens(&self.checkpoint)?;
        tokens.push(self.tokenizer()?.end_of_text());
        Ok(tokens)
    }

    /// The cached weights, loaded again if `positions` tokens do not fit.
    fn dense(&mut self, positions: usize) -> Result<&NeuroLlm, ModelError> {
        let cached = self.dense.take().filter(|model| model.positions() >= positions);
        let load = || self.load(positions.next_multiple_of(POSITION_BLOCK));
        let model = cached.map_or_else(load, Ok)?;
        Ok(self.dense.insert(model))
    }

    fn load_packed(&self, positions: usize) -> Result<PackedModel, ModelError> {
        // Parsing the tokenizer has left many free pages, which packed weights would not reuse.
        backend::malloc::release_free_pages();
        self.weights().load_packed(&self.dims, positions)
    }

    pub(crate) fn weights(&self) -> SavedWeights<'_> {
        SavedWeights {
            saved: &self.checkpoint,
            base: self.base.as_ref(),
            pretrained: self.pretrained.as_ref(),
            kernels: self.kernels.as_ref(),
            precision: self.config.numerics.precision(),
        }
    }

    /// Reads and verifies the weights, for sequences of at most `positions` tokens.
    fn load(&self, positions: usize) -> Result<NeuroLlm, ModelError> {
        self.weights().load(&self.dims, positions)
    }
}

/// The generation settings or, as in transformers, the model's config.
fn generation_file(saved: &SavedCheckpoint) -> Result<Option<Vec<u8>>, ModelError> {
    Ok(saved.attachment(GENERATION_CONFIG)?.or(saved.attachment(CONFIG_FILE)?))
}

/// The `eos_token_id` of the generation settings.
fn listed_stop_tokens(saved: &SavedCheckpoint) -> Result<Vec<u32>, ModelError> {
    Ok(generation_file(saved)?.map_or_else(Vec::new, |json| end_tokens(&json)))
}

/// Cached weights are sized to a multiple of this many positions, so that a slightly longer input
/// does not reload them.
const POSITION_BLOCK: usize = 1024;
