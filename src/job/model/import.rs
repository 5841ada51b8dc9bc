//! Imports a Hugging Face model as a run at step 0.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::shell::quote;
use neuroshard_data::{DataError, Dataset, Tokenizer};
use neuroshard_train::checkpoint::Attachment;
use neuroshard_train::export::{HfDir, KeptFiles, PeftAdapter};
use neuroshard_train::model::Dims;
use neuroshard_train::train::{self, Plan, PrivacyStatement, keep_context};
use neuroshard_train::{export, model};

use super::initial_state::{write_base, write_step_zero};
use crate::config::{Context, GivenSettings, Origin, RunConfig};
use crate::job::lora::warn_of_new_tokens;
use crate::job::setup::warn_of_cut_chats;
use crate::job::{Error, TOKENIZER_FILE, check_vocab, plan_for};

/// What to import, and the settings for training it further.
pub struct Import<'a> {
    pub source: &'a Path,
    /// A PEFT adapter for it. Default: the one in `source`, if there is one.
    pub adapter: Option<&'a Path>,
    /// The run directory to create.
    pub out: &'a Path,
    pub config: Option<&'a Path>,
    pub overrides: &'a [String],
    pub no_tokenizer: bool,
}

/// What an import read and wrote.
pub struct ImportSummary {
    pub source: HfDir,
    pub adapter: Option<PeftAdapter>,
    pub plan: Plan,
    /// Where the tokenizer came from.
    pub tokenizer: String,
    /// Whether the run can read and write text.
    pub has_tokenizer: bool,
    pub kept_files: usize,
    /// Those of them that may be settings, but have no effect here.
    pub unused_files: Vec<String>,
    pub left_out: Vec<String>,
    pub state_hash: Hash,
}

