//! A Hugging Face model, with or without a PEFT adapter.
//!
//! [`Pretrained`] has its settings and its small files, and needs no weights. [`PretrainedWeights`]
//! reads those from the safetensors files for inference, or converts them for training.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::Tokenizer;
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint};
use neuroshard_formats::export::{
    BaseModelName, HfDir, HfListing, HfPart, HfWeightReader, KeptFile, KeptFiles, PeftAdapter,
    SavedModules,
};
use neuroshard_formats::{checkpoint, export};
use neuroshard_model as model;
use neuroshard_model::Dims;
use neuroshard_train::provenance::{
    ExportLocation, ExportManifest, Lineage, ModelOrigin, TrainingTexts, public_name,
};
use neuroshard_train::weights::{ModelFiles, StoredWeights, context_length_in};
use neuroshard_train::{
    Plan, expected_weights, keep_context, warn_of_adapter_stop_tokens, weights,
};

use super::initial_state::{step_zero, write_base, write_step_zero};
use super::source::{HfFiles, no_tokenizer};
use super::{ModelError, adapter_base};
use crate::config::{Context, GivenSettings, Origin, RunConfig};
use crate::job::{Error, TOKENIZER_FILE};
use crate::progress;

/// A Hugging Face model of a supported architecture.
#[derive(Debug)]
pub struct Pretrained {
    /// The name that the user gave.
    name: PathBuf,
    pub files: HfFiles,
    /// The base model, without its weights.
    source: HfDir,
    adapter: Option<PeftAdapter>,
    /// The settings that a run from this model inherits.
    config: RunConfig,
    attachments: Vec<Attachment>,
    /// The tokenizer, which was parsed to check it, until it is taken.
    tokenizer: Mutex<Option<Tokenizer>>,
    /// Why it cannot read or write text, with the remedy.
    pub tokenizer_problem: Option<String>,
}

/// The weights of a [`Pretrained`] model, which are on this machine.
#[derive(Debug)]
pub struct PretrainedWeights {
    pub model: Pretrained,
    base: HfDir,
    merged_adapter: Option<export::MergedAdapter>,
    /// With the hash of the base model, if there is an adapter.
    config: RunConfig,
    plan: Plan,
}

impl Pretrained {
    /// Whether it is an export that states all its training.
    pub(in crate::job) fn began_at_random(&self) -> bool {
        let manifests = self.files.parts().map(|(location, _)| read_manifest(location.dir()));
        let manifests = manifests.collect::<Option<Vec<_>>>().unwrap_or_default();
        manifests.last().is_some_and(|base| base.origin.began_at_random())
    }

    /// That of its adapter if it has one, and otherwise that of the model.
    pub(super) fn export_manifest(&self) -> Option<ExportManifest> {
        read_manifest(self.files.parts().next()?.0.dir())
    }

    /// Reads the settings and the tokenizer of `files`, which the user calls `name`.
    pub fn open(name: &Path, files: HfFiles) -> Result<Self, Error> {
        let mut source = files.open_base()?;
        let adapter = open_adapter(&files, &mut source)?;
        warn_of_ignored(name, &files, &source, adapter.as_ref())?;
        let dims = adapter.as_ref().map_or(source.model().dims, PeftAdapter::dims);
        let positions = source.model().positions;
        // Only f32 has kernels for very wide heads.
        let mut config = run_config(&dims, positions, &[]).or_else(|error| {
            run_config(&dims, positions, &["numerics.profile=f32".into()]).map_err(|_| error)
        })?;
        config.run.parent = Some(files.origin());

        let mut kept = source.kept_files()?.files;
        kept.extend(adapter.as_ref().map(PeftAdapter::kept_config).transpose()?);
        let mut attachments = Vec::new();
        let mut tokenizer = Mutex::new(None);
        let mut tokenizer_problem = None;
        match read_tokenizer(&source, dims.vocab) {
            Ok(parsed) => {
                let bytes = parsed.json().to_vec();
                attachments.push(Attachment { name: TOKENIZER_FILE.into(), bytes });
                tokenizer = Mutex::new(Some(parsed));
            }
            Err(problem) => {
                // An export writes it back as it came.
                kept.push(source.kept_tokenizer()?);
                tokenizer_problem = Some(problem.to_string());
            }
        }
        attachments.extend(kept.into_iter().map(to_attachment));
        read_lineage(&files)?.attach(&mut attachments);
        let mut texts = TrainingTexts::from_export(files.base.dir());
        if let Some(adapter) = &files.adapter {
            texts.extend(&TrainingTexts::from_export(adapter.dir()));
        }
        texts.attach(&mut attachments);
        keep_context(&mut attachments, positions, config.train.seq_len);
        let name = name.to_owned();
        Ok(Self { name, files, source, adapter, config, attachments, tokenizer, tokenizer_problem })
    }

    /// The parsed tokenizer, for the first caller. Parsing it again would delay the first token.
    pub fn take_tokenizer(&self) -> Option<Tokenizer> {
        self.tokenizer.lock().ok()?.take()
    }

    /// The checkpoint that a run from it will have as its parent, in memory and without tensors.
    pub fn describe(&self) -> Result<SavedCheckpoint, Error> {
        let plan = Plan::new(&self.config.parts(), NO_DATA)?;
        let contents = step_zero(&self.config.to_toml()?, &plan, self.attachments.clone());
        Ok(SavedCheckpoint::without_tensors(&self.name, contents))
    }

    /// The settings that a run from this model inherits.
    pub fn config(&self) -> &RunConfig {
        &self.config
    }

    /// The sizes of the model and its adapter.
    pub fn dims(&self) -> Result<Dims, Error> {
        Ok(self.config.model.dims()?)
    }

    /// Where its tokenizer is, if it has one.
    pub fn tokenizer_path(&self) -> PathBuf {
        self.source.tokenizer_path()
    }

    /// The length of the sequences that it was trained on, in tokens.
    pub fn positions(&self) -> usize {
        self.source.model().positions
    }

    /// Downloads the weights if necessary, and checks their names and shapes.
    pub fn open_weights(self) -> Result<PretrainedWeights, Error> {
        self.files.base.fetch_weights(HfPart::Model)?;
        let mut base = self.source.with_weights()?;
        let mut config = self.config.clone();
        if let Some(adapter) = &self.adapter {
            base.replace_weights(adapter);
            let weights = expected_weights(&base.model().dims);
            let hash = checkpoint::weights_root(&weights, |name, to| base.read_named(name, to))?;
            config.model.lora_base = Some(hash);
        }
        let plan = Plan::new(&config.parts(), NO_DATA)?;
        self.files.base.fetch_if_present(export::MergedAdapter::FILE)?;
        let merged_adapter = match self.adapter {
            None => export::MergedAdapter::open(self.files.base.dir(), &plan.dims)?,
            // A further adapter was trained on the rounded sum.
            Some(_) => None,
        };
        Ok(PretrainedWeights { model: self, base, merged_adapter, config, plan })
    }
}

impl PretrainedWeights {
    /// Fails if its adapter is known to belong to another base model.
    pub fn check_base(&self) -> Result<(), ModelError> {
        let Some((adapter, hash)) = self.model.adapter.as_ref().zip(self.config.model.lora_base)
        else {
            return Ok(());
        };
        Ok(adapter_base::check_base(&self.model.files, adapter, hash)?)
    }

    fn base_settings(&self) -> Result<Vec<Attachment>, export::Error> {
        Ok(self.base.base_settings()?.into_iter().map(to_attachment).collect())
    }

    /// Warns of the files that a run or an export does not carry.
    pub fn warn_of_unused_files(&self) -> Result<(), ModelError> {
        let KeptFiles { left_out, replaced, .. } = self.base.kept_files()?;
        let name = self.model.name.display();
        if !replaced.is_empty() {
            tracing::warn!("{name}: the adapter's files replace {}", replaced.join(", "));
        }
        if !left_out.is_empty() {
            tracing::warn!("{name}: left out {}", left_out.join(", "));
        }
        Ok(())
    }

    /// Writes the model as a run in `dir`, one tensor at a time. It is about as large as its
    /// source. Returns the directory of the checkpoint.
    pub fn write_run(&self, dir: &Path) -> Result<PathBuf, Error> {
        progress::note(format_args!("converting {}", self.model.name.display()));
        let source = serde_json::to_vec(&self.model.files.base.name_as_base()).unwrap_or_default();
        let source = Attachment { name: BaseModelName::FILE.into(), bytes: source };
        let mut attachments = self.model.attachments.clone();
        attachments.retain(|file| file.name != source.name);
        if self.model.adapter.is_some() {
            let read = |name: &str, values: &mut [f32]| Ok(self.read_base(name, values)?);
            let bytes = serde_json::to_vec(&self.saved_modules()?).unwrap_or_default();
            let modules = Attachment { name: SavedModules::FILE.into(), bytes };
            let mut of_base = self.base_settings()?;
            of_base.extend([source, modules]);
            write_base(&read, dir, &self.plan, of_base)?;
        } else {
            attachments.push(source);
        }
        let read = |name: &str, values: &mut [f32]| Ok(self.read_trainable(name, values)?);
        write_step_zero(&read, dir, &self.config.to_toml()?, &self.plan, attachments)?;
        Ok(checkpoint::path_for_step(&RunDir::new(dir).checkpoints(), 0))
    }