/// Why a model cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("--set {0}: the architecture is determined by {1}")]
    ModelSetting(String, PathBuf),
    #[error(
        "{0}: no tokenizer.json, so text cannot be tokenized. To write one with transformers:\n  \
         AutoTokenizer.from_pretrained({0:?}).save_pretrained({0:?})\n  \
         --no-tokenizer imports the model without it"
    )]
    NoTokenizer(PathBuf),
    #[error("{0} (--no-tokenizer imports the model without it)")]
    InvalidTokenizer(DataError),
    #[error(
        "{path}: texts can have token {token} ({text:?}), but config.json has vocab_size {vocab}; \
         get both from the same model, or call resize_token_embeddings in transformers and save it"
    )]
    VocabTooSmall { path: PathBuf, token: usize, text: String, vocab: usize },
    #[error(
        "{0}: prepared with another tokenizer than the model's; prepare it with --tokenizer \
         {tokenizer}",
        tokenizer = quote(.1)
    )]
    OtherTokenizer(PathBuf, PathBuf),
    #[error(transparent)]
    Source(#[from] export::Error),
    #[error("{0}")]
    Job(#[from] Error),
}

impl Import<'_> {
    /// Creates the run. An error leaves nothing behind.
    pub fn run(&self) -> Result<ImportSummary, ImportError> {
        // First, so that an occupied output directory is reported at once.
        let staging = export::stage(self.out)?;
        let mut source = HfDir::open(self.source)?;
        let dims = source.model().dims;
        let adapter = self.open_adapter(&mut source)?;
        let dims = Dims { lora: adapter.as_ref().map(|it| it.lora), ..dims };
        let mut config = self.run_config(&dims, source.model().positions)?;
        let dataset = Dataset::open(&config.data, dims.vocab).map_err(Error::from)?;
        check_vocab(dims.vocab, &dataset)?;
        let mut plan = plan_for(&config, &dataset)?;
        let (json, tokenizer) = self.tokenizer(&source, &dataset)?;
        let KeptFiles { files, left_out } = self.kept_files(&source, &dataset)?;
        let unused = files.iter().filter(|file| file.is_unused_setting());
        let unused_files = unused.map(|file| file.name.clone()).collect();
        let json = json.map(|bytes| Attachment { name: TOKENIZER_FILE.into(), bytes });
        let kept = files.into_iter();
        let kept = kept.map(|f| Attachment { name: f.checkpoint_name(), bytes: f.bytes });
        let mut attachments: Vec<_> = json.into_iter().chain(kept).collect();
        let kept_files = attachments.len();
        keep_context(&mut attachments, source.model().positions, config.train.seq_len);
        let read_model = |name: &str, values: &mut [f32]| {
            Ok(source.read_named(name, values).map_err(train::Error::from)?)
        };
        if plan.dims.lora.is_some() {
            warn_of_new_tokens(&self.source.join(TOKENIZER_FILE), &dataset);
            let base = write_base(&read_model, staging.dir(), &plan)?;
            if config.model.lora_base.replace(base).is_some_and(|trained_on| trained_on != base) {
                tracing::warn!("{}: {OTHER_BASE}", self.source.display());
            }
            plan = plan_for(&config, &dataset)?;
        }
        let read = |name: &str, values: &mut [f32]| match plan.dims.lora {
            Some(_) => read_factor(&plan, adapter.as_ref(), name, values),
            None => read_model(name, values),
        };
        let toml = config.to_toml().map_err(Error::from)?;
        let state_hash = write_step_zero(&read, staging.dir(), &toml, &plan, attachments)?;
        let written = staging.write("config.toml", toml.as_bytes());
        written.and_then(|()| staging.publish()).map_err(export::Error::from)?;
        let has_tokenizer = !self.no_tokenizer || dataset.corpus().is_some();
        Ok(ImportSummary {
            source,
            adapter,
            plan,
            tokenizer,
            has_tokenizer,
            kept_files,
            unused_files,
            left_out,
            state_hash,
        })
    }

    /// The adapter, if there is one. Its side files replace those of `source`.
    fn open_adapter(&self, source: &mut HfDir) -> Result<Option<PeftAdapter>, ImportError> {
        let dims = source.model().dims;
        let Some(dir) = self.adapter else {
            return Ok(PeftAdapter::is_in(self.source)
                .then(|| PeftAdapter::open(self.source, &dims))
                .transpose()?);
        };
        let adapter = PeftAdapter::open(dir, &dims)?;
        if dir.canonicalize().ok() == self.source.canonicalize().ok() {
            return Ok(Some(adapter));
        }
        // Neither one's privacy statement would hold for the combination.
        if self.source.join(PrivacyStatement::FILE).exists() {
            return Err(Error::PrivateParent(self.source.to_owned()).into());
        }
        source.overlay_side_files(dir);
        let [own, of_base] = [dir, self.source].map(|dir| dir.join(TOKENIZER_FILE));
        let load =
            |path| Tokenizer::load_pretrained(path, None).map_err(ImportError::InvalidTokenizer);
        if !self.no_tokenizer
            && own.exists()
            && of_base.exists()
            && !load(&own)?.extends(&load(&of_base)?)
        {
            tracing::warn!(
                "{} is used, but differs from that of --hf; is that its base model?",
                own.display()
            );
        }
        Ok(Some(adapter))
    }

    /// The run's settings: the imported architecture, and everything else from the config file.
    fn run_config(&self, dims: &Dims, positions: usize) -> Result<RunConfig, ImportError> {
        if let Some(set) = self.overrides.iter().find(|set| crate::job::changes_model(set)) {
            return Err(ImportError::ModelSetting(set.clone(), self.source.to_owned()));
        }
        let mut given = GivenSettings::load(self.config, self.overrides).map_err(Error::from)?;
        let config = &mut given.config;
        config.run.dir = self.out.to_owned();
        let source = std::path::absolute(self.source).unwrap_or_else(|_| self.source.to_owned());
        config.run.parent = Some(source.display().to_string());
        let model::Config { recompute, lora_rank, lora_alpha, .. } = config.model;
        config.model = model::Config { recompute, ..model::Config::of_dims(dims) };
        if dims.lora.is_none() {
            config.model.lora_rank = lora_rank;
            config.model.lora_alpha = lora_alpha;
        } else if lora_rank.is_some_and(|rank| rank > 0) {
            let reason = "the adapter determines it; leave it out";
            return Err(Error::invalid("model.lora_rank", reason).into());
        }
        let context = Context { origin: Origin::Import { positions }, ..Context::default() };
        let config = given.derive(&context).map_err(Error::from)?.config;
        warn_of_cut_chats(&config);
        Ok(config.with_absolute_paths())
    }

    /// The tokenizer for the checkpoint, and a description of it.
    fn tokenizer(
        &self,
        source: &HfDir,
        dataset: &Dataset,
    ) -> Result<(Option<Vec<u8>>, String), ImportError> {
        let corpus = dataset.corpus();
        let found = if self.no_tokenizer { None } else { source.tokenizer()? };
        let Some((path, bytes)) = found else {
            let of_data = corpus.map(|corpus| corpus.tokenizer().json().to_vec());
            let description = match (&of_data, self.no_tokenizer) {
                (Some(_), _) => "that of data.dir",
                (None, true) => "not imported; only `eval --logits` can use this model",
                (None, false) => return Err(ImportError::NoTokenizer(self.source.into())),
            };
            return Ok((of_data, description.into()));
        };
        let vocab = source.model().dims.vocab;
        let synthetic = dataset.synthetic().map(|l| export::synthetic_tokenizer(l, vocab));
        if synthetic.is_some_and(|json| json.as_bytes() == bytes) {
            return Ok((None, "the synthetic language's".into()));
        }
        let tokenizer =
            Tokenizer::from_pretrained_json(&path, bytes).map_err(ImportError::InvalidTokenizer)?;
        let description = check_rows(&path, &tokenizer, vocab)?;
        match corpus {
            Some(corpus) if !corpus.tokenizer().extends(&tokenizer) => {
                Err(ImportError::OtherTokenizer(corpus.dir().to_owned(), path))
            }
            _ => Ok((Some(tokenizer.json().to_vec()), description)),
        }
    }

    /// The auxiliary files that an export writes back.
    fn kept_files(&self, source: &HfDir, dataset: &Dataset) -> Result<KeptFiles, ImportError> {
        let mut kept = source.kept_files()?;
        if self.no_tokenizer && dataset.corpus().is_some() {
            // The others describe other tokens than the dataset's.
            kept.files.retain(|file| file.is_notice() || file.name == PrivacyStatement::FILE);
        } else if self.no_tokenizer {
            // Without this marker, the model would pass for one of the synthetic language.
            kept.files.push(source.kept_tokenizer()?);
        }
        Ok(kept)
    }
}

/// Checks that the model has an embedding for every token of ordinary text. Returns a description.
fn check_rows(path: &Path, tokenizer: &Tokenizer, vocab: usize) -> Result<String, ImportError> {
    let needed = tokenizer.text_vocab_size();
    if needed > vocab {
        let token = needed - 1;
        let text = tokenizer.token_text(token as u32).unwrap_or_default();
        return Err(ImportError::VocabTooSmall { path: path.to_owned(), token, text, vocab });
    }
    let mut description = "the imported model's".to_owned();
    if tokenizer.vocab_size() > vocab {
        description += &format!("; its special tokens from {vocab} on are not in the model");
    }
    Ok(description)
}

/// A factor of `adapter`, or a new one for a matrix that it does not target.
fn read_factor(
    plan: &Plan,
    adapter: Option<&PeftAdapter>,
    name: &str,
    values: &mut [f32],
) -> Result<(), Error> {
    model::fill_initial_weight(&plan.dims, plan.initialization(), name, 0, values);
    Ok(adapter.map_or(Ok(()), |it| it.read(name, values)).map_err(train::Error::from)?)
}

const OTHER_BASE: &str = "the adapter was trained on other weights; unless these are a rounded \
    copy of them, use its own base model, or its run's merged export";