    /// Writes only its weights in `dir`, as a LoRA run that has the merged `adapter` apart.
    pub(super) fn write_unmerged(
        &self,
        adapter: &export::MergedAdapter,
        dir: &Path,
    ) -> Result<PathBuf, Error> {
        let mut config = run_config(adapter.dims(), self.model.positions(), &[])?;
        let read = |name: &str, values: &mut [f32]| {
            self.read_base(name, values)?;
            Ok(adapter.subtract(name, values)?)
        };
        let plan = Plan::new(&config.parts(), NO_DATA)?;
        config.model.lora_base = Some(write_base(&read, dir, &plan, Vec::new())?);
        let plan = Plan::new(&config.parts(), NO_DATA)?;
        let read = |name: &str, values: &mut [f32]| Ok(adapter.read_factor(name, values)?);
        write_step_zero(&read, dir, &config.to_toml()?, &plan, Vec::new())?;
        Ok(checkpoint::path_for_step(&RunDir::new(dir).checkpoints(), 0))
    }
}

impl ModelFiles for PretrainedWeights {
    fn path(&self) -> &Path {
        &self.model.name
    }

    fn has_attachment(&self, name: &str) -> bool {
        self.model.attachments.iter().any(|file| file.name == name)
    }

    fn attachment(&self, name: &str) -> Result<Option<Vec<u8>>, weights::Error> {
        let file = self.model.attachments.iter().find(|file| file.name == name);
        Ok(file.map(|file| file.bytes.clone()))
    }

    fn attachments(&self) -> Result<Vec<Attachment>, weights::Error> {
        Ok(self.model.attachments.clone())
    }
}

impl StoredWeights for PretrainedWeights {
    fn dims(&self) -> &Dims {
        &self.plan.dims
    }

    fn context_length(&self) -> Result<usize, weights::Error> {
        Ok(context_length_in(&self.model.attachments, self.config.train.seq_len))
    }

    fn origin(&self) -> Result<ModelOrigin, weights::Error> {
        Ok(ModelOrigin::Converted { parent: public_name(&self.model.files.origin()) })
    }

    fn lineage(&self) -> Result<Lineage, weights::Error> {
        Ok(Lineage::from_model_files(&self.model.attachments)?)
    }

    fn texts(&self) -> Result<TrainingTexts, weights::Error> {
        Ok(TrainingTexts::from_attachments(&self.model.attachments)?)
    }

    /// A matrix that the adapter does not target gets new factors.
    fn read_trainable(&self, name: &str, values: &mut [f32]) -> Result<(), weights::Error> {
        let Some(adapter) = &self.model.adapter else { return self.read_base(name, values) };
        model::fill_initial_weight(&self.plan.dims, self.plan.initialization(), name, 0, values);
        Ok(adapter.read(&self.base, name, values)?)
    }

    fn read_base(&self, name: &str, values: &mut [f32]) -> Result<(), weights::Error> {
        Ok(self.base.read_named(name, values)?)
    }

    fn open_base(&self, name: &str) -> Result<Option<HfWeightReader>, weights::Error> {
        Ok(Some(self.base.open_weight(name)?))
    }

    fn merged_adapter(&self) -> Option<&export::MergedAdapter> {
        self.merged_adapter.as_ref()
    }

    fn base_name(&self) -> Result<BaseModelName, weights::Error> {
        warn_of_adapter_stop_tokens(self.base_settings()?, self.model.attachments.clone());
        Ok(self.model.files.base_of_adapter())
    }

    fn saved_modules(&self) -> Result<SavedModules, weights::Error> {
        Ok(self.model.adapter.as_ref().map(|it| it.saved_modules().clone()).unwrap_or_default())
    }
}

fn read_manifest(export: &Path) -> Option<ExportManifest> {
    ExportLocation::new(export).read_manifest().ok()
}

pub(super) fn to_attachment(file: KeptFile) -> Attachment {
    Attachment { name: file.checkpoint_name(), bytes: file.bytes }
}

/// What the manifests of the model and its adapter pass on.
fn read_lineage(files: &HfFiles) -> Result<Lineage, Error> {
    let base = Lineage::from_export(files.base.dir())?;
    let Some(adapter) = &files.adapter else { return Ok(base) };
    Ok(base.with_adapter(Lineage::from_export(adapter.dir())?))
}

/// Opens the adapter, if there is one. Its side files replace those of `source`.
fn open_adapter(files: &HfFiles, source: &mut HfDir) -> Result<Option<PeftAdapter>, Error> {
    let Some(location) = &files.adapter else { return Ok(None) };
    let dir = location.dir();
    location.fetch_weights(HfPart::Adapter)?;
    let adapter =
        PeftAdapter::open(dir, &source.model().dims).map_err(|it| location.name_in(it))?;
    // Neither one's privacy statement would hold for the combination.
    if Lineage::from_export(files.base.dir())?.privacy.is_some() {
        return Err(Error::private_parent(files.base.dir()));
    }
    source.overlay_side_files(dir);
    Ok(Some(adapter))
}

/// Warns of the settings and of the adapter that the model `name` has, but that have no effect.
fn warn_of_ignored(
    name: &Path,
    files: &HfFiles,
    base: &HfDir,
    adapter: Option<&PeftAdapter>,
) -> Result<(), ModelError> {
    let name = name.display();
    let of_adapter = adapter.map_or(&[][..], |it| &it.ignored_settings);
    for (file, settings) in
        HfListing::CONFIG_FILES.iter().zip([base.ignored_settings(), of_adapter])
    {
        if !settings.is_empty() {
            let shown = settings[..settings.len().min(MAX_SHOWN_SETTINGS)].join(", ");
            let more = if settings.len() > MAX_SHOWN_SETTINGS { ", ..." } else { "" };
            tracing::warn!("{name}: these settings in {file} have no effect: {shown}{more}");
        }
    }
    if adapter.is_none() && files.base.listing()?.has_unused_adapter() {
        tracing::warn!(
            "{name}: the adapter beside the weights is not applied, because such weights usually \
             have it merged in. If these do not, name the model as {name}+{name}"
        );
    }
    Ok(())
}

/// The defaults of a run with this architecture, after `overrides`.
fn run_config(dims: &Dims, positions: usize, overrides: &[String]) -> Result<RunConfig, Error> {
    let mut given = GivenSettings::load(None, overrides)?;
    given.config.model = model::Config::of_dims(dims);
    let context = Context { origin: Origin::Import { positions }, ..Context::default() };
    Ok(given.derive(&context)?.config)
}

/// The tokenizer for the checkpoint.
fn read_tokenizer(source: &HfDir, vocab: usize) -> Result<Tokenizer, TokenizerProblem> {
    let Some((path, bytes)) = source.tokenizer()? else {
        let path = source.tokenizer_path();
        return Err(TokenizerProblem::Missing(no_tokenizer(path.parent().unwrap_or(&path))));
    };
    let tokenizer = Tokenizer::from_pretrained_json(&path, bytes)?;
    // Special tokens need no embedding unless a text has them.
    let needed = tokenizer.text_vocab_size();
    if needed > vocab {
        let token = needed - 1;
        let text = tokenizer.token_text(token as u32).unwrap_or_default();
        return Err(TokenizerProblem::VocabTooSmall { path, token, text, vocab });
    }
    Ok(tokenizer)
}

/// Why the tokenizer of a model cannot be used.
#[derive(Debug, thiserror::Error)]
enum TokenizerProblem {
    #[error("{0}")]
    Missing(String),
    #[error(transparent)]
    Unreadable(#[from] export::Error),
    #[error(transparent)]
    Unsupported(#[from] neuroshard_data::DataError),
    #[error(
        "{path}: texts can have token {token} ({text:?}), but config.json has vocab_size {vocab}; \
         get both from the same model, or call resize_token_embeddings in transformers and save it"
    )]
    VocabTooSmall { path: PathBuf, token: usize, text: String, vocab: usize },
}

/// The hash of the dataset in the plan of an import, which has none.
const NO_DATA: Hash = Hash([0; 32]);
const MAX_SHOWN_SETTINGS: usize = 8;
